//! The parts of the product that some systems lack, and what their users can do instead.

use std::io;

/// The name of this system in messages.
const SYSTEM: &str = if cfg!(windows) {
    "Windows"
} else if cfg!(target_os = "macos") {
    "macOS"
} else {
    "this system"
};

/// A part of the product that does not run on every system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Feature {
    /// The role `proxy`, and the commands that set up its host.
    Proxy,
    /// `mesh demo`.
    Demo,
    /// `mesh certs serve`.
    Signer,
    /// `mesh session`, on the developer's machine.
    Sessions,
    /// The workloads and volumes that an agent offers to developer sessions.
    Workloads,
    /// An agent's use of the Kubernetes API.
    Kubernetes,
    /// The process that intercepts a pod.
    Tap,
    /// Targets and listeners of the form `unix:/path`.
    UnixSockets,
    /// More than one shard.
    Shards,
    /// `mesh manual`.
    ManPages,
    /// `mesh setup ssh`.
    SshAccounts,
}

impl Feature {
    /// Returns whether this system has the feature.
    #[must_use]
    pub const fn is_supported(self) -> bool {
        match self {
            Self::Sessions | Self::Tap | Self::Shards => cfg!(linux),
            Self::Proxy
            | Self::Demo
            | Self::Signer
            | Self::Workloads
            | Self::Kubernetes
            | Self::UnixSockets
            | Self::SshAccounts
            | Self::ManPages => cfg!(unix),
        }
    }

    /// Checks that this system has the feature.
    ///
    /// # Errors
    /// Returns [`Unsupported`] otherwise.
    pub const fn require(self) -> Result<(), Unsupported> {
        if self.is_supported() {
            Ok(())
        } else {
            Err(Unsupported(self))
        }
    }
}

/// This system lacks a feature. `Display` is one sentence, with the problem and the remedy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{}: {}", self.problem(), self.remedy())]
pub struct Unsupported(pub Feature);

impl Unsupported {
    /// Names the feature and the system.
    #[must_use]
    pub fn problem(self) -> String {
        let subject = match self.0 {
            Feature::Proxy => "a proxy does not run",
            Feature::Demo => "the demo does not run",
            Feature::Signer => "the signer does not run",
            Feature::Sessions => "developer sessions do not run",
            Feature::Workloads => "an agent cannot offer workloads or volumes",
            Feature::Kubernetes => "an agent cannot use the Kubernetes API",
            Feature::Tap => "the tap does not run",
            Feature::UnixSockets => "Unix sockets are not supported",
            Feature::Shards => "several shards are not supported",
            Feature::ManPages => "man pages cannot be shown",
            Feature::SshAccounts => "the accounts of sshd cannot be set up",
        };
        format!("{subject} on {SYSTEM}")
    }

    /// Returns what the user can do instead.
    #[must_use]
    pub fn remedy(self) -> &'static str {
        match self.0 {
            Feature::Proxy | Feature::Signer => "use a Linux host for it",
            Feature::Demo => "run it in WSL",
            Feature::Sessions if cfg!(windows) => {
                "run this command in WSL 2, or use `mesh forward`"
            }
            Feature::Sessions => {
                "run this command in a Linux container or VM, or use `mesh forward`"
            }
            Feature::Workloads | Feature::Kubernetes => "run this agent on Linux",
            Feature::Tap => "schedule the pod on a Linux node",
            Feature::UnixSockets => "use a TCP port on 127.0.0.1",
            Feature::Shards => "set quic.shards = 1",
            Feature::ManPages => "use --help",
            Feature::SshAccounts => {
                "run this command with --dry-run on Linux, and add its line to the authorized keys"
            }
        }
    }
}

impl From<Unsupported> for io::Error {
    fn from(error: Unsupported) -> Self {
        Self::new(io::ErrorKind::Unsupported, error)
    }
}
