//! Certificate authorities that many ingresses and sites can share.

use std::path::Path;
use std::sync::Arc;

use rustls::pki_types::CertificateDer;

use super::ingress_tls::load_certificates;
use crate::config::checker::Checker;
use crate::config::secret::{Digest, digest_of_parts};

/// A list of authorities that is cloned and compared in constant time.
#[derive(Debug, Clone)]
pub(crate) struct Authorities(Arc<AuthorityList>);

#[derive(Debug)]
struct AuthorityList {
    certificates: Vec<CertificateDer<'static>>,
    digest: Digest,
}

impl Authorities {
    /// Returns the authorities in the file that `key` names, at least one.
    pub(super) fn load(check: &mut Checker<'_>, key: &str, path: &Path) -> Option<Self> {
        check.load_once(
            |files| &mut files.authorities,
            path.to_owned(),
            |check| load_certificates(check, key, path).map(Self::from),
        )
    }

    pub(crate) fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.0.certificates
    }

    /// Identifies the list.
    pub(crate) fn digest(&self) -> Digest {
        self.0.digest
    }
}

impl From<Vec<CertificateDer<'static>>> for Authorities {
    fn from(certificates: Vec<CertificateDer<'static>>) -> Self {
        Self(Arc::new(AuthorityList {
            digest: digest_of_parts(certificates.iter().map(AsRef::as_ref)),
            certificates,
        }))
    }
}

impl PartialEq for Authorities {
    fn eq(&self, other: &Self) -> bool {
        self.0.digest == other.0.digest
    }
}

impl Eq for Authorities {}
