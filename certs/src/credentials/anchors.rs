//! The authorities of one cluster, and the verification of chains against them.

use std::sync::Arc;

use mesh_proto::name::Cluster;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{ServerCertVerified, ServerCertVerifier};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, Error, RootCertStore};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::error::CredentialsError;
use super::pem::Pem;
use crate::chain;
use crate::identity::{self, Identity, Kind};
use crate::provider::provider;
use crate::terms::Oid;

/// The contents of a `ca` file. Cloning is cheap.
#[derive(Debug, Clone)]
pub(crate) struct TrustAnchors {
    pub(crate) roots: Arc<RootCertStore>,
    pub(crate) clients: Arc<dyn ClientCertVerifier>,
    servers: Arc<WebPkiServerVerifier>,
    /// When the last of the authorities expires, in Unix seconds.
    pub(crate) not_after: i64,
    /// The clusters that the certificates name. Those made by other tools may name none.
    clusters: Arc<[Cluster]>,
    pub(crate) certificates: Arc<[CertificateDer<'static>]>,
}

impl TrustAnchors {
    pub(crate) fn read(ca: Pem<'_>) -> Result<Self, CredentialsError> {
        let bad = |why: String| CredentialsError::BadAuthority {
            path: ca.path.to_owned(),
            why,
        };
        let (mut roots, mut clusters, mut not_after) =
            (RootCertStore::empty(), Vec::new(), i64::MIN);
        let certificates = ca.certificates()?;
        for certificate in &certificates {
            let parsed = identity::parse(certificate).map_err(|e| bad(e.to_string()))?;
            if !parsed.is_ca() {
                let owner = Identity::from_parsed(&parsed)
                    .map_or_else(|_| parsed.subject().to_string(), |i| i.to_string());
                return Err(bad(format!("it contains the leaf certificate of {owner}")));
            }
            clusters.extend(identity::authority_cluster(&parsed));
            not_after = not_after.max(parsed.validity().not_after.timestamp());
            roots
                .add(certificate.clone())
                .map_err(|e| bad(e.to_string()))?;
        }
        let roots = Arc::new(roots);
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider());
        let servers = WebPkiServerVerifier::builder_with_provider(Arc::clone(&roots), provider());
        Ok(Self {
            roots,
            clients: clients.build().map_err(|e| bad(e.to_string()))?,
            servers: servers.build().map_err(|e| bad(e.to_string()))?,
            not_after,
            clusters: clusters.into(),
            certificates: certificates.into(),
        })
    }

    /// A cluster other than `expected` that one of the authorities names.
    pub(crate) fn other_cluster(&self, expected: &Cluster) -> Option<&Cluster> {
        self.clusters.iter().find(|cluster| *cluster != expected)
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.roots.roots == other.roots.roots
    }

    pub(crate) fn shares_key_with(&self, other: &Self) -> bool {
        self.roots.roots.iter().any(|root| {
            let mut others = other.roots.roots.iter();
            others.any(|other| other.subject_public_key_info == root.subject_public_key_info)
        })
    }

    /// Verifies the chain of a client. The caller checks its identity.
    pub(crate) fn verify_client(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        if is_sso_user(leaf) {
            self.verify_path(leaf, intermediates, now)?;
            return Ok(ClientCertVerified::assertion());
        }
        self.clients
            .verify_client_cert(leaf, intermediates, now)
            .map_err(unknown_issuer)
    }

    /// Verifies a chain whose leaf may have a usage of the mesh, which the caller checks.
    pub(crate) fn verify_path(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<VerifiedPath, Error> {
        let algorithms = provider().signature_verification_algorithms.all;
        let parsed = webpki::EndEntityCert::try_from(leaf).map_err(path_error)?;
        let path = parsed
            .verify_for_usage(
                algorithms,
                &self.roots.roots,
                intermediates,
                now,
                ClientUsage,
                None,
                None,
            )
            .map_err(path_error)?;
        let used = path
            .intermediate_certificates()
            .map(|link| link.der().into_owned());
        let known: Vec<_> = used.chain(self.certificates.iter().cloned()).collect();
        let issuer_key = match path.intermediate_certificates().next() {
            Some(issuer) => issuer.subject_public_key_info().to_vec(),
            // An anchor has only the content of the sequence.
            None => yasna::construct_der(|writer| {
                let content = &path.anchor().subject_public_key_info;
                writer.write_sequence(|fields| fields.next().write_der(content));
            }),
        };
        Ok(VerifiedPath {
            intermediates: chain::intermediates(leaf, &known),
            issuer_key,
        })
    }

    /// Verifies the chain and the DNS name of a server. The caller checks its identity.
    pub(crate) fn verify_server(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.servers
            .verify_server_cert(leaf, intermediates, name, &[], now)
            .map_err(unknown_issuer)
    }
}

pub(crate) struct VerifiedPath {
    /// Those that peers may need: those that the verification used, and those among the authorities.
    pub(crate) intermediates: Vec<CertificateDer<'static>>,
    /// The `SubjectPublicKeyInfo` of the leaf's issuer, in DER.
    pub(crate) issuer_key: Vec<u8>,
}

fn is_sso_user(leaf: &CertificateDer<'_>) -> bool {
    identity::parse(leaf).is_ok_and(|parsed| {
        Oid::SsoUserUsage.is_usage_of(&parsed)
            && Identity::from_parsed(&parsed).is_ok_and(|identity| identity.kind == Kind::User)
    })
}

/// Accepts the certificates without usages, and those with `clientAuth` or a usage of the mesh. A company's
/// intermediates never list the latter, but one that may not issue clients' certificates must not issue these either.
struct ClientUsage;

impl webpki::ExtendedKeyUsageValidator for ClientUsage {
    fn validate(&self, usages: webpki::KeyPurposeIdIter<'_, '_>) -> Result<(), webpki::Error> {
        const CLIENT_AUTH: [u8; 8] = [0x2b, 6, 1, 5, 5, 7, 3, 2];
        // This compares bytes, because webpki decodes numbers above 127 wrongly.
        let of_mesh = [
            Oid::EnrolmentUsage,
            Oid::SsoUserUsage,
            Oid::SsoServerUsage,
            Oid::TicketUsage,
            Oid::StatementUsage,
        ]
        .map(Oid::bytes);
        let mut result = Ok(());
        for usage in usages {
            let usage = usage?;
            let is = |bytes: &[u8]| usage == webpki::KeyPurposeId::new(bytes);
            if is(&CLIENT_AUTH) || of_mesh.iter().any(|bytes| is(bytes)) {
                return Ok(());
            }
            result = Err(webpki::Error::ExtensionValueInvalid);
        }
        result
    }
}

fn path_error(error: webpki::Error) -> Error {
    let error = if let webpki::Error::CertExpired { time, not_after } = error {
        CertificateError::ExpiredContext { time, not_after }
    } else if let webpki::Error::CertNotValidYet { time, not_before } = error {
        CertificateError::NotValidYetContext { time, not_before }
    } else if matches!(
        error,
        webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey
    ) {
        CertificateError::UnknownIssuer
    } else {
        CertificateError::Other(rustls::OtherError(Arc::new(error)))
    };
    error.into()
}

/// Reports a wrong signature as an unknown issuer. All authorities of the mesh have the same subject, so a certificate
/// from another authority is matched by name, and only its signature is wrong.
fn unknown_issuer(error: Error) -> Error {
    if error == Error::InvalidCertificate(CertificateError::BadSignature) {
        return Error::InvalidCertificate(CertificateError::UnknownIssuer);
    }
    error
}
