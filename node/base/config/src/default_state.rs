//! The state directory of a node whose config names none.
//!
//! Only the binary has one, so that a program which embeds a node creates no files that it has not asked for. Loading a
//! config only finds the directory: the running node creates it when it first writes there.
//!
//! The directory depends on the account and the environment of the process. It therefore holds only what a node can do
//! without. An enrolled identity, ACME keys, a store and a follower's copy need `state_dir`.

use std::path::{Path, PathBuf};

use certs::{Credentials, Identity, Kind};
use data_encoding::BASE64;
use mesh_files::read::{FileKinds, read_file};
use mesh_os::dirs;
use mesh_os::fs::{is_volatile, unreserved_name};

use super::last_read::access;
use super::setup_layout;

/// The largest file of a [`StateOwner`], in bytes.
const OWNER_BYTES_MAX: u64 = 1 << 20;

/// The state directory of a node without `state_dir`. It need not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DefaultStateDir {
    pub path: PathBuf,
    /// Whether it is in memory or in the layer of a container, where it can vanish before the next start.
    pub is_volatile: bool,
    /// Whether a load finds it by its [`StateOwner`], which the running node must therefore keep current.
    pub needs_owner: bool,
}

/// The node that uses a default state directory. Names are not enough, because two clusters can have the same ones.
///
/// Its file has a line with the identity, and one with the key of each authority.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StateOwner {
    identity: String,
    authorities: Vec<String>,
}

impl StateOwner {
    /// The name of the file in the directory.
    pub const FILE_NAME: &str = "owner";

    /// Returns the owner that has these credentials.
    pub fn of(credentials: &Credentials) -> Self {
        let keys = credentials.authority_keys();
        Self {
            identity: credentials.identity().to_string(),
            authorities: keys.map(|key| BASE64.encode(key)).collect(),
        }
    }

    /// Returns the content of the file.
    pub fn to_text(&self) -> String {
        format!("{}\n{}\n", self.identity, self.authorities.join("\n"))
    }

    /// Whether a file names this owner. One common authority is enough, so that the state outlasts a rotation of the CA.
    pub fn is_named_in(&self, file: &[u8]) -> bool {
        let text = String::from_utf8_lossy(file);
        let mut lines = text.lines();
        lines.next() == Some(self.identity.as_str())
            && lines.any(|line| self.authorities.iter().any(|key| key == line))
    }

    /// Returns the directory of this owner among `first`, `first@2` and so on, or else the first one without an owner.
    fn choose_directory(&self, first: &Path) -> Option<PathBuf> {
        let read = |directory: &Path| {
            let file = directory.join(Self::FILE_NAME);
            read_file(&file, OWNER_BYTES_MAX, FileKinds::Regular).ok()
        };
        let is_own = |directory: &Path| read(directory).is_some_and(|file| self.is_named_in(&file));
        if is_own(first) {
            return Some(first.to_owned());
        }

        // The numbers have gaps if the operator has deleted a directory.
        let prefix = format!("{}@", first.file_name()?.to_str()?);
        let entries = first.parent()?.read_dir().into_iter().flatten().flatten();
        let own = entries
            .filter(|entry| entry.file_name().to_string_lossy().starts_with(&prefix))
            .map(|entry| entry.path())
            .filter(|directory| is_own(directory))
            .min();
        own.or_else(|| {
            let further =
                (2..=u16::MAX).map(|number| first.with_file_name(format!("{prefix}{number}")));
            std::iter::once(first.to_owned())
                .chain(further)
                .find(|directory| read(directory).is_none())
        })
    }
}

impl DefaultStateDir {
    /// Finds the directory of the node that has these credentials, main config file and certificate file. Returns `None`
    /// if the node has no unit, and its account has no home. Blocks.
    pub(super) fn find(
        credentials: &Credentials,
        config: Option<&Path>,
        cert: &Path,
    ) -> Option<Self> {
        let identity = credentials.identity();
        let owner = StateOwner::of(credentials);
        let below_user = below_user(identity);
        let key = below_user.clone();
        let identity = identity.clone();
        let config = config.map(Path::to_owned);
        let cert = cert.to_owned();
        let find = move |_: &Path| {
            let fixed = dirs::unit_state()
                .or_else(|| of_packaged_unit(config.as_deref()?))
                .or_else(|| beside_certificate(&identity, &cert));
            let needs_owner = fixed.is_none();
            let path =
                fixed.or_else(|| owner.choose_directory(&dirs::user_state()?.join(&below_user)))?;
            Some(Self {
                is_volatile: is_volatile(&path),
                needs_owner,
                path,
            })
        };
        access(&key, find)?
    }
}

fn below_user(identity: &Identity) -> PathBuf {
    let cluster = unreserved_name(identity.cluster.as_str());
    let name = unreserved_name(identity.name.as_str());
    PathBuf::from_iter(["mesh", "nodes", &cluster, identity.kind.as_str(), &name])
}

/// A command in a shell, such as `mesh config check`, must find the renewal that the packaged unit has saved.
fn of_packaged_unit(config: &Path) -> Option<PathBuf> {
    let config = std::path::absolute(config).ok()?;
    setup_layout::packaged_state_dir(&config).filter(|directory| directory.read_dir().is_ok())
}

/// `mesh setup agent` puts the join file into the state directory, whatever supervises the agent.
fn beside_certificate(identity: &Identity, cert: &Path) -> Option<PathBuf> {
    let directory = cert.parent().filter(|_| identity.kind == Kind::Agent)?;
    setup_layout::is_state_dir(directory, &identity.name).then(|| directory.to_owned())
}
