//! The state directory of a node whose config names none.
//!
//! Only the binary has one, so that a program which embeds a node creates no files that it has not asked for. Loading a
//! config only finds the directory: the running node creates it when it first writes there.
//!
//! The directory depends on the account and the environment of the process. It therefore holds only what a node can do
//! without. An enrolled identity, ACME keys, a store and a follower's copy need `state_dir`.

use std::path::{Path, PathBuf};

use certs::{Identity, Kind};
use mesh_os::dirs;
use mesh_os::fs::{is_volatile, unreserved_name};

use super::last_read::access;
use super::setup_layout;

/// The state directory of a node without `state_dir`. It need not exist.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DefaultStateDir {
    pub path: PathBuf,
    /// Whether it is in memory or in the layer of a container, where it can vanish before the next start.
    pub is_volatile: bool,
}

impl DefaultStateDir {
    /// Finds the directory of the node that has this identity, main config file and certificate file. Returns `None`
    /// if the node has no unit, and its account has no home. Blocks.
    pub(super) fn find(identity: &Identity, config: Option<&Path>, cert: &Path) -> Option<Self> {
        let below_user = below_user(identity);
        let key = below_user.clone();
        let identity = identity.clone();
        let config = config.map(Path::to_owned);
        let cert = cert.to_owned();
        let find = move |_: &Path| {
            let path = dirs::unit_state()
                .or_else(|| of_packaged_unit(config.as_deref()?))
                .or_else(|| beside_certificate(&identity, &cert))
                .or_else(|| Some(dirs::user_state()?.join(&below_user)))?;
            Some(Self {
                is_volatile: is_volatile(&path),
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
