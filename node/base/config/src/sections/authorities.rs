//! Certificate authorities that many ingresses and sites can share.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;

use super::ingress_tls::load_certificates;
use crate::checker::Checker;
use crate::full_key::FullKey;
use crate::secret::{Digest, digest_of_parts};

/// A list of authorities that is cloned and compared in constant time.
#[derive(Debug, Clone)]
pub struct Authorities(Arc<AuthorityList>);

#[derive(Debug)]
struct AuthorityList {
    certificates: Vec<CertificateDer<'static>>,
    digest: Digest,
    /// The file that the list was loaded from.
    file: Option<PathBuf>,
    /// The loaded authorities that the file no longer has. They are not trusted.
    withdrawn: Vec<CertificateDer<'static>>,
}

impl Authorities {
    /// Returns the authorities in the file that `key` names, at least one.
    pub(super) fn load(check: &mut Checker<'_>, key: &FullKey, path: &Path) -> Option<Self> {
        check.load_once(
            |files| &mut files.authorities,
            path.to_owned(),
            |check| {
                Some(Self::new(
                    load_certificates(check, key, path)?,
                    Some(path),
                    Vec::new(),
                ))
            },
        )
    }

    fn new(
        certificates: Vec<CertificateDer<'static>>,
        file: Option<&Path>,
        withdrawn: Vec<CertificateDer<'static>>,
    ) -> Self {
        Self(Arc::new(AuthorityList {
            digest: digest_of_parts(certificates.iter().map(AsRef::as_ref)),
            certificates,
            file: file.map(Path::to_owned),
            withdrawn,
        }))
    }

    pub(crate) fn is_clone_of(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }

    pub(crate) fn file(&self) -> Option<&Path> {
        self.0.file.as_deref()
    }

    /// Returns those of the loaded authorities that `pem` has.
    pub(crate) fn limited_to(&self, pem: &str) -> Self {
        let present = Vec::from_iter(sections(pem).map(|(_, certificate)| certificate));
        let loaded = self.certificates().iter().chain(&self.0.withdrawn);
        let (kept, withdrawn) = loaded.cloned().partition(|it| present.contains(it));
        Self::new(kept, self.file(), withdrawn)
    }

    pub fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.0.certificates
    }

    /// Identifies the list.
    pub fn digest(&self) -> Digest {
        self.0.digest
    }
}

/// Returns each certificate with its text. A damaged one does not hide the next.
fn sections(pem: &str) -> impl Iterator<Item = (&str, CertificateDer<'static>)> {
    let sections = pem.split_inclusive("-----END CERTIFICATE-----");
    sections.filter_map(|text| Some((text, CertificateDer::from_pem_slice(text.as_bytes()).ok()?)))
}

/// Returns the text of the `loaded` authorities that `current` has too.
pub(crate) fn remaining_authorities(loaded: &str, current: &str) -> String {
    let present = Vec::from_iter(sections(current).map(|(_, certificate)| certificate));
    let kept = sections(loaded).filter(|(_, certificate)| present.contains(certificate));
    kept.flat_map(|(text, _)| [text.trim_start(), "\n"])
        .collect()
}

impl From<Vec<CertificateDer<'static>>> for Authorities {
    fn from(certificates: Vec<CertificateDer<'static>>) -> Self {
        Self::new(certificates, None, Vec::new())
    }
}

impl PartialEq for Authorities {
    fn eq(&self, other: &Self) -> bool {
        self.0.digest == other.0.digest
    }
}

impl Eq for Authorities {}
