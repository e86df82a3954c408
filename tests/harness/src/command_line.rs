//! A directory with certificates and config files, and nodes that run in it.

use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::Output;

use anyhow::{Context as _, ensure};
use tempfile::TempDir;

use crate::Result;
use crate::binary::{self, Process, free_port};

/// The cluster of the certificates.
pub const CLUSTER: &str = "test.example.com";

/// A directory with certificates of `proxy-1` and `a1`, and the addresses of the nodes' listeners.
pub struct Site {
    /// The directory.
    pub dir: TempDir,
    /// The proxy's address for nodes.
    pub quic: SocketAddr,
    /// The proxy's HTTP ingress.
    pub http: SocketAddr,
    /// The proxy's listener for metrics.
    pub metrics: SocketAddr,
    /// The agent's listener for metrics.
    pub agent_metrics: SocketAddr,
}

impl Site {
    /// Issues the certificates, and reserves the ports.
    pub fn new() -> Result<Self> {
        let dir = tempfile::tempdir()?;
        for args in [
            &["certs", "init", "--cluster", CLUSTER, "--dir", "."][..],
            &["certs", "issue", "proxy", "proxy-1", "--dir", "."],
            &["certs", "issue", "agent", "a1", "--dir", "."],
        ] {
            binary::must(dir.path(), args)?;
        }
        Ok(Self {
            dir,
            quic: free_port()?,
            http: free_port()?,
            metrics: free_port()?,
            agent_metrics: free_port()?,
        })
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Returns the proxy's config with one HTTP ingress, followed by `more`.
    pub fn proxy_config(&self, notice: &str, deadline: &str, more: &str) -> String {
        let Self {
            quic,
            http,
            metrics,
            ..
        } = self;
        format!(
            "role = \"proxy\"\n\
             [tls]\nca = \"ca.pem\"\ncert = \"proxy-1.pem\"\nkey = \"proxy-1.key\"\n\
             [quic]\nlisten = \"{quic}\"\n\
             [proxy]\ndrain_notice = \"{notice}\"\ndrain_deadline = \"{deadline}\"\n\
             [metrics]\nlisten = \"{metrics}\"\n\
             [[ingress]]\nkind = \"http\"\nlisten = \"{http}\"\n{more}"
        )
    }

    /// Returns the config of an agent that may dial this host, followed by `more`.
    pub fn agent_config(&self, more: &str) -> String {
        let Self {
            quic,
            agent_metrics,
            ..
        } = self;
        format!(
            "role = \"agent\"\n\
             [tls]\nca = \"ca.pem\"\ncert = \"a1.pem\"\nkey = \"a1.key\"\n\
             [agent]\nproxies = [\"{quic}\"]\nallow = [\"127.0.0.1:*\"]\ndrain_deadline = \"5s\"\n\
             [metrics]\nlisten = \"{agent_metrics}\"\n{more}"
        )
    }

    /// Writes `config` to `NAME.toml` and starts a node with it.
    pub fn start(&self, name: &str, config: &str) -> Result<Process> {
        let file = format!("{name}.toml");
        std::fs::write(self.path().join(&file), config)?;
        Process::start(self.path(), &["--config", &file])
    }

    /// Starts a proxy and an agent, and waits until they are connected.
    pub fn start_both(&self, notice: &str, deadline: &str) -> Result<(Process, Process)> {
        let mut proxy = self.start("proxy", &self.proxy_config(notice, deadline, ""))?;
        proxy.wait_for_log("proxy started")?;
        let agent = self.start("agent", &self.agent_config(""))?;
        proxy.wait_for_log("agent connected")?;
        Ok((proxy, agent))
    }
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
