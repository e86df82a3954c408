//! Errors of loading credentials.

use std::path::PathBuf;

use mesh_proto::name::Cluster;

use crate::files::FileError;
use crate::identity::{Identity, IdentityError};

/// A node's certificate, key or authority cannot be used. The message has the file, the reason and the remedy.
#[derive(Debug, thiserror::Error)]
pub enum CredentialsError {
    /// A file is missing or cannot be read.
    #[error(transparent)]
    File(#[from] FileError),
    /// A file is not PEM, or does not contain the expected kind of data.
    #[error("{}: contains no {expected}{why}", path.display())]
    NotPem {
        /// The file.
        path: PathBuf,
        /// The expected kind of data.
        expected: &'static str,
        /// The actual kind of data, preceded by a separator; empty if unknown.
        why: String,
        /// The cause, if it is a common one.
        mistake: Option<PemMistake>,
    },
    /// The certificate has no valid identity.
    #[error("{}: {source}; issue one with `mesh certs issue`", path.display())]
    Identity {
        /// The certificate's file.
        path: PathBuf,
        /// The fault of the identity.
        source: IdentityError,
    },
    /// The certificate cannot be used.
    #[error("{}: this certificate cannot be used: {why}; issue one with `mesh certs issue`", path.display())]
    BadCertificate {
        /// The certificate's file.
        path: PathBuf,
        /// The reason.
        why: String,
    },
    /// The private key cannot be used.
    #[error("{}: this private key cannot be used: {why}; issue a new key and certificate with `mesh certs issue`", path.display())]
    BadKey {
        /// The key's file.
        path: PathBuf,
        /// The reason.
        why: String,
    },
    /// The authority cannot be used.
    #[error("{}: not a cluster's authority: {why}; copy the ca.pem that `mesh certs init` has written", path.display())]
    BadAuthority {
        /// The authority's file.
        path: PathBuf,
        /// The reason.
        why: String,
    },
    /// The key does not belong to the certificate.
    #[error(
        "{}: this key does not match the certificate in {}: use two files from the same `mesh \
         certs issue`, or from `csr` and `sign`",
        key.display(),
        cert.display()
    )]
    KeyMismatch {
        /// The key's file.
        key: PathBuf,
        /// The certificate's file.
        cert: PathBuf,
    },
    /// The certificate and the authority belong to different clusters.
    #[error("{}: this certificate is {identity}, but {} is the authority of {ca_cluster}: use two files from the same cluster", cert.display(), ca.display())]
    OtherCluster {
        /// The authority's file.
        ca: PathBuf,
        /// The authority's cluster.
        ca_cluster: Cluster,
        /// The certificate's file.
        cert: PathBuf,
        /// The identity in the certificate.
        identity: Identity,
    },
    /// The authority did not issue the certificate, although both name the same cluster.
    #[error(
        "{}: this certificate was not issued by the authority in {}, although it names {cluster}: \
         if the authority was replaced, issue a new certificate; otherwise copy the right ca.pem",
        cert.display(),
        ca.display()
    )]
    WrongAuthority {
        /// The certificate's file.
        cert: PathBuf,
        /// The authority's file.
        ca: PathBuf,
        /// The cluster that both name.
        cluster: Cluster,
    },
    /// The certificate or the authority has expired.
    #[error(
        "{}: expired at {until}; issue a new one with `mesh certs issue` (for an authority: `mesh \
         certs init`, then new certificates for all nodes), or check this host's clock",
        path.display()
    )]
    Expired {
        /// The file of the certificate or the authority.
        path: PathBuf,
        /// When it expired, in Unix seconds.
        not_after: i64,
        /// When it expired, in UTC.
        until: String,
    },
    /// The certificate is not valid yet.
    #[error("{}: valid only from {from}, but this host's clock shows {now}: check the clock", path.display())]
    NotYetValid {
        /// The certificate's file.
        path: PathBuf,
        /// The start of the validity, in UTC.
        from: String,
        /// The current time, in UTC.
        now: String,
    },
    /// The system's clock is before 1970.
    #[error(
        "this host's clock is before 1970: set it, because certificates cannot be verified without it"
    )]
    NoClock,
}

/// A common cause of [`CredentialsError::NotPem`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PemMistake {
    /// The file is incomplete.
    CutOff,
    /// The file has a private key instead of a certificate.
    FoundKey,
    /// The file has a certificate instead of a private key.
    FoundCertificate,
}
