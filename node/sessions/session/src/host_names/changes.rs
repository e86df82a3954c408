//! Finds and undoes the changes of the mode "host".
//!
//! Root must not act on a journal that the developer can write. The changes therefore identify themselves: each has the
//! session's id in its name. They are abandoned unless a process locks the session's file in `/run`.

use std::collections::BTreeSet;
use std::fs::{self, File, Permissions};
use std::io::ErrorKind;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use nix::fcntl::{FcntlArg, fcntl};
use nix::libc;
use nix::unistd::Uid;
use tokio::time::{Instant, sleep};

use crate::hosts::{self, HostsFile};
use crate::redirects;

const LOCK_DIRECTORY: &str = "/run";
const LOCK_PREFIX: &str = "mesh-session-";

/// The longest wait until the root process of a killed session has cleaned up, and the interval of the checks.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The block, the table and the lock file of one session.
pub(crate) struct HostChanges {
    id: String,
    pub(super) block: String,
    pub(super) table: String,
    lock: PathBuf,
}

impl HostChanges {
    pub(crate) fn of(id: &str) -> Result<Self> {
        ensure!(
            hosts::is_session_id(id),
            "{id:?} is not the id of a session"
        );
        Ok(Self {
            id: id.into(),
            block: hosts::host_block(id),
            table: format!("mesh_session_{id}"),
            lock: Path::new(LOCK_DIRECTORY).join(format!("{LOCK_PREFIX}{id}")),
        })
    }

    /// Marks the changes as in use while the returned file is open.
    pub(super) fn hold(&self) -> Result<File> {
        let create = || {
            // The file is locked before other processes can find it.
            let file = tempfile::NamedTempFile::new_in(LOCK_DIRECTORY)?;
            fcntl(
                file.as_file(),
                FcntlArg::F_OFD_SETLK(&whole_file(libc::F_WRLCK)),
            )?;
            file.as_file()
                .set_permissions(Permissions::from_mode(0o644))?;
            anyhow::Ok(file.persist_noclobber(&self.lock)?)
        };
        create().with_context(|| format!("cannot create {}", self.lock.display()))
    }

    pub(crate) async fn wait_for_release(&self) {
        let started = Instant::now();
        while self.is_held() && started.elapsed() < RELEASE_TIMEOUT {
            sleep(RELEASE_POLL_INTERVAL).await;
        }
    }

    fn has_block(&self) -> bool {
        hosts::host_sessions(&fs::read(hosts::PATH).unwrap_or_default()).contains(&self.id)
    }

    /// Removes the changes that still exist.
    pub(super) async fn undo(&self) -> Result<()> {
        if !self.has_block() && !self.lock.exists() {
            return Ok(());
        }
        ensure!(
            Uid::effective().is_root(),
            "session {} has left names in /etc/hosts or nftables: run `mesh session list` with sudo to remove them",
            self.id
        );
        let block = if self.has_block() {
            HostsFile::lock()
                .await
                .and_then(|file| file.set_block(&self.block, ""))
        } else {
            Ok(())
        };
        redirects::remove(&self.table).await?;
        block.context("cannot clean up /etc/hosts")?;
        match fs::remove_file(&self.lock) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            other => other.with_context(|| format!("cannot remove {}", self.lock.display())),
        }
    }

    fn is_held(&self) -> bool {
        match File::open(&self.lock) {
            Ok(file) => {
                // Only a write lock counts, which other users cannot take.
                let mut lock = whole_file(libc::F_RDLCK);
                fcntl(&file, FcntlArg::F_OFD_GETLK(&mut lock)).is_err()
                    || i32::from(lock.l_type) != libc::F_UNLCK
            }
            Err(error) => error.kind() != ErrorKind::NotFound,
        }
    }
}

/// Undoes the abandoned changes of all users, and passes errors to `warn`.
pub(crate) async fn recover(warn: &impl Fn(&str)) {
    let files = fs::read_dir(LOCK_DIRECTORY).into_iter().flatten().flatten();
    let ids: BTreeSet<_> = files
        .filter_map(|file| {
            Some(
                file.file_name()
                    .to_str()?
                    .strip_prefix(LOCK_PREFIX)?
                    .to_owned(),
            )
        })
        .chain(hosts::host_sessions(
            &fs::read(hosts::PATH).unwrap_or_default(),
        ))
        .collect();
    for changes in ids.iter().filter_map(|id| HostChanges::of(id).ok()) {
        if !changes.is_held()
            && let Err(error) = changes.undo().await
        {
            warn(&format!("{error:#}"));
        }
    }
}

fn whole_file(kind: i32) -> libc::flock {
    libc::flock {
        l_type: kind as i16,
        l_whence: 0,
        l_start: 0,
        l_len: 0,
        l_pid: 0,
    }
}
