//! The certificates of single sign-on, and the TLS between `mesh login` and the signer.
//!
//! That TLS runs inside a connection that a proxy forwards, so no proxy sees an authorization code. Only the signer has
//! a certificate in it. That certificate has a key usage of its own, which the client checks instead of a name.

use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::sync::{Arc, OnceLock};

use aws_lc_rs::digest::{SHA256, digest};
use mesh_proto::name::{Cluster, NodeName, UserGroup};
use rcgen::{ExtendedKeyUsagePurpose, IsCa, KeyUsagePurpose, SanType};
use rustls::client::Resumption;
use rustls::client::danger::ServerCertVerified;
use rustls::server::NoServerSessionStorage;
use rustls::time_provider::TimeProvider;
use rustls::{ClientConfig, Error, ServerConfig};
use rustls_pki_types::{CertificateDer, PrivatePkcs8KeyDer, ServerName, UnixTime};

use crate::credentials::{Pem, TrustAnchors};
use crate::csr::RequestedLeaf;
use crate::pinned::KeyDigest;
use crate::rejection::Rejection;
use crate::signatures::{ServerCheck, Signatures, server_verifier};
use crate::terms::{Oid, Terms};
use crate::{
    AUTHORITY_CERT_FILE, Authority, AuthorityError, CredentialsError, Identity, KeyKind, Kind,
    Signed, TlsError, Validity, identity, leaf, provider,
};

const ALPN: &[u8] = b"mesh-sso/1";

const PIN_PREFIX: &str = "sha256:";

/// The digest of the public key that issues a cluster's certificates. Its text is `sha256:` and 64 hexadecimal digits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AuthorityPin(KeyDigest);

/// A text that is not an [`AuthorityPin`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("write sha256: and 64 hexadecimal digits, as the signer logs them")]
pub struct InvalidPin;

impl AuthorityPin {
    /// `key` is a `SubjectPublicKeyInfo` in DER.
    fn of(key: &[u8]) -> Self {
        let mut pin = KeyDigest::default();
        pin.copy_from_slice(digest(&SHA256, key).as_ref());
        Self(pin)
    }

    /// The path of the address to which the provider redirects the browser. It depends on the key, so a server with
    /// another authority cannot obtain a code for this cluster (RFC 8252, section 8.10).
    #[must_use]
    pub fn redirect_path(&self) -> String {
        format!("/mesh/{}", hexadecimal(&self.0[..16]))
    }
}

impl fmt::Display for AuthorityPin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{PIN_PREFIX}{}", hexadecimal(&self.0))
    }
}

impl FromStr for AuthorityPin {
    type Err = InvalidPin;

    fn from_str(text: &str) -> Result<Self, InvalidPin> {
        let digits = text.trim().strip_prefix(PIN_PREFIX).ok_or(InvalidPin)?;
        let mut pin = KeyDigest::default();
        if digits.len() != 2 * pin.len() || !digits.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return Err(InvalidPin);
        }
        for (index, byte) in pin.iter_mut().enumerate() {
            *byte = u8::from_str_radix(&digits[2 * index..][..2], 16).map_err(|_| InvalidPin)?;
        }
        Ok(Self(pin))
    }
}

fn hexadecimal(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The pin of an authority's key.
#[must_use]
pub fn pin(authority: &Authority) -> AuthorityPin {
    AuthorityPin::of(&authority.leaf_issuer().public_key())
}

/// Issues a user's certificate for the key of a request in PEM, whose names are ignored. It cannot be renewed, and the
/// end of its validity also ends its connections.
///
/// # Errors
/// Returns an error if the request is invalid, or if the authority is not valid during `validity`.
pub fn sign(
    authority: &Authority,
    csr_pem: &str,
    name: NodeName,
    groups: Vec<UserGroup>,
    validity: &Validity,
) -> Result<Signed, AuthorityError> {
    let requested = RequestedLeaf {
        identity: Identity {
            cluster: authority.cluster().clone(),
            kind: Kind::User,
            name,
        },
        dns: Vec::new(),
        ips: Vec::new(),
        ..RequestedLeaf::from_pem(csr_pem.as_bytes())?
    };
    let terms = Terms {
        until: Some(validity.not_after().min(authority.not_after())),
        groups,
        is_sso: true,
        ..Terms::default()
    };
    authority.sign_requested(requested, validity, &terms)
}

/// Issues the signer a certificate with a new key, and returns its configuration.
///
/// # Errors
/// Returns an error if the authority cannot issue the certificate.
pub fn server_config(
    authority: &Authority,
    validity: &Validity,
) -> Result<ServerConfig, AuthorityError> {
    let mut params = leaf::base_params(validity)?;
    params.distinguished_name = leaf::common_name("single sign-on");
    // This is no identity, so no other verifier accepts the certificate.
    let uri = identity::authority_uri(authority.cluster());
    params.subject_alt_names = vec![SanType::URI(uri.try_into()?)];
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::Other(
        Oid::SsoServerUsage.numbers(),
    )];
    params.use_authority_key_identifier_extension = true;
    let key = KeyKind::default().generate()?;
    let chain = authority.leaf_issuer().sign(&params, &key)?;

    let failed = |error: &dyn fmt::Display| AuthorityError::Generate {
        why: error.to_string(),
    };
    let chain = Pem::new(Path::new("certificate"), chain.as_bytes()).certificates();
    let chain = chain.map_err(|error| failed(&error))?;
    let key = PrivatePkcs8KeyDer::from(key.serialize_der());
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .and_then(|builder| {
            builder
                .with_no_client_auth()
                .with_single_cert(chain, key.into())
        })
        .map_err(|error| failed(&error))?;
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(config)
}

/// Verifies the signer during one login. All its connections must have the same issuer: otherwise a server could relay
/// the first one to the real signer, and receive the code on the second. Clones share that issuer.
#[derive(Debug, Clone)]
pub struct SignerTrust {
    cluster: Cluster,
    anchors: TrustAnchors,
    issuer: Arc<OnceLock<AuthorityPin>>,
}

impl SignerTrust {
    /// Trusts the authorities in `ca_pem`. With `pin`, the signer's certificate must also be issued by that key, so
    /// `ca_pem` need not come from a trusted source.
    ///
    /// # Errors
    /// Returns an error if `ca_pem` is not a list of authorities.
    pub fn new(
        cluster: Cluster,
        ca_pem: &str,
        pin: Option<AuthorityPin>,
    ) -> Result<Self, CredentialsError> {
        let ca = Pem::new(Path::new(AUTHORITY_CERT_FILE), ca_pem.as_bytes());
        Ok(Self {
            cluster,
            anchors: TrustAnchors::read(ca)?,
            issuer: Arc::new(pin.map_or_else(OnceLock::new, OnceLock::from)),
        })
    }

    /// The issuer that all connections must have. It is known after the first handshake at the latest.
    #[must_use]
    pub fn issuer(&self) -> Option<AuthorityPin> {
        self.issuer.get().copied()
    }

    /// Returns the client's configuration, which ignores the server name.
    ///
    /// # Errors
    /// Returns an error if rustls rejects the configuration.
    pub fn client_config(&self, time: Arc<dyn TimeProvider>) -> Result<ClientConfig, TlsError> {
        let verifier = server_verifier(Box::new(self.clone()), Signatures::Mesh);
        let mut config = ClientConfig::builder_with_details(provider(), time)
            .with_protocol_versions(&[&rustls::version::TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier)
            .with_no_client_auth();
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.resumption = Resumption::disabled();
        Ok(config)
    }
}

impl ServerCheck for SignerTrust {
    fn verify_certificate(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let path = self.anchors.verify_path(end_entity, intermediates, now)?;
        let parsed = identity::parse(end_entity).map_err(Rejection::Identity)?;
        if !Oid::SsoServerUsage.is_usage_of(&parsed)
            || identity::authority_cluster(&parsed).as_ref() != Some(&self.cluster)
        {
            return Err(Rejection::NotTheSigner(self.cluster.clone()).into());
        }
        let found = AuthorityPin::of(&path.issuer_key);
        let wanted = *self.issuer.get_or_init(|| found);
        if found != wanted {
            return Err(Rejection::AnotherAuthority { wanted }.into());
        }
        Ok(ServerCertVerified::assertion())
    }
}

#[cfg(test)]
mod tests;
