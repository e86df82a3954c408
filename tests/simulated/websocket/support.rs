//! An agent without UDP, and checks of transports and streams.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use mesh_harness::Result;
use mesh_harness::services::pattern;
use mesh_harness::sim::{AgentPlan, NodeId, Service, World};
use node::Stream;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

pub(super) use crate::agents::support::{MS, SECOND, connects, gauge};

pub(super) const MINUTE: Duration = Duration::from_secs(60);

/// The default of `quic.idle_timeout`.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(15);

/// The maximum time to connect where UDP is dropped.
pub(super) const CONNECT_BOUND: Duration = Duration::from_secs(5);

/// The address of the echo service on the host of an agent.
pub(crate) const ECHO: &str = "127.0.0.1:7";

/// The numbers of a node's open connections by transport.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Connections {
    pub(super) udp: usize,
    pub(super) websocket: usize,
}

pub(super) const UDP: Connections = Connections {
    udp: 1,
    websocket: 0,
};
pub(super) const WEBSOCKET: Connections = Connections {
    udp: 0,
    websocket: 1,
};
pub(super) const BOTH: Connections = Connections {
    udp: 1,
    websocket: 1,
};

pub(super) fn connections(world: &World, node: NodeId) -> Connections {
    let count = |transport: &str| {
        let series = format!("mesh_transport_connections{{transport=\"{transport}\"}}");
        gauge(world, node, &series).unwrap()
    };
    Connections {
        udp: count("udp"),
        websocket: count("websocket"),
    }
}

/// Waits until a node has exactly these connections.
pub(super) async fn has_within(
    world: &World,
    bound: Duration,
    node: NodeId,
    expected: Connections,
) -> Result {
    let what = format!("{} has {expected:?}", world.name(node));
    let waited = world.within(bound, &what, |w| connections(w, node) == expected);
    waited
        .await
        .with_context(|| format!("it has {:?}", connections(world, node)))?;
    Ok(())
}

/// Returns how often the connections of an agent have changed to this transport.
pub(super) fn changes(world: &World, agent: NodeId, to: &str) -> Result<usize> {
    let series = format!("mesh_agent_transport_changes_total{{to=\"{to}\"}}");
    gauge(world, agent, &series)
}

/// Returns the number of TCP connections to a proxy with this result.
pub(super) fn requests(world: &World, proxy: NodeId, result: &str) -> Result<usize> {
    let series = format!("mesh_websocket_requests_total{{result=\"{result}\"}}");
    gauge(world, proxy, &series)
}

/// Starts an agent with a service at [`ECHO`].
pub(crate) async fn start_agent(
    world: &mut World,
    mut change: impl FnMut(&mut AgentPlan),
) -> Result<NodeId> {
    let agent = world
        .start_agents_with(1, &mut |_, plan| {
            change(plan);
            plan.allow(&[ECHO.into()])
        })
        .await?[0];
    world.serve_loopback(agent, 7, Service::Echo)?;
    Ok(agent)
}

/// Starts a proxy and an agent with their defaults, drops UDP between them, and waits until the agent is connected.
pub(super) async fn pair_without_udp(world: &mut World) -> Result<(NodeId, NodeId)> {
    let proxy = world.start_proxies(1).await?[0];
    let agent = start_agent(world, |_| ()).await?;
    world.net().drop_udp(agent, proxy);
    connected_within(world, CONNECT_BOUND, agent).await?;
    assert_eq!(connections(world, agent), WEBSOCKET);
    Ok((proxy, agent))
}

/// Waits until an agent is connected to one proxy.
pub(super) async fn connected_within(world: &World, bound: Duration, agent: NodeId) -> Result {
    let waited = world.within(bound, "the agent is connected", |w| {
        w.connections(agent) == 1
    });
    waited.await.map(drop)
}

/// Opens a stream to the echo service of an agent.
pub(super) async fn dial_echo(
    world: &World,
    proxy: NodeId,
    agent: NodeId,
) -> Result<EchoStream<Stream>> {
    EchoStream::new(world.dial(proxy, agent, ECHO).await?).await
}

/// An open stream to an echo service.
pub(crate) struct EchoStream<S> {
    stream: S,
    sent_bytes: u64,
}

impl<S: AsyncRead + AsyncWrite + Unpin> EchoStream<S> {
    /// Checks that the stream reaches the service.
    pub(crate) async fn new(stream: S) -> Result<Self> {
        let mut echo = Self {
            stream,
            sent_bytes: 0,
        };
        echo.exchange().await?;
        Ok(echo)
    }

    /// Sends more bytes than one WebSocket message carries, and checks that exactly these return.
    pub(crate) async fn exchange(&mut self) -> Result {
        let sent = pattern(self.sent_bytes, 40_000);
        let mut received = vec![0; sent.len()];
        let (mut read, mut write) = tokio::io::split(&mut self.stream);
        let both =
            async { tokio::try_join!(write.write_all(&sent), read.read_exact(&mut received)) };
        tokio::time::timeout(MINUTE, both)
            .await
            .context("the stream stalls")??;
        ensure!(
            received == sent,
            "wrong data after {} bytes",
            self.sent_bytes
        );
        self.sent_bytes += sent.len() as u64;
        Ok(())
    }

    /// Checks that the stream still works, and that it ends in order.
    pub(crate) async fn finish(mut self) -> Result {
        self.exchange().await?;
        self.stream.shutdown().await?;
        let read = tokio::time::timeout(MINUTE, self.stream.read(&mut [0])).await??;
        ensure!(read == 0, "the service returned more bytes than were sent");
        Ok(())
    }
}
