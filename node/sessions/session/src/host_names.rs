//! The mode "host": names for every program of the machine.
//!
//! A child process ([`root`]) holds a block in the hosts file and an nftables table. Only that process keeps root's
//! rights; the session continues as the user who ran `sudo`.

pub(super) mod changes;
pub mod root;

use std::ffi::CString;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use nix::unistd::{Uid, User, initgroups, setgid, setuid};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout};
use tokio::time::timeout;

use self::changes::HostChanges;
use self::root::{NameSet, NamesRequest};
use super::isolation::{missing_program, sudo_user};
use super::processes;
use super::services::LocalService;

/// The longest wait for a response of `host-names`, and for its exit.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);

const EXITED: &str = "host-names, which holds the names of this session, has exited";

/// Returns a missing requirement other than root, with its remedy.
pub(super) fn problem() -> Option<String> {
    missing_program("nft", "nftables")
}

/// The root process of a session.
pub struct HostNames {
    child: Child,
    requests: ChildStdin,
    responses: Lines<BufReader<ChildStdout>>,
}

impl HostNames {
    /// Starts the root process, which adds no names yet. Under `sudo`, this process then becomes the calling user.
    pub async fn start() -> Result<Self> {
        ensure!(
            Uid::effective().is_root(),
            "--names changes /etc/hosts and needs root: run this command with \"sudo -E\""
        );
        if let Some(problem) = problem() {
            bail!(problem);
        }
        // It must outlive the session, and signals to the session's process group.
        let mut child = processes::hidden_verb("host-names")?
            .kill_on_drop(false)
            .env_clear()
            .current_dir("/")
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("cannot start host-names")?;
        if let Some(uid) = sudo_user() {
            become_user(uid.into())
                .with_context(|| format!("cannot continue as user {uid}, who ran sudo"))?;
        }
        let mut names = Self {
            requests: child.stdin.take().context("no pipe")?,
            responses: BufReader::new(child.stdout.take().context("no pipe")?).lines(),
            child,
        };
        names.request(&NamesRequest::Recover).await?;
        Ok(names)
    }

    /// Locks the hosts file until [`Self::set_services`] or [`Self::unlock`], at most for a few seconds.
    pub(super) async fn lock(&mut self, id: &str) -> Result<()> {
        self.request(&NamesRequest::Lock { id: id.into() }).await
    }

    pub(super) async fn unlock(&mut self) -> Result<()> {
        self.request(&NamesRequest::Unlock).await
    }

    pub(super) async fn set_services(
        &mut self,
        services: &[LocalService],
        origin: &str,
    ) -> Result<()> {
        self.request(&NamesRequest::Set(NameSet {
            services: services.into(),
            origin: origin.into(),
            user: nix::unistd::Uid::effective().as_raw(),
        }))
        .await
    }

    /// Completes when the root process has exited.
    pub(super) async fn failure(&mut self) -> anyhow::Error {
        let _ = self.child.wait().await;
        anyhow!(EXITED)
    }

    /// Ends the root process. Fails if its changes remain.
    pub(super) async fn end(mut self, id: &str) -> Result<()> {
        drop(self.requests);
        let _ = timeout(RESPONSE_TIMEOUT, self.child.wait()).await;
        HostChanges::of(id)?.undo().await
    }

    async fn request(&mut self, request: &NamesRequest) -> Result<()> {
        let exchange = async {
            let line = serde_json::to_string(request)? + "\n";
            self.requests
                .write_all(line.as_bytes())
                .await
                .context(EXITED)?;
            let line = self.responses.next_line().await?.context(EXITED)?;
            serde_json::from_slice::<Result<(), String>>(line.as_bytes())?
                .map_err(anyhow::Error::msg)
        };
        timeout(RESPONSE_TIMEOUT, exchange)
            .await
            .context("host-names does not respond")?
    }
}

fn become_user(uid: Uid) -> Result<()> {
    // A static binary does not find the users of a directory service, so the variables of sudo come first.
    let user = User::from_uid(uid).ok().flatten();
    let gid = std::env::var("SUDO_GID")
        .ok()
        .and_then(|gid| gid.parse::<u32>().ok());
    let gid = gid
        .map(Into::into)
        .or(user.as_ref().map(|user| user.gid))
        .context("SUDO_GID is not set")?;
    let name = std::env::var("SUDO_USER")
        .ok()
        .or(user.map(|user| user.name))
        .context("SUDO_USER is not set")?;
    initgroups(&CString::new(name)?, gid)?;
    setgid(gid)?;
    Ok(setuid(uid)?)
}
