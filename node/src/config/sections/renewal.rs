//! `tls.renew`: the agent that renews certificates, and the files that receive them.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use certs::{Authority, Credentials};
use mesh_proto::name::NodeName;

use super::tls::TlsSection;
use crate::config::reload::Reloaded;
use crate::config::setting::Setting;
use crate::config::values::name;

/// The default of `tls.renew`.
pub(crate) const DEFAULT_SIGNER: &str = "signer";

const OFF: &str = "off";

/// The most replaced certificates that a node remembers: years of daily renewals.
const REPLACED_MAX: usize = 4096;

/// How a node renews its certificate.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct RenewalSettings {
    /// `tls.renew`: the agent that signs, or `None` for no renewal.
    pub signer: Option<NodeName>,
    /// Without files, renewed certificates stay in memory.
    pub(crate) files: Option<CredentialFiles>,
    /// The arguments of [`Self::serve`].
    pub(crate) serves: Option<(Arc<Authority>, u32)>,
}

impl Default for RenewalSettings {
    fn default() -> Self {
        Self {
            signer: DEFAULT_SIGNER.parse().ok(),
            files: None,
            serves: None,
        }
    }
}

impl RenewalSettings {
    /// Makes an agent a signer, whose certificates are valid for `days`. Reloads do not change this.
    pub fn serve(&mut self, authority: Arc<Authority>, days: u32) {
        self.serves = Some((authority, days));
    }

    pub(in crate::config) fn reload(&self, new: &mut Self, report: &mut Reloaded) {
        TlsSection::renew().reload(&self.signer, &mut new.signer, "tls", report);
    }
}

/// The files of a certificate and its key.
#[derive(Debug, Clone)]
pub(crate) enum CredentialFiles {
    Join(PathBuf),
    Separate { cert: PathBuf, key: PathBuf },
}

impl CredentialFiles {
    /// The file that contains the certificate.
    pub(crate) fn cert(&self) -> &Path {
        match self {
            Self::Join(cert) | Self::Separate { cert, .. } => cert,
        }
    }
}

/// The certificates that a running node has renewed. Its files may still contain one of them.
#[derive(Debug, Clone, Default)]
pub(crate) struct ReplacedCertificates {
    hashes: Vec<Vec<u8>>,
    /// The result of the last renewal.
    latest: Option<Arc<Credentials>>,
}

impl ReplacedCertificates {
    pub(crate) fn insert(&mut self, old: &Credentials, new: &Credentials) {
        if self.hashes.len() >= REPLACED_MAX {
            // Read-only files contain the first.
            self.hashes.remove(1);
        }
        self.hashes.extend(
            old.chain()
                .first()
                .map(|leaf| digest(&SHA256, leaf).as_ref().to_vec()),
        );
        self.latest = Some(Arc::new(new.clone()));
    }

    /// Returns the latest certificate with the authorities of `loaded`, if it replaces that of `loaded` and they trust it.
    pub(crate) fn successor(&self, loaded: &Credentials) -> Option<Credentials> {
        let leaf = loaded.chain().first()?;
        let latest = self.latest.as_ref().filter(|_| self.contains_leaf(leaf))?;
        latest.with_authorities_of(loaded).ok()
    }

    pub(crate) fn contains_leaf(&self, leaf: &[u8]) -> bool {
        self.hashes
            .contains(&digest(&SHA256, leaf).as_ref().to_vec())
    }
}

/// An agent's name, or `"off"`.
pub(super) fn signer() -> Setting<Option<NodeName>> {
    name::<NodeName>("an agent's name, or \"off\"")
        .and_then(|check, key, name| match name.as_str() {
            OFF => Some(None),
            // As a name, these would silently select a signer that does not exist.
            "true" | "false" | "yes" | "no" | "on" => check.reject(
                key,
                format!("\"{name}\" is not the name of a signer"),
                "write \"off\", or remove the key to renew through the agent \"signer\"",
            ),
            _ => Some(Some(name)),
        })
        .shown(|name| name.as_ref().map_or(OFF, NodeName::as_str).to_owned())
        .or(RenewalSettings::default().signer)
}
