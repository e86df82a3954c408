//! A proxy and an agent of the `mesh` binary, installed as a user does it: with certificates from `mesh certs` and a
//! config file for each.

#![expect(clippy::print_stdout, reason = "prints the peak memory of the nodes")]

use std::fmt::Write as _;
use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{bail, ensure};
use tempfile::TempDir;

use crate::Result;
use crate::binary::{self, Process, free_port};
use crate::probe::{self, Metrics};
use crate::programs;

/// The maximum peak of resident memory for a node in these tests, in bytes.
pub const RESIDENT_BYTES_MAX: u64 = 200 << 20;

/// The cluster of these tests.
pub const CLUSTER: &str = "test.example.com";

/// A temporary directory with certificates, before the nodes start.
pub struct Site {
    dir: TempDir,
}

impl Site {
    /// Creates the directory, and issues the certificates of `proxy-1` and `a1`.
    ///
    /// # Errors
    /// If `mesh certs` fails.
    pub fn new() -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("mesh-site-").tempdir()?;
        let certs = |args: &[&str]| {
            let args = [&["certs"], args, &["--dir", "certs"]].concat();
            binary::must(dir.path(), &args).map(drop)
        };
        certs(&["init", "--cluster", CLUSTER])?;
        certs(&[
            "issue",
            "proxy",
            "proxy-1",
            "--dns",
            "localhost",
            "--ip",
            "127.0.0.1",
        ])?;
        certs(&["issue", "agent", "a1"])?;
        Ok(Self { dir })
    }

    /// Returns the directory of the config files. The certificates are in its directory `certs`.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Starts the proxy and the agent, and waits until they are connected. Each of `ingresses` is a table of the
    /// proxy's config without the line `listen`. The agent allows the targets in `allow`.
    ///
    /// # Errors
    /// If a node does not start. The error contains its log.
    pub fn start(self, ingresses: &[String], allow: &[String]) -> Result<Installation> {
        let (quic, proxy_metrics, agent_metrics) = (free_port()?, free_port()?, free_port()?);
        let mut proxy = format!(
            "role = \"proxy\"\n\n\
             [tls]\nca = \"certs/ca.pem\"\ncert = \"certs/proxy-1.pem\"\nkey = \"certs/proxy-1.key\"\n\n\
             [quic]\nlisten = \"{quic}\"\n\n\
             [proxy]\ngroup = \"test\"\nstate_dir = \"state\"\ndrain_notice = \"0s\"\ndrain_deadline = \"10s\"\n\n\
             [metrics]\nlisten = \"{proxy_metrics}\"\n"
        );
        let mut listeners = Vec::new();
        for lines in ingresses {
            let listen = free_port()?;
            listeners.push(listen);
            write!(proxy, "\n[[ingress]]\nlisten = \"{listen}\"\n{lines}\n")?;
        }
        let agent = format!(
            "role = \"agent\"\n\n\
             [tls]\nca = \"certs/ca.pem\"\ncert = \"certs/a1.pem\"\nkey = \"certs/a1.key\"\n\n\
             [agent]\nproxies = [\"{quic}\"]\nallow = {allow:?}\ndrain_deadline = \"10s\"\n\n\
             [metrics]\nlisten = \"{agent_metrics}\"\n"
        );
        fs::write(self.dir().join("proxy.toml"), proxy)?;
        fs::write(self.dir().join("agent.toml"), agent)?;
        let mut proxy = Process::start(self.dir(), &["--role", "proxy", "--config", "proxy.toml"])?;
        proxy.wait_for_log("proxy started")?;
        let mut agent = Process::start(self.dir(), &["--role", "agent", "--config", "agent.toml"])?;
        agent.wait_for_log("connected to a proxy")?;
        proxy.wait_for_log("agent connected")?;
        Ok(Installation {
            agent,
            proxy,
            quic,
            listeners,
            proxy_metrics,
            agent_metrics,
            site: self,
        })
    }
}

/// A running proxy `proxy-1` and its connected agent `a1`.
pub struct Installation {
    // Dropped in this order: the agent first, then the proxy, then the files.
    agent: Process,
    proxy: Process,
    quic: SocketAddr,
    listeners: Vec<SocketAddr>,
    proxy_metrics: SocketAddr,
    agent_metrics: SocketAddr,
    site: Site,
}

impl Installation {
    /// Starts a proxy with an `http` ingress, and an agent that allows the targets in `allow`.
    ///
    /// # Errors
    /// As [`Site::start`].
    pub fn http(allow: &[String]) -> Result<Self> {
        Site::new()?.start(&["kind = \"http\"".into()], allow)
    }

    /// Starts a proxy with a `tcp` ingress to `target`, and an agent that allows only this target.
    ///
    /// # Errors
    /// As [`Site::start`].
    pub fn tcp(target: SocketAddr) -> Result<Self> {
        Site::new()?.start(&[tcp_ingress(target)], &[target.to_string()])
    }

    /// Returns the address of an ingress. `index` starts at 0.
    ///
    /// # Errors
    /// If there is no such ingress.
    pub fn ingress(&self, index: usize) -> Result<SocketAddr> {
        match self.listeners.get(index) {
            Some(listener) => Ok(*listener),
            None => bail!("no ingress {index}"),
        }
    }

    /// Returns the QUIC address of the proxy.
    #[must_use]
    pub fn quic(&self) -> SocketAddr {
        self.quic
    }

    /// Returns the URL of `path` at an HTTP target without TLS, through the first ingress.
    ///
    /// # Errors
    /// If there is no ingress.
    pub fn url(&self, target: SocketAddr, path: &str) -> Result<String> {
        Ok(format!(
            "http://{}/client/a1/http/{target}{path}",
            self.ingress(0)?
        ))
    }

    /// Returns the directory of the config files. The certificates are in its directory `certs`.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.site.dir()
    }

    /// Returns the metrics of the proxy and of the agent.
    ///
    /// # Errors
    /// If they cannot be fetched.
    pub async fn metrics(&self) -> Result<[Metrics; 2]> {
        Ok([
            binary::metrics(self.proxy_metrics).await?,
            binary::metrics(self.agent_metrics).await?,
        ])
    }

    /// Waits until neither node has an open stream.
    ///
    /// # Errors
    /// If a stream is still open after [`probe::PATIENCE`].
    pub async fn no_streams(&self) -> Result {
        probe::eventually("no stream is left", || async {
            let [proxy, agent] = self.metrics().await?;
            let open = [
                proxy.get("mesh_streams_open")?,
                agent.get("mesh_streams_open")?,
            ];
            ensure!(
                open == [0.0, 0.0],
                "streams open at proxy and agent: {open:?}"
            );
            Ok(())
        })
        .await
    }

    /// Checks that the peak of resident memory of each node is at most [`RESIDENT_BYTES_MAX`].
    ///
    /// # Errors
    /// If a node has used more.
    pub fn little_memory(&self) -> Result {
        for (name, process) in [("proxy", &self.proxy), ("agent", &self.agent)] {
            let peak = programs::peak_resident_bytes(process.id())?;
            ensure!(
                peak <= RESIDENT_BYTES_MAX,
                "the {name} has used {} MiB of resident memory, more than {} MiB",
                peak >> 20,
                RESIDENT_BYTES_MAX >> 20
            );
            println!("peak resident memory of the {name}: {} MiB", peak >> 20);
        }
        Ok(())
    }

    /// Stops both nodes with SIGTERM, and checks that they exit successfully and have logged no error.
    ///
    /// # Errors
    /// If a node fails, has logged an error or has panicked. The error contains its log.
    pub fn stop(mut self) -> Result {
        for (name, process) in [("agent", &mut self.agent), ("proxy", &mut self.proxy)] {
            process.signal("TERM")?;
            let status = process.wait()?;
            let log = process.log();
            ensure!(status.success(), "the {name} exited with {status}:\n{log}");
            ensure!(
                !log.contains("ERROR") && !log.contains("panicked"),
                "the {name} logged an error:\n{log}"
            );
        }
        Ok(())
    }
}

/// Returns the config of a `tcp` ingress to `target` of `a1`, without the line `listen`.
#[must_use]
pub fn tcp_ingress(target: SocketAddr) -> String {
    format!("kind = \"tcp\"\nagent = \"a1\"\ntarget = \"{target}\"")
}
