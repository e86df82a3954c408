//! Test connections to proxies.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_config::{CommonConfig, QuicConfig, TransportMode, TransportSettings};
use mesh_io::clock::WallClock;
use mesh_io::net::SystemNetwork;
use mesh_link::connect::{
    ClientRole, ConnectError, Connector, FrameStream, HandshakeError, OutgoingConnection, Remote,
    Transports,
};
use mesh_link::observe::metrics::{MetricsError, NodeMetrics};
use mesh_link::quic::endpoint::EndpointParts;
use mesh_link::quic::{CloseReason, Connection, ConnectionError, frames, identity};
use mesh_proto::close::CloseCode;
use mesh_proto::name::NodeName;
use mesh_proto::remedy::Remedy;
use mesh_proto::transport_selection::PacketTransport;
use mesh_proto::wire::{Answer, Open, OpenControl, Opened};
use mesh_quic::keys::EndpointKeys;
use mesh_quic::random::Random;
use prometheus::Registry;
use tokio::net::UdpSocket;
use tokio::time::Instant;

use super::{Finding, NETWORK};

/// Upper limit for the configured handshake timeout, because a user waits for the result.
const HANDSHAKE_MAX: Duration = Duration::from_secs(5);

/// How long to wait for the proxy's answer. Without one, the check omits the clock and the processes.
const ANSWER_MAX: Duration = Duration::from_secs(2);

/// Keepalive interval. MTU discovery detects a lost probe only when later packets are acknowledged.
const KEEPALIVE: Duration = Duration::from_millis(50);

/// Connects to proxies with the config of the node.
#[derive(Debug)]
pub(super) struct Prober {
    pub(super) common: CommonConfig,
    pub(super) role: ClientRole<'static>,
    pub(super) mode: TransportMode,
    pub(super) transports: Arc<Transports>,
    quic: QuicConfig,
    random: Random,
    clock: WallClock,
    keys: EndpointKeys,
}

/// A connection that the proxy accepted.
pub(super) struct AcceptedConnection {
    outgoing: OutgoingConnection,
    /// The time until the proxy accepted it.
    pub(super) took: Duration,
    /// The name in its certificate.
    pub(super) proxy: NodeName,
    /// How far the proxy's clock is ahead of this host's, in milliseconds. `None` if the proxy did not send its time.
    pub(super) clock_ahead_ms: Option<i64>,
    /// The number of processes that are connected under this agent's name.
    pub(super) processes: u8,
}

/// A failed connection attempt over one transport.
pub(super) struct AttemptFailure {
    /// The finding if no other transport was tried.
    pub(super) finding: Finding,
    /// A short reason, if no proxy has answered.
    pub(super) unreachable: Option<String>,
}

impl From<Finding> for AttemptFailure {
    fn from(finding: Finding) -> Self {
        Self {
            finding,
            unreachable: None,
        }
    }
}

impl From<AttemptFailure> for Finding {
    fn from(failure: AttemptFailure) -> Self {
        failure.finding
    }
}

impl Prober {
    pub(super) fn new(
        common: &CommonConfig,
        transport: &TransportSettings,
        role: ClientRole<'static>,
    ) -> Result<Self, MetricsError> {
        let random = Random::system();
        Ok(Self {
            mode: transport.mode,
            transports: Transports::new(
                Arc::new(transport.clone()),
                Arc::new(SystemNetwork),
                random.clone(),
                NodeMetrics::new(&Registry::new())?,
            ),
            common: common.clone(),
            role,
            quic: QuicConfig {
                keepalive: KEEPALIVE,
                ..common.quic.clone()
            },
            clock: WallClock::system(),
            keys: EndpointKeys::random(&mut random.generator()),
            random,
        })
    }

    /// Connects from a new port. A failure that is likely to be temporary is a warning.
    pub(super) async fn attempt(
        &self,
        remote: &Remote,
        transport: PacketTransport,
    ) -> Result<AcceptedConnection, AttemptFailure> {
        let timeout = self.common.quic.handshake_timeout.min(HANDSHAKE_MAX);
        let connect = tokio::time::timeout(timeout, Box::pin(self.connect(remote, transport)));
        let no_answer = format!("no answer within {timeout:?}");
        let Some(address) = remote.udp().filter(|_| transport == PacketTransport::Udp) else {
            return connect
                .await
                .map_err(|_| websocket_failure(remote, no_answer))?;
        };
        tokio::select! {
            biased;
            outgoing = connect => outgoing.map_err(|_| AttemptFailure {
                finding: udp_timeout(address, timeout),
                unreachable: Some(no_answer),
            })?,
            error = icmp_error(address) => {
                let finding = network_failure(address, &error);
                Err(AttemptFailure { unreachable: Some(finding.found.clone()), finding })
            }
        }
    }

    async fn connect(
        &self,
        remote: &Remote,
        transport: PacketTransport,
    ) -> Result<AcceptedConnection, AttemptFailure> {
        let started = Instant::now();
        let local_failure = |error: ConnectError| {
            let remedy = "check the limits of this host and the restrictions of this process";
            failure(format!("cannot dial {remote}: {error}"), remedy)
        };
        let parts = EndpointParts {
            network: &NETWORK,
            random: &self.random,
            clock: &self.clock,
            credentials: &self.common.credentials,
            config: &self.quic,
            keys: &self.keys,
        };
        let mut connector = Connector::new(&self.transports, parts, self.role, remote.clone());
        let outgoing = if transport == PacketTransport::Udp {
            // The check measures the path, so it does not rely on the MTU of the local route.
            connector.config.mtu_max = self.quic.mtu_max;
            connector.over_udp().await
        } else {
            connector.over_websocket().await
        };
        let outgoing = outgoing.map_err(|error| match error {
            HandshakeError::Closed(error) => connection_failure(remote, &error).into(),
            HandshakeError::Connect(error) => AttemptFailure {
                unreachable: Some(error.to_string()),
                finding: local_failure(error),
            },
            HandshakeError::WebSocket(error) => websocket_failure(remote, error.to_string()),
        })?;
        let connection = &outgoing.connection;
        let proxy = identity::identity(connection)
            .map_err(|error| local_failure(ConnectError::protocol(error)))?
            .name;
        // The handshake completes here before the proxy has verified this node's certificate.
        let opened = match tokio::time::timeout(ANSWER_MAX, request_answer(connection)).await {
            Ok(Some(opened)) => opened,
            Ok(None) => {
                let end = tokio::time::timeout(ANSWER_MAX, connection.closed()).await;
                let finding = match end {
                    Ok(error) => connection_failure(remote, &error),
                    Err(_) => failure(
                        format!("{proxy} at {remote} violates the protocol"),
                        "check that it runs a similar version",
                    ),
                };
                return Err(finding.into());
            }
            Err(_) => Opened::default(),
        };
        let clock_ahead_ms = opened.clock().map(|theirs| {
            let one_way = u64::try_from(connection.rtt().as_millis() / 2).unwrap_or(0);
            let then = self.clock.unix_millis().saturating_sub(one_way);
            let signed = |time: u64| i64::try_from(time).unwrap_or(i64::MAX);
            signed(theirs).saturating_sub(signed(then))
        });
        Ok(AcceptedConnection {
            outgoing,
            took: started.elapsed(),
            proxy,
            clock_ahead_ms,
            processes: opened.processes(),
        })
    }
}

impl AcceptedConnection {
    pub(super) fn connection(&self) -> &Connection {
        &self.outgoing.connection
    }

    /// Closes the connection and waits until the close was sent.
    pub(super) async fn close(self) {
        self.connection()
            .close(CloseCode::Done.code().into(), b"it was checked");
        let _ = tokio::time::timeout(
            Duration::from_millis(200),
            self.outgoing.endpoint.wait_idle(),
        )
        .await;
    }
}

/// Checks whether the proxy accepts the connection. Returns `None` if it does not.
async fn request_answer(connection: &Connection) -> Option<Opened> {
    let open = frames::encode(&Open::Control(OpenControl::check_only())).ok()?;
    match FrameStream::request(connection, &open).await.ok()? {
        (_, Answer::Opened(opened)) => Some(opened),
        (_, Answer::Refused(_)) => None,
    }
}

/// Completes when the network reports that the address is unreachable. QUIC ignores such ICMP messages because anyone
/// can forge them.
async fn icmp_error(remote: SocketAddr) -> io::Error {
    let probe = async {
        let any: SocketAddr = if remote.is_ipv6() {
            (std::net::Ipv6Addr::UNSPECIFIED, 0).into()
        } else {
            (std::net::Ipv4Addr::UNSPECIFIED, 0).into()
        };
        let socket = UdpSocket::bind(any).await?;
        socket.connect(remote).await?;
        // Too short for a QUIC packet, so a proxy drops it.
        socket.send(&[0]).await?;
        let mut answer = [0; 1];
        socket.recv(&mut answer).await
    };
    match probe.await {
        Err(error) => error,
        Ok(_) => std::future::pending().await,
    }
}

fn udp_timeout(remote: SocketAddr, timeout: Duration) -> Finding {
    failure(
        format!("no answer from {remote} within {timeout:?}"),
        format!(
            "check that a proxy runs there and listens on that port (quic.listen), and that each firewall in between allows UDP port {} in both directions",
            remote.port()
        ),
    )
}

fn websocket_failure(remote: &Remote, why: String) -> AttemptFailure {
    let found = format!("{remote} does not answer (WebSocket: {why})");
    let remedy = format!(
        "start the proxy, or open TCP port {}; a load balancer in between must forward WebSocket upgrades",
        remote.port()
    );
    AttemptFailure {
        finding: failure(found, remedy),
        unreachable: Some(why),
    }
}

fn network_failure(remote: SocketAddr, error: &io::Error) -> Finding {
    // Windows reports a closed UDP port as a reset.
    if matches!(
        error.kind(),
        io::ErrorKind::ConnectionRefused | io::ErrorKind::ConnectionReset
    ) {
        return failure(
            format!(
                "nothing listens on UDP port {} of {}",
                remote.port(),
                remote.ip()
            ),
            "start the proxy there, or correct the address: it is the port of its quic.listen",
        );
    }
    failure(
        format!("this host has no route to {remote}: {error}"),
        format!(
            "check `{}` and the local firewall",
            (mesh_os::host::ADVICE.route_command)(remote.ip())
        ),
    )
}

/// Explains why a connection ended before the proxy accepted it.
fn connection_failure(remote: &Remote, error: &ConnectionError) -> Finding {
    let compare = Remedy::from("compare ").command("certs show").then(" of ca.pem and of the certificates on both hosts: they need the same cluster and authority (sha256), and must not be expired; compare the clocks too");
    let reason = CloseReason::of(error);
    let (found, remedy) = if matches!(reason, CloseReason::Aborted(Some(_))) {
        (
            format!("this node does not trust the proxy at {remote}: {error}"),
            compare,
        )
    } else if reason.is_untrusted() {
        (
            format!("this node is not trusted by the proxy at {remote}: {error}"),
            compare,
        )
    } else if reason.is_unavailable() {
        (
            format!("the proxy at {remote} accepts no connection from this node now: {error}"),
            Remedy::from(
                "it is draining, is overloaded, or has reached a limit of its [quic] section: see ",
            )
            .command("status")
            .then(" and its log"),
        )
    } else if reason == CloseReason::Reset {
        (
            format!("{remote} does not recognize a connection that it just accepted"),
            "a load balancer sends packets of one connection to several proxies: it must keep a client's address and port with one".into(),
        )
    } else {
        (
            format!("the connection to {remote} failed: {error}"),
            "read the log of the proxy, and check that the address belongs to a proxy".into(),
        )
    };
    if reason.is_unavailable() {
        Finding::warning("proxy", found, remedy)
    } else {
        failure(found, remedy)
    }
}

fn failure(found: String, remedy: impl Into<Remedy>) -> Finding {
    Finding::error("proxy", found, remedy)
}
