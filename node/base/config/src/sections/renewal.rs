//! `tls.renew`: the agent that renews certificates, and the files that receive them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use certs::{Authority, Credentials, Renewed};
use mesh_proto::name::NodeName;

use super::saved::StateFile;
use super::tls::TlsSection;
use crate::reload::Reloaded;
use crate::secret::{Digest, digest_of};
use crate::setting::Setting;
use crate::values::name;
use crate::{DefaultStateDir, LifetimesFile};

/// The default of `tls.renew`.
pub const DEFAULT_SIGNER: &str = "signer";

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
    #[doc(hidden)]
    pub files: Option<CredentialFiles>,
    /// `agent.state_dir`.
    #[doc(hidden)]
    pub state_dir: Option<PathBuf>,
    /// Takes the place of `agent.state_dir` or `proxy.state_dir` if that is not set.
    #[doc(hidden)]
    pub default_state: Option<DefaultStateDir>,
    /// Receives renewed certificates if `files` cannot be written.
    #[doc(hidden)]
    pub fallback: Option<StateFile>,
    /// Whether the configured `files` are in memory or on an overlay, so that the next start may lack a renewal there.
    #[doc(hidden)]
    pub has_volatile_files: bool,
    /// Set if the agent has enrolled at this start.
    #[doc(hidden)]
    pub enrolled: Option<Arc<Enrolled>>,
    /// The arguments of [`Self::serve`].
    #[doc(hidden)]
    pub serves: Option<(Arc<Authority>, u32)>,
    /// While this file exists, it replaces the days in `serves`.
    #[doc(hidden)]
    pub lifetimes: Option<Arc<LifetimesFile>>,
    /// How long after their expiry this signer renews agents, in seconds.
    #[doc(hidden)]
    pub grace_secs: u32,
}

/// The result of an enrolment.
#[derive(Debug)]
pub struct Enrolled {
    /// Contains the enrolment certificate.
    pub replaced: ReplacedCertificates,
    /// The identity, if it could not be saved yet.
    pub unsaved: Option<Renewed>,
}

impl Default for RenewalSettings {
    fn default() -> Self {
        Self {
            signer: DEFAULT_SIGNER.parse().ok(),
            files: None,
            state_dir: None,
            default_state: None,
            fallback: None,
            has_volatile_files: false,
            enrolled: None,
            serves: None,
            lifetimes: None,
            grace_secs: 0,
        }
    }
}

impl RenewalSettings {
    /// Makes an agent a signer, whose certificates are valid for `days`. Reloads do not change this.
    pub fn serve(&mut self, authority: Arc<Authority>, days: u32) {
        self.serves = Some((authority, days));
    }

    /// Lets a signer renew agents for this long after their expiry. Reloads do not change this.
    pub fn set_grace(&mut self, grace: Duration) {
        self.grace_secs = grace.as_secs().try_into().unwrap_or(u32::MAX);
    }

    /// Whether the next start may lack what the node writes to `files`. A `state_dir` counts as persistent, because an
    /// overlay can be, and the operator needs a way to state that.
    #[doc(hidden)]
    pub fn is_volatile(&self, files: &CredentialFiles) -> bool {
        match files {
            CredentialFiles::State(file) => {
                file.default_dir.as_ref().is_some_and(|dir| dir.is_volatile)
            }
            CredentialFiles::Join(_) | CredentialFiles::Separate { .. } => {
                let named = self
                    .fallback
                    .as_ref()
                    .filter(|file| file.default_dir.is_none());
                let state_dir = named.and_then(|file| file.path.parent());
                self.has_volatile_files
                    && !state_dir.is_some_and(|dir| files.cert().starts_with(dir))
            }
        }
    }

    pub(crate) fn reload(&self, new: &mut Self, report: &mut Reloaded) {
        if self.state_dir != new.state_dir {
            report.needs_restart.push("agent.state_dir".into());
            new.state_dir.clone_from(&self.state_dir);
            new.files.clone_from(&self.files);
            new.fallback.clone_from(&self.fallback);
        }
        new.serves.clone_from(&self.serves);
        TlsSection::renew().reload(&self.signer, &mut new.signer, "tls", report);
    }
}

/// The files of a certificate and its key.
#[derive(Debug, Clone)]
pub enum CredentialFiles {
    Join(PathBuf),
    Separate { cert: PathBuf, key: PathBuf },
    State(StateFile),
}

impl CredentialFiles {
    /// The file that contains the certificate.
    pub fn cert(&self) -> &Path {
        match self {
            Self::Join(cert)
            | Self::Separate { cert, .. }
            | Self::State(StateFile { path: cert, .. }) => cert,
        }
    }
}

/// The certificates that a running node has renewed. Its files may still contain one of them.
///
/// Credentials count by their last issued certificate, which the files show, even while they use a former one.
#[derive(Debug, Clone, Default)]
pub struct ReplacedCertificates {
    hashes: Vec<Digest>,
    /// The result of the last renewal, or of a later return to a former certificate.
    latest: Option<Arc<Credentials>>,
}

impl ReplacedCertificates {
    pub fn insert(&mut self, old: &Credentials, new: &Credentials) {
        if self.hashes.len() >= REPLACED_MAX {
            // Read-only files contain the first.
            self.hashes.remove(1);
        }
        self.hashes
            .extend(old.latest_leaf().map(|leaf| digest_of(leaf)));
        self.latest = Some(Arc::new(new.clone()));
    }

    /// Returns the latest certificate with the authorities of `loaded`, if it replaces that of `loaded` and they trust it.
    pub fn successor(&self, loaded: &Credentials) -> Option<Credentials> {
        let leaf = loaded.latest_leaf()?;
        let latest = self.latest.as_ref().filter(|_| self.contains_leaf(leaf))?;
        latest.with_authorities_of(loaded).ok()
    }

    pub fn contains_leaf(&self, leaf: &[u8]) -> bool {
        self.hashes.contains(&digest_of(leaf))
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
