//! Removes the ssh key of a login from the user's ssh-agent.
//!
//! With `AddKeysToAgent`, ssh adds the key of each login, and offers all of them to every server. Six of them use up
//! sshd's default `MaxAuthTries`.

use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use certs::ssh::SshKey;
use mesh_config::input::read_text;
use tokio::io::AsyncWriteExt as _;
use tokio::process::Command;

use crate::client::identity::Login;

const KEY_BYTES_MAX: u64 = 16 << 10;

/// A forwarded ssh-agent may never answer.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Ignores failures, because most users have no ssh-agent with this key.
pub(super) async fn remove_key(login: &Login) {
    let _ = tokio::time::timeout(TIMEOUT, Box::pin(run_ssh_add(login))).await;
}

async fn run_ssh_add(login: &Login) -> Option<ExitStatus> {
    let text = read_text(&login.ssh_key_path(), KEY_BYTES_MAX).ok()?;
    let key: SshKey = text.parse().ok()?;
    let line = format!("{}\n", key.public());
    // Given the path, ssh-add would try to remove the certificate in `KEY.pub` instead.
    let mut child = Command::new("ssh-add")
        .args(["-d", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .ok()?;
    child.stdin.take()?.write_all(line.as_bytes()).await.ok()?;
    child.wait().await.ok()
}
