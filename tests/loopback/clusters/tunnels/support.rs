//! A proxy that runs the real binary, and the commands that manage its tunnels.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Output;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::binary::{self, Process};
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::processes::{Fleet, NodeBuilder};

/// A proxy, running or not, and the commands with which operators and users manage its tunnels.
pub(crate) struct TunnelAdmin {
    pub(crate) quic: SocketAddr,
    pub(crate) admin: SocketAddr,
    pub(crate) process: Option<Process>,
    fleet: Fleet,
}

impl TunnelAdmin {
    pub(crate) fn new(users: &[&str]) -> Result<Self> {
        let fleet = Fleet::of(Pki::new("a.example.com")?)?;
        fleet.issue(Kind::Proxy, "proxy-1")?;
        for user in users {
            fleet.issue(Kind::User, user)?;
        }
        Ok(Self {
            fleet,
            quic: free_port()?,
            admin: free_port()?,
            process: None,
        })
    }

    pub(crate) fn path(&self) -> &Path {
        self.fleet.dir()
    }

    /// Returns the proxy's config, with `more` after its `[proxy]` table.
    pub(crate) fn config(&self, more: &str) -> NodeBuilder<'_> {
        self.fleet
            .node(Kind::Proxy, "proxy-1")
            .listen("quic", self.quic)
            .listen("admin", self.admin)
            .table("proxy", "state_dir = \"state\"")
            .text(more)
    }

    /// Writes the config and starts the proxy.
    pub(crate) fn start(&mut self, more: &str) -> Result {
        self.process = Some(self.config(more).start()?);
        Ok(())
    }

    /// Stops the proxy gracefully.
    pub(crate) fn stop(&mut self) -> Result {
        if let Some(mut process) = self.process.take() {
            process.signal("TERM")?;
            let ended = process.wait()?;
            ensure!(ended.success(), "{ended}: {}", process.log());
        }
        Ok(())
    }

    /// The proxy's log so far.
    pub(crate) fn log(&self) -> String {
        self.process.as_ref().map(Process::log).unwrap_or_default()
    }

    /// Runs `node ARGS` with the proxy's admin listener in the environment; it must exit with `code`.
    pub(crate) fn node(&self, args: &[&str], code: i32) -> Result<(String, String)> {
        let admin = format!("http://{}", self.admin);
        self.node_with(&[("MESH_ADMIN", &admin)], args, code)
    }

    /// Runs `node ARGS` as a user who connects over QUIC.
    pub(crate) fn node_as(&self, user: &str, args: &[&str], code: i32) -> Result<(String, String)> {
        let (proxy, identity) = (self.quic.to_string(), format!("{user}.pem"));
        let more = ["--proxy", &proxy, "--identity", &identity];
        self.node_with(&[], &[args, &more].concat(), code)
    }

    /// Runs `node ARGS` with these environment variables.
    pub(crate) fn node_with(
        &self,
        env: &[(&str, &str)],
        args: &[&str],
        code: i32,
    ) -> Result<(String, String)> {
        let output = self.output(env, args)?;
        let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
        let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
        ensure!(
            output.status.code() == Some(code),
            "node {args:?}: {}, not {code}: {stdout}{stderr}\n{}",
            output.status,
            self.log()
        );
        Ok((stdout, stderr))
    }

    pub(crate) fn output(&self, env: &[(&str, &str)], args: &[&str]) -> Result<Output> {
        let mut command = binary::program()?;
        command.args(args).current_dir(self.path());
        for unset in ["RUST_LOG", "MESH_ADMIN", "MESH_PROXY", "MESH_IDENTITY"] {
            command.env_remove(unset);
        }
        command.envs(env.iter().copied());
        Ok(command.output()?)
    }
}
