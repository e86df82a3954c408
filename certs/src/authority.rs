//! A cluster's certificate authority, which issues leaf certificates and signs requests.

mod error;
mod issuer;
mod load;

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use mesh_proto::name::{Cluster, NodeName};
use rcgen::{BasicConstraints, IsCa, KeyUsagePurpose, SanType};

pub use self::error::AuthorityError;
use self::issuer::LeafIssuer;
use crate::credentials::Pem;
use crate::csr::RequestedLeaf;
use crate::files::{self, Access, FileError, NewFile};
use crate::identity::{self, Identity, Kind};
use crate::keys::KeyKind;
use crate::terms::Terms;
use crate::validity::{Validity, format_utc};
use crate::{chain, enrolment, leaf};

/// The common name of the authorities that the mesh creates.
const NAME: &str = "mesh authority";

/// The file of the authority's certificate. Each node has a copy.
pub const AUTHORITY_CERT_FILE: &str = "ca.pem";

/// The file of the authority's private key. Of all nodes, only a signer needs it.
pub const AUTHORITY_KEY_FILE: &str = "ca.key";

/// A certificate authority with its private key.
pub struct Authority {
    cluster: Cluster,
    validity: Validity,
    ca_pem: String,
    key_pem: String,
    issuer: LeafIssuer,
}

impl Authority {
    /// Creates an authority for a cluster, with a new Ed25519 key.
    ///
    /// Its certificate names the cluster in the URI SAN `spiffe://<cluster>`. It can sign only leaves (path
    /// length 0).
    ///
    /// # Errors
    /// Returns [`AuthorityError::Generate`] if the cluster's last label is a number, or no key could be generated.
    pub fn create(cluster: Cluster, validity: &Validity) -> Result<Self, AuthorityError> {
        Self::create_with(cluster, validity, KeyKind::default())
    }

    /// Like [`Self::create`], with a key of this kind.
    ///
    /// # Errors
    /// Returns [`AuthorityError::Generate`] if the cluster's last label is a number, or no key could be generated.
    #[expect(clippy::needless_pass_by_value, reason = "the signature is released")]
    pub fn create_with(
        cluster: Cluster,
        validity: &Validity,
        key: KeyKind,
    ) -> Result<Self, AuthorityError> {
        identity::checked_server_name(&cluster).map_err(|why| AuthorityError::Generate { why })?;
        let key = key.generate()?;
        let mut params = leaf::base_params(validity)?;
        params.distinguished_name = leaf::common_name(NAME);
        params.subject_alt_names =
            vec![SanType::URI(identity::authority_uri(&cluster).try_into()?)];
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let ca_pem = chain::encode("CERTIFICATE", params.self_signed(&key)?.der());
        Self::from_pem(ca_pem.as_bytes(), chain::key_to_pem(&key).as_bytes())
    }

    /// Writes `ca.pem` and `ca.key` (0600) to a directory. Returns both paths in this order.
    ///
    /// # Errors
    /// Returns an error if one of the files exists or cannot be written. Then neither is written.
    pub fn save(&self, dir: &Path) -> Result<[PathBuf; 2], FileError> {
        let (cert, key) = (dir.join(AUTHORITY_CERT_FILE), dir.join(AUTHORITY_KEY_FILE));
        files::write_new(&[
            NewFile::new(&key, &self.key_pem, Access::Private),
            NewFile::new(&cert, &self.ca_pem, Access::Public),
        ])?;
        Ok([cert, key])
    }

    /// The cluster for which it issues certificates.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.cluster
    }

    /// Its certificate in PEM.
    #[must_use]
    pub fn ca_pem(&self) -> &str {
        &self.ca_pem
    }

    /// Only the certificates in [`Self::ca_pem`], for publication. That file can also contain comments, or a key.
    #[doc(hidden)]
    #[must_use]
    pub fn certificates_pem(&self) -> String {
        let ca = Pem::new(Path::new(AUTHORITY_CERT_FILE), self.ca_pem.as_bytes());
        chain::to_pem(&ca.certificates().unwrap_or_default())
    }

    /// Its private key in PEM, for a caller that writes the file for another account.
    #[doc(hidden)]
    #[must_use]
    pub fn key_pem(&self) -> &str {
        &self.key_pem
    }

    /// When its certificate expires, in Unix seconds.
    #[must_use]
    pub fn not_after(&self) -> i64 {
        self.validity.not_after()
    }

    /// Generates a key and issues a certificate for it, which expires with the authority at the latest.
    ///
    /// # Errors
    /// Returns an error if a name is invalid, or if the authority is not valid at any time of the requested
    /// validity.
    pub fn issue(&self, request: &Request) -> Result<Issued, AuthorityError> {
        self.issue_with(request, &Terms::default())
    }

    /// Like [`Self::issue`], with terms. The certificate expires at their final end at the latest.
    ///
    /// # Errors
    /// Returns the errors of [`Self::issue`].
    pub fn issue_with(&self, request: &Request, terms: &Terms) -> Result<Issued, AuthorityError> {
        let identity = self.identity(request.kind, &request.name);
        let validity = self.limit(&request.validity, terms)?;
        let names = leaf::alt_names(&identity, &request.dns, &request.ips)?;
        let params = leaf::params(&identity, names, &validity, terms)?;
        self.issue_leaf(identity, &params, request.key, validity)
    }

    /// Issues an [enrolment certificate](crate::Enrolment). The result's identity has the prefix as its name, and the
    /// agents inherit the final end.
    ///
    /// # Errors
    /// Returns an error if the prefix is longer than [`crate::PREFIX_BYTES_MAX`], or if the authority is not valid at any
    /// time of the requested validity.
    pub fn issue_enrolment(
        &self,
        prefix: &NodeName,
        validity: &Validity,
        key: KeyKind,
        terms: &Terms,
    ) -> Result<Issued, AuthorityError> {
        enrolment::check_prefix(prefix)?;
        let identity = self.identity(Kind::Agent, prefix);
        let validity = self.limit(validity, terms)?;
        let params = leaf::enrolment_params(&identity, &validity, terms)?;
        self.issue_leaf(identity, &params, key, validity)
    }

    /// Signs a request in PEM for the identity `expected`, which [`Self::identity`] returns.
    ///
    /// The sender of a request chooses its contents, so take `expected` from what you know about the sender, and never
    /// from the request. The request must be signed by its own key, and have exactly this identity. The certificate
    /// expires with the authority at the latest.
    ///
    /// Apart from the identity and the key, only the DNS names and IP addresses of the request are used. The certificate
    /// of an agent or a user is valid only for TLS clients, so no client accepts it as a server for these names. That of
    /// a proxy is valid for servers: unless you trust its sender, compare [`Signed::dns`] and [`Signed::ips`] before you
    /// return it.
    ///
    /// # Errors
    /// Returns an error if the request is invalid, has another identity or belongs to another cluster, or if the
    /// authority is not valid at any time of the requested validity.
    pub fn sign(
        &self,
        expected: &Identity,
        csr_pem: &[u8],
        validity: &Validity,
    ) -> Result<Signed, AuthorityError> {
        self.sign_with(expected, csr_pem, validity, &Terms::default())
    }

    /// Like [`Self::sign`], with terms. The certificate expires at their final end at the latest.
    ///
    /// # Errors
    /// Returns the errors of [`Self::sign`].
    pub fn sign_with(
        &self,
        expected: &Identity,
        csr_pem: &[u8],
        validity: &Validity,
        terms: &Terms,
    ) -> Result<Signed, AuthorityError> {
        let requested = RequestedLeaf::from_pem(csr_pem)?;
        if requested.identity != *expected {
            return Err(AuthorityError::OtherIdentity {
                requested: Box::new(requested.identity),
                expected: Box::new(expected.clone()),
            });
        }
        self.sign_requested(requested, validity, terms)
    }

    pub(crate) fn sign_requested(
        &self,
        requested: RequestedLeaf,
        validity: &Validity,
        terms: &Terms,
    ) -> Result<Signed, AuthorityError> {
        if requested.identity.cluster != self.cluster {
            return Err(AuthorityError::OtherCluster {
                asked: requested.identity,
                own: self.cluster.clone(),
            });
        }
        let validity = self.limit(validity, terms)?;
        let names = leaf::alt_names(&requested.identity, &requested.dns, &requested.ips)?;
        let params = leaf::params(&requested.identity, names, &validity, terms)?;
        let cert_pem = self.issuer.sign(&params, &requested.public_key)?;
        Ok(Signed {
            identity: requested.identity,
            cert_pem,
            validity,
            dns: requested.dns,
            ips: requested.ips,
        })
    }

    /// Returns the identity with this kind and name in the authority's cluster.
    #[must_use]
    pub fn identity(&self, kind: Kind, name: &NodeName) -> Identity {
        Identity {
            cluster: self.cluster.clone(),
            kind,
            name: name.clone(),
        }
    }

    fn issue_leaf(
        &self,
        identity: Identity,
        params: &rcgen::CertificateParams,
        key: KeyKind,
        validity: Validity,
    ) -> Result<Issued, AuthorityError> {
        let key = key.generate()?;
        Ok(Issued {
            identity,
            cert_pem: self.issuer.sign(params, &key)?,
            key_pem: chain::key_to_pem(&key),
            validity,
        })
    }

    /// Limits a validity to that of the authority, and to the final end.
    pub(crate) fn limit(
        &self,
        requested: &Validity,
        terms: &Terms,
    ) -> Result<Validity, AuthorityError> {
        let validity =
            requested
                .intersect(&self.validity)
                .ok_or_else(|| AuthorityError::NotValid {
                    not_before: format_utc(self.validity.not_before()),
                    not_after: format_utc(self.validity.not_after()),
                })?;
        let end = terms.until.unwrap_or(i64::MAX).min(validity.not_after());
        Validity::between(validity.not_before(), end).map_err(|_| AuthorityError::Generate {
            why: format!("its final end, {}, is before its start", format_utc(end)),
        })
    }

    pub(crate) fn leaf_issuer(&self) -> &LeafIssuer {
        &self.issuer
    }

    /// For tests that need certificates which [`Self::issue`] would reject.
    #[cfg(test)]
    pub(crate) fn issuer(&self) -> &rcgen::Issuer<'static, rcgen::KeyPair> {
        &self.issuer.rcgen
    }
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority")
            .field("cluster", &self.cluster)
            .field("validity", &self.validity)
            .finish_non_exhaustive()
    }
}

/// A request for a new certificate with its key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Request {
    /// The kind of identity.
    pub kind: Kind,
    /// The name of the identity.
    pub name: NodeName,
    /// DNS names besides `proxy.<cluster>`, which each proxy has and no other kind may have.
    pub dns: Vec<String>,
    /// IP addresses.
    pub ips: Vec<IpAddr>,
    /// The validity. It is limited to that of the authority.
    pub validity: Validity,
    /// The kind of the new key.
    pub key: KeyKind,
}

impl Request {
    /// A request without additional names, and with the default kind of key.
    #[must_use]
    pub fn new(kind: Kind, name: NodeName, validity: Validity) -> Self {
        Self {
            kind,
            name,
            dns: Vec::new(),
            ips: Vec::new(),
            validity,
            key: KeyKind::default(),
        }
    }
}

/// A new certificate with its key.
#[derive(Clone)]
pub struct Issued {
    /// The identity in the certificate.
    pub identity: Identity,
    /// The certificate in PEM, followed by any intermediates.
    pub cert_pem: String,
    /// The private key in PEM (PKCS #8).
    pub key_pem: String,
    /// The actual validity.
    pub validity: Validity,
}

impl Issued {
    /// Writes `NAME.pem` and `NAME.key` (0600) to a directory. Returns both paths in this order.
    ///
    /// # Errors
    /// Returns an error if one of the files exists or cannot be written. Then neither is written.
    pub fn save(&self, dir: &Path) -> Result<[PathBuf; 2], FileError> {
        let cert = dir.join(format!("{}.pem", self.identity.name));
        let key = dir.join(format!("{}.key", self.identity.name));
        files::write_new(&[
            NewFile::new(&key, &self.key_pem, Access::Private),
            NewFile::new(&cert, &self.cert_pem, Access::Public),
        ])?;
        Ok([cert, key])
    }
}

impl fmt::Debug for Issued {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issued")
            .field("identity", &self.identity)
            .field("validity", &self.validity)
            .finish_non_exhaustive()
    }
}

/// A certificate that was signed for a request.
#[derive(Debug, Clone)]
pub struct Signed {
    /// The identity in the certificate.
    pub identity: Identity,
    /// The certificate in PEM, followed by any intermediates.
    pub cert_pem: String,
    /// The actual validity.
    pub validity: Validity,
    /// The DNS names from the request.
    pub dns: Vec<String>,
    /// The IP addresses from the request.
    pub ips: Vec<IpAddr>,
}

impl Signed {
    /// Writes `NAME.pem` to a directory. Returns its path.
    ///
    /// # Errors
    /// Returns an error if the file exists or cannot be written.
    pub fn save(&self, dir: &Path) -> Result<PathBuf, FileError> {
        let cert = dir.join(format!("{}.pem", self.identity.name));
        files::write_new(&[NewFile::new(&cert, &self.cert_pem, Access::Public)])?;
        Ok(cert)
    }
}

#[cfg(test)]
mod tests;
