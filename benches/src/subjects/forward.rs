//! `mesh forward` in front of a proxy and an agent. It has three processes, so it is not a [`Subject`](super::Subject).

use std::net::SocketAddr;

use anyhow::Context as _;

use super::node::{Node, binary, certs};
use super::{Place, Running, START_PATIENCE, echo};
use crate::process::Process;

/// A running `mesh forward` beside its proxy, which forwards to the service.
#[derive(Debug)]
pub(crate) struct Forward {
    entry: SocketAddr,
    process: Process,
    nodes: Running,
}

impl Forward {
    /// Starts all processes, and waits until they forward data. `flags` are added to `mesh forward`.
    pub(crate) async fn start(place: &Place, flags: &[&str]) -> anyhow::Result<Self> {
        let proxy = SocketAddr::new(place.near, place.port()?);
        // With several shards, the rate would depend on whether both connections get the same one.
        let node = Node::new(&[]).shards(1).quic_port(proxy.port());
        let nodes = Running::start(&node, place).await?;
        let (binary, dir) = (binary()?, nodes.dir.path());
        certs(dir, &["issue", "user", "alice"])?;
        let entry = SocketAddr::new(place.entry, place.port()?);
        let mut command = place.near_command(&binary);
        command
            .args(["forward", "--json", "--identity", "alice.pem"])
            .args(["--proxy", &proxy.to_string()])
            .args(flags)
            .arg(format!("{entry}:a1/{}", place.target));
        let mut process = Process::start(command, dir, "forward")?;
        process.logged("\"ready\"", START_PATIENCE).await?;
        tokio::time::timeout(START_PATIENCE, echo(place, entry))
            .await
            .unwrap_or_else(|elapsed| Err(elapsed.into()))
            .with_context(|| format!("mesh forward does not forward data:\n{}", process.log()))?;
        Ok(Self {
            entry,
            process,
            nodes,
        })
    }

    pub(crate) fn entry(&self) -> SocketAddr {
        self.entry
    }

    /// The process ids of `mesh forward`, the proxy and the agent.
    pub(crate) fn pids(&self) -> [u32; 3] {
        let [proxy, agent] = self.nodes.pids();
        [self.process.id(), proxy, agent]
    }
}
