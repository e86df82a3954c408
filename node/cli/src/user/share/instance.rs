//! Lets a share start again while the proxies still have the connections of its killed process.
//!
//! Proxies refuse a share if its name is connected with another instance id. The id therefore belongs to a file lock,
//! which only one living process can hold. For the proxies, the next holder is the same share on a new connection.

use std::fs::File;

use aws_lc_rs::digest::{Context, SHA256};
use mesh_os::{dirs, fs, host};
use mesh_proto::name::{Cluster, NodeName};

/// The exclusive right to an instance id, until this value is dropped or the process ends.
pub(super) struct InstanceLock {
    pub(super) instance: [u8; 16],
    _file: File,
}

impl InstanceLock {
    /// Returns `None` if another process has the lock, or if the user has no directory in which locks work.
    pub(super) fn acquire(cluster: &Cluster, agent: &NodeName) -> Option<Self> {
        let directory = dirs::user_config(std::env::home_dir())?
            .join("mesh")
            .join("shares");
        fs::create_private_dir_all(&directory).ok()?;
        let path = directory.join(fs::unreserved_name(&format!("{agent}@{cluster}.lock")));
        let file = fs::open_lock_file(&path).ok()?;
        // Not `fs::try_lock`, which also succeeds where locks have no effect.
        file.try_lock().ok()?;
        // The id is not stored, because a copy of the file has a lock of its own, and must have another id.
        let status = fs::status(&path).ok()?;
        let mut hash = Context::new(&SHA256);
        hash.update(&status.id.device.to_be_bytes());
        hash.update(&status.id.inode.to_be_bytes());
        hash.update(&status.changed.to_be_bytes());
        hash.update(host::name().unwrap_or_default().as_encoded_bytes());
        if let Some(scope) = host::process_scope() {
            hash.update(&scope.boot);
        }
        Some(Self {
            instance: *hash.finish().as_ref().first_chunk()?,
            _file: file,
        })
    }
}
