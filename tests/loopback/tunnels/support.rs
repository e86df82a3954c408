//! A `TunnelRunner` for the tests, and proxies that run the real binary.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Output;
use std::sync::Arc;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::binary::{self, Process, free_port};
use mesh_harness::pki::Pki;
use mesh_harness::processes::{Fleet, NodeBuilder};
use mesh_proto::name::Cluster;
use mesh_proto::tunnel::{Draft, Tunnel};
use node::proxy::tunnels::{TunnelRunner, TunnelState};
use parking_lot::{Mutex, MutexGuard};

/// Records the tunnels that the proxy applies, and reports the states that the test sets.
#[derive(Debug, Default)]
pub(crate) struct Runner {
    applied: Mutex<Vec<Vec<Tunnel>>>,
    states: Mutex<BTreeMap<Cluster, TunnelState>>,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock()
}

impl TunnelRunner for Runner {
    fn apply(&self, wanted: Vec<Tunnel>) {
        lock(&self.applied).push(wanted);
    }

    fn states(&self) -> Vec<(Cluster, TunnelState)> {
        let states = lock(&self.states);
        states
            .iter()
            .map(|(cluster, state)| (cluster.clone(), state.clone()))
            .collect()
    }
}

impl Runner {
    /// The number of calls of `apply`.
    pub(crate) fn times(&self) -> usize {
        lock(&self.applied).len()
    }

    /// The tunnels of the last call of `apply`, each as in [`form`]. `None` before the first call.
    pub(crate) fn wanted(&self) -> Option<Vec<String>> {
        let applied = lock(&self.applied);
        let wanted = applied.last()?;
        Some(wanted.iter().map(form).collect())
    }

    /// Sets the state that the runner reports for a tunnel.
    pub(crate) fn set_state(&self, cluster: &str, state: TunnelState) -> Result {
        lock(&self.states).insert(cluster.parse()?, state);
        Ok(())
    }
}

/// Formats the cluster, the addresses and the number of connections of a tunnel.
pub(crate) fn form(tunnel: &Tunnel) -> String {
    let addresses: Vec<String> = tunnel.addresses().iter().map(ToString::to_string).collect();
    format!(
        "{} {} {}",
        tunnel.cluster(),
        addresses.join(","),
        tunnel.connections()
    )
}

/// A tunnel that does not expire.
pub(crate) fn tunnel(cluster: &str, addresses: &[&str]) -> Result<Tunnel> {
    let draft = Draft {
        cluster: cluster.to_owned(),
        addresses: addresses
            .iter()
            .map(|&address| address.to_owned())
            .collect(),
        ..Draft::default()
    };
    Ok(draft.check()?)
}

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

/// Returns the same runner twice: for the test, and for the proxy's hooks.
pub(crate) fn runner() -> (Arc<Runner>, Arc<dyn TunnelRunner>) {
    let runner = Arc::new(Runner::default());
    (runner.clone(), runner)
}
