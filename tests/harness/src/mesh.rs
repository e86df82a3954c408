//! Several proxies and agents of the `mesh` binary, with their config files in one directory.

#![expect(clippy::disallowed_methods, reason = "real programs run in real time")]

use std::net::SocketAddr;
use std::path::Path;
use std::time::Instant;

use anyhow::{bail, ensure};
use tempfile::TempDir;

use crate::Result;
use crate::binary::{self, Process, free_port};
use crate::probe::{PATIENCE, pause_after};

/// A proxy, running or not.
pub struct Proxy {
    /// The proxy's name.
    pub name: String,
    /// The QUIC address for agents and peers.
    pub quic: SocketAddr,
    /// The address of the `http` ingress.
    pub http: SocketAddr,
    /// The address of the admin listener.
    pub admin: SocketAddr,
    /// The process, if the proxy is running.
    pub process: Option<Process>,
}

/// A running agent.
pub struct Agent {
    /// The address of the admin listener.
    pub admin: SocketAddr,
    /// The process.
    pub process: Process,
}

impl Proxy {
    /// Returns the URL of the admin listener, for `--admin`.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}", self.admin)
    }
}

/// The certificates and config files of several nodes.
pub struct Site {
    dir: TempDir,
    /// All proxies, running or not.
    pub proxies: Vec<Proxy>,
    /// The agents that were started.
    pub agents: Vec<Agent>,
}

impl Site {
    /// Issues certificates for this number of proxies and agents. Starts none of them.
    ///
    /// # Errors
    /// If `mesh certs` fails.
    pub fn new(proxies: usize, agents: usize) -> Result<Self> {
        let dir = tempfile::Builder::new().prefix("mesh-mesh-").tempdir()?;
        let certs = |args: &[&str]| {
            let args = [&["certs"], args, &["--dir", "."]].concat();
            binary::must(dir.path(), &args).map(drop)
        };
        certs(&["init", "--cluster", "test.example.com"])?;
        let mut all = Vec::new();
        for number in 1..=proxies {
            let name = format!("proxy-{number}");
            certs(&["issue", "proxy", &name])?;
            all.push(Proxy {
                name,
                quic: free_port()?,
                http: free_port()?,
                admin: free_port()?,
                process: None,
            });
        }
        for number in 1..=agents {
            certs(&["issue", "agent", &format!("a{number}")])?;
        }
        Ok(Self {
            dir,
            proxies: all,
            agents: Vec::new(),
        })
    }

    /// Returns the directory of the certificates and config files.
    #[must_use]
    pub fn path(&self) -> &Path {
        self.dir.path()
    }

    /// Starts a proxy with this generation. `more` is appended to the `[proxy]` section, and may begin other sections.
    ///
    /// # Errors
    /// If it does not start. The error contains its log.
    pub fn start_proxy(&mut self, index: usize, generation: u64, more: &str) -> Result {
        let peers: Vec<String> = self
            .proxies
            .iter()
            .map(|proxy| proxy.quic.to_string())
            .collect();
        let proxy = &self.proxies[index];
        let (name, quic, http, admin) = (&proxy.name, proxy.quic, proxy.http, proxy.admin);
        let config = format!(
            "role = \"proxy\"\n[tls]\nca = \"ca.pem\"\ncert = \"{name}.pem\"\nkey = \"{name}.key\"\n\
             [quic]\nlisten = \"{quic}\"\nkeepalive = \"1s\"\nidle_timeout = \"5s\"\n\
             [admin]\nlisten = \"{admin}\"\n\
             [[ingress]]\nkind = \"http\"\nlisten = \"{http}\"\n\
             [proxy]\npeers = {peers:?}\ngeneration = {generation}\nstate_dir = \"state-{name}\"\n{more}"
        );
        let file = format!("{name}.toml");
        std::fs::write(self.path().join(&file), config)?;
        let mut process = Process::start(self.path(), &["--config", &file])?;
        process.wait_for_log("proxy started")?;
        self.proxies[index].process = Some(process);
        Ok(())
    }

    /// Starts the agent `a<number>` with the addresses of these proxies, and waits until it is connected to one of
    /// them.
    ///
    /// # Errors
    /// If it does not connect. The error contains its log.
    pub fn start_agent(&mut self, number: usize, at: &[usize], count: u32) -> Result {
        let proxies: Vec<String> = at
            .iter()
            .map(|index| self.proxies[*index].quic.to_string())
            .collect();
        let admin = free_port()?;
        let config = format!(
            "role = \"agent\"\n[tls]\nca = \"ca.pem\"\ncert = \"a{number}.pem\"\nkey = \"a{number}.key\"\n\
             [quic]\nkeepalive = \"1s\"\nidle_timeout = \"5s\"\n\
             [admin]\nlisten = \"{admin}\"\n\
             [agent]\nproxies = {proxies:?}\nallow = [\"127.0.0.1:*\"]\nconnection_count = {count}\n"
        );
        let file = format!("a{number}.toml");
        std::fs::write(self.path().join(&file), config)?;
        let mut process = Process::start(self.path(), &["--config", &file])?;
        process.wait_for_log("connected to a proxy")?;
        self.agents.push(Agent { admin, process });
        Ok(())
    }

    /// Runs `node ARGS`, which must exit with `code`. Returns its standard output and standard error.
    ///
    /// # Errors
    /// If it exits with another code.
    pub fn node(&self, args: &[&str], code: i32) -> Result<(String, String)> {
        let output = binary::run(self.path(), args)?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(
            output.status.code() == Some(code),
            "node {args:?}: {}: {stdout}{stderr}",
            output.status
        );
        Ok((stdout, stderr))
    }

    /// Waits until a proxy serves and reports no problem.
    ///
    /// # Errors
    /// After [`PATIENCE`]. The error contains the status.
    pub fn until_ok(&self, index: usize) -> Result {
        self.until_status(index, |status| {
            status.starts_with("ok") && status.contains(" is serving")
        })
    }

    /// Waits until `is_so` returns `true` for the output of `mesh status`.
    ///
    /// # Errors
    /// After [`PATIENCE`]. The error contains the status.
    pub fn until_status(&self, index: usize, is_so: impl Fn(&str) -> bool) -> Result {
        let started = Instant::now();
        loop {
            let checked = Instant::now();
            let (status, _) = self.node(&["status", "--admin", &self.proxies[index].url()], 0)?;
            if is_so(&status) {
                return Ok(());
            }
            if started.elapsed() > PATIENCE {
                bail!("the status is still: {status}");
            }
            std::thread::sleep(pause_after(checked.elapsed()));
        }
    }
}
