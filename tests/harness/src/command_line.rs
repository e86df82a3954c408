//! The configs of `proxy-1` and `a1` for tests that edit them as text, and checks of exit codes.

use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Output;

use anyhow::{Context as _, ensure};

use crate::processes::Fleet;
use crate::{Result, binary};

/// Returns the config of the first proxy with metrics and one HTTP ingress, followed by `more`.
#[must_use]
pub fn proxy_config(fleet: &Fleet, notice: &str, deadline: &str, more: &str) -> String {
    let drain = format!("drain_notice = \"{notice}\"\ndrain_deadline = \"{deadline}\"");
    fleet
        .proxy(0)
        .table("proxy", &drain)
        .listen("metrics", fleet.proxies[0].metrics)
        .ingress("http", fleet.proxies[0].http)
        .text(more)
        .config()
}

/// Returns the config of the agent `a1`, which has metrics and may dial this host, followed by `more`.
#[must_use]
pub fn agent_config(fleet: &Fleet, more: &str) -> String {
    fleet
        .agent("a1", &fleet.addresses())
        .table(
            "agent",
            "allow = [\"127.0.0.1:*\"]\ndrain_deadline = \"5s\"",
        )
        .listen("metrics", fleet.agent_metrics[0])
        .text(more)
        .config()
}

/// Runs the binary and checks its exit code. Returns standard output and standard error.
pub fn exits(dir: &Path, args: &[&str], code: i32) -> Result<(String, String)> {
    let output = binary::run(dir, args)?;
    checked(&output, code).with_context(|| format!("node {args:?}"))
}

/// Checks the exit code of a program. Returns standard output and standard error.
pub fn checked(output: &Output, code: i32) -> Result<(String, String)> {
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(
        output.status.code() == Some(code),
        "{}: {stdout}{stderr}",
        output.status
    );
    ensure!(!stderr.contains("panicked"), "{stderr}");
    Ok((stdout, stderr))
}

/// Returns the permission bits of a file.
pub fn mode(path: impl AsRef<Path>) -> Result<u32> {
    Ok(std::fs::metadata(path)?.permissions().mode() & 0o777)
}
