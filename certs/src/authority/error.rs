//! The errors of an authority.

use std::path::PathBuf;

use mesh_proto::name::Cluster;

use crate::csr::CsrError;
use crate::files::FileError;
use crate::identity::Identity;
use crate::leaf::{AltNameError, LeafError};

/// An authority could not be created or loaded, or could not issue a certificate. No file was changed.
#[derive(Debug, thiserror::Error)]
pub enum AuthorityError {
    /// A file could not be read or written.
    #[error(transparent)]
    File(#[from] FileError),
    /// A file does not contain an authority.
    #[error("{}: cannot be used as an authority: {why}", path.display())]
    Unusable {
        /// The file.
        path: PathBuf,
        /// The reason.
        why: String,
    },
    /// The key does not belong to the certificate.
    #[error("{}: this key does not belong to {}: use two files from the same `mesh certs init`", key.display(), cert.display())]
    KeyMismatch {
        /// The key's file.
        key: PathBuf,
        /// The certificate's file.
        cert: PathBuf,
    },
    /// The authority is not valid at any time of the requested validity.
    #[error(
        "the authority is valid only from {not_before} to {not_after}, which is outside the requested validity: create a new authority"
    )]
    NotValid {
        /// UTC.
        not_before: String,
        /// UTC.
        not_after: String,
    },
    /// A DNS name or IP address is invalid.
    #[error(transparent)]
    AltName(#[from] AltNameError),
    /// The certificate request cannot be signed.
    #[error(transparent)]
    Csr(#[from] CsrError),
    /// The request is for an identity of another cluster.
    #[error(
        "the request is for {asked}, but this is the authority of {own}: sign it with the other cluster's authority, or create the request with --cluster {own}"
    )]
    OtherCluster {
        /// The requested identity.
        asked: Identity,
        /// The authority's cluster.
        own: Cluster,
    },
    /// The request is for another identity than the caller expects.
    #[error(
        "the request is for {requested}, but only {expected} may be signed: create a request for that identity"
    )]
    OtherIdentity {
        /// The identity in the request.
        requested: Box<Identity>,
        /// The identity that the caller expects.
        expected: Box<Identity>,
    },
    /// A key or certificate could not be generated.
    #[error("cannot create the certificate: {why}")]
    Generate {
        /// The reason.
        why: String,
    },
}

impl From<rcgen::Error> for AuthorityError {
    fn from(error: rcgen::Error) -> Self {
        Self::Generate {
            why: error.to_string(),
        }
    }
}

impl From<LeafError> for AuthorityError {
    fn from(error: LeafError) -> Self {
        match error {
            LeafError::AltName(error) => Self::AltName(error),
            other @ (LeafError::Time { .. }
            | LeafError::NoRandomness
            | LeafError::LongPrefix
            | LeafError::TooManyGroups
            | LeafError::Rcgen(_)) => Self::Generate {
                why: other.to_string(),
            },
        }
    }
}
