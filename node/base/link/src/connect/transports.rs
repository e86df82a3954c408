//! What one client knows about UDP and WebSocket: drives [`TransportSelector`] with the results of its connections.
//!
//! An agent, a user's client, each tunnel and the peers of a proxy have one each, because their paths differ.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use mesh_config::{HttpProxy, NodeSpec, TransportMode, TransportSettings};
use mesh_io::changes::Changes;
use mesh_io::live::Live;
use mesh_io::net::{Network, resolve_address};
use mesh_proto::name::NodeName;
use mesh_proto::pool::JitterSource;
use mesh_proto::time::Time;
use mesh_proto::transport_selection::{AttemptPlan, PacketTransport, TransportSelector, UdpState};
use mesh_proto::tunnel::ProxyAddress;
use mesh_quic::random::Random;
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt as _;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use super::last_addresses::LastAddresses;
use super::{AddressUse, ConnectError, OutgoingConnection, Remote, trial};
use crate::log_target;
use crate::observe::metrics::{GaugeGuard, NodeMetrics};
use crate::quic::{CloseReason, Connection, ConnectionError};

/// How long a name is resolved here if an HTTP proxy can resolve it too. Such networks often drop DNS queries.
const RESOLVE_BESIDE_HTTP_PROXY: Duration = Duration::from_secs(2);

/// Provides the transport settings, which a reload can change.
pub trait TransportSource: Debug + Send + Sync {
    fn current(&self) -> TransportSettings;
}

impl TransportSource for TransportSettings {
    fn current(&self) -> TransportSettings {
        self.clone()
    }
}

impl<C: Debug + Send + Sync> TransportSource for Live<NodeSpec<C>> {
    fn current(&self) -> TransportSettings {
        self.now().transport.clone()
    }
}

#[derive(Debug)]
pub struct Transports {
    settings: Arc<dyn TransportSource>,
    pub(super) network: Arc<dyn Network>,
    pub(super) random: Random,
    pub(super) metrics: NodeMetrics,
    selector: Mutex<TransportSelector>,
    /// Notified when a return may have become due.
    evidence: Changes,
    /// The short wait for the resolver has expired, and the HTTP proxy has led to no connection since.
    needs_resolver: AtomicBool,
    last_addresses: LastAddresses,
    /// Has a token for each resumable stream without a path.
    pub waiting_streams: TaskTracker,
    start: Instant,
}

impl Transports {
    pub fn new(
        settings: Arc<dyn TransportSource>,
        network: Arc<dyn Network>,
        random: Random,
        metrics: NodeMetrics,
    ) -> Arc<Self> {
        Arc::new(Self {
            settings,
            network,
            random,
            metrics,
            selector: Mutex::default(),
            evidence: Changes::default(),
            needs_resolver: AtomicBool::new(false),
            last_addresses: LastAddresses::default(),
            waiting_streams: TaskTracker::new(),
            start: Instant::now(),
        })
    }

    /// Resolves `host:port` or a URL within `timeout`.
    pub async fn resolve(
        &self,
        text: &str,
        usage: AddressUse,
        timeout: Duration,
    ) -> Result<Vec<Remote>, ConnectError> {
        let failed = |error| ConnectError::Resolve {
            address: text.to_owned(),
            error,
        };
        let mut remote = Remote {
            address: None,
            authority: text.to_owned(),
            url: None,
            usage,
        };
        if text.contains('/') {
            let parsed: ProxyAddress = text
                .parse()
                .map_err(|error| failed(io::Error::other(error)))?;
            if !remote.is_configured() {
                return Err(failed(io::Error::other("not host:port")));
            }
            (remote.authority, remote.url) = (parsed.authority(), parsed.url().cloned());
        }
        let is_proxied =
            self.allows(&remote, PacketTransport::WebSocket) && self.http_proxy(&remote).is_some();
        let timeout = if is_proxied && !self.needs_resolver.load(Ordering::Relaxed) {
            RESOLVE_BESIDE_HTTP_PROXY.min(timeout / 2)
        } else {
            timeout
        };
        let (name, empty) = (&remote.authority, LastAddresses::default());
        let last = if usage == AddressUse::Tested {
            &empty
        } else {
            &self.last_addresses
        };
        let resolved = last
            .resolve(name, timeout, resolve_address(&*self.network, name))
            .await;
        let is_late = matches!(&resolved, Err(error) if error.kind() == io::ErrorKind::TimedOut);
        self.needs_resolver.fetch_or(is_late, Ordering::Relaxed);
        match resolved {
            Ok(addresses) => {
                let at = |address| Remote {
                    address: Some(address),
                    ..remote.clone()
                };
                Ok(addresses.into_iter().map(at).collect())
            }
            Err(_) if is_proxied => Ok(vec![remote]),
            Err(error) => Err(failed(error)),
        }
    }

    /// Returns whether the address is from an earlier lookup, because the latest one has failed.
    pub fn is_stale(&self, remote: &Remote) -> bool {
        self.last_addresses.is_stale(&remote.authority)
    }

    /// Returns the HTTP proxy through which a WebSocket to `remote` is opened.
    pub fn http_proxy(&self, remote: &Remote) -> Option<HttpProxy> {
        let proxy = self.settings.current().http_proxy;
        proxy.filter(|proxy| proxy.applies_to(&remote.authority))
    }

    /// Returns whether the config and the address allow `transport`.
    pub(super) fn allows(&self, remote: &Remote, transport: PacketTransport) -> bool {
        match transport {
            PacketTransport::Udp => {
                self.mode() != TransportMode::WebSocket && remote.udp().is_some()
            }
            PacketTransport::WebSocket => {
                self.mode() != TransportMode::Udp
                    && !matches!(remote.usage, AddressUse::OnlyUdp | AddressUse::ReturnToUdp)
            }
        }
    }

    pub fn is_udp_blocked(&self) -> bool {
        self.udp_state() == UdpState::Blocked
    }

    /// Returns whether an attempt to reach `proxy` begins with UDP.
    pub fn prefers_udp(&self, proxy: &NodeName) -> bool {
        self.plan(Some(proxy), Duration::ZERO).first == PacketTransport::Udp
    }

    pub(super) fn is_udp_cut(&self) -> bool {
        self.selector().is_udp_cut()
    }

    pub(super) fn trial_bytes(&self) -> Option<u64> {
        self.selector().trial_bytes()
    }

    pub(super) fn udp_state(&self) -> UdpState {
        self.selector().state(self.now())
    }

    pub(super) fn plan(&self, proxy: Option<&NodeName>, timeout: Duration) -> AttemptPlan {
        self.selector().plan(self.now(), proxy, timeout)
    }

    /// Records that the proxy sent no answer after the handshake of `connection`.
    pub fn stalled(&self, connection: &Connection) {
        if connection.transport() == PacketTransport::Udp {
            self.selector().udp_stalled(self.now());
        }
    }

    /// Records that `connection` has fallen silent: see [`TransportSelector::udp_silent`].
    pub fn silent(&self, connection: &Connection, spread: Duration) {
        if connection.transport() == PacketTransport::Udp {
            self.selector().udp_silent(self.now(), spread);
        }
    }

    /// As [`Self::silent`], for a connection that has had a socket of its own `since` then.
    pub fn flow_silent(&self, connection: &Connection, since: Instant, spread: Duration) {
        if connection.transport() == PacketTransport::Udp {
            let (opened_at, bytes) = (
                Time::since_start(since - self.start),
                trial::carried_bytes(connection),
            );
            self.selector()
                .udp_flow_silent(self.now(), spread, opened_at, bytes);
        }
    }

    /// Records the end of such a silence. A proxy's close is no evidence, because only the other direction may be cut.
    pub fn flow_answered(&self, connection: &Connection) {
        if connection.transport() == PacketTransport::Udp
            && matches!(
                connection.close_reason(),
                None | Some(ConnectionError::Reset)
            )
        {
            self.selector().udp_flow_answered();
        }
    }

    /// Returns whether streams would end if a connection took long.
    pub fn is_urgent(&self) -> bool {
        !self.waiting_streams.is_empty()
    }

    pub(super) fn tcp_replaced(&self, proxy: &NodeName) {
        self.metrics.websocket_reconnects.inc();
        self.selector().tcp_replaced(self.now(), proxy);
        self.evidence.notify();
    }

    /// Records that `proxy` has accepted a connection. Keep the guard while the connection is open.
    pub fn accepted(
        self: &Arc<Self>,
        proxy: &NodeName,
        outgoing: &OutgoingConnection,
    ) -> TransportGuard {
        let connection = outgoing.connection.clone();
        let now = self.now();
        self.last_addresses.connected();
        let mut selector = self.selector();
        let has_changed = match connection.transport() {
            PacketTransport::Udp => selector.udp_opened(now, proxy),
            PacketTransport::WebSocket => selector.websocket_in_use(now, proxy, &mut &**self),
        };
        if connection.transport() == PacketTransport::WebSocket {
            self.needs_resolver.store(false, Ordering::Relaxed);
        }
        let is_cut = selector.is_udp_cut();
        let is_newly_blocked = (outgoing.has_udp_failed || selector.is_udp_stalled() || is_cut)
            && selector.udp_blocked();
        let wait = selector.return_due(proxy) - now;
        drop(selector);
        self.evidence.notify();
        let remote = connection.remote_address();
        if is_newly_blocked && is_cut {
            tracing::warn!(
                target: log_target::CONNECT, %proxy, %remote,
                "UDP flows stop after they begin, connected over WebSocket: allow QUIC on UDP port {} in the firewall", remote.port()
            );
        } else if is_newly_blocked {
            tracing::warn!(
                target: log_target::CONNECT,
                %proxy, %remote, next_udp_attempt = format!("{}m", (wait.as_secs() + 30) / 60),
                "no answer over UDP, connected over WebSocket: allow outgoing UDP port {} and its replies", remote.port()
            );
        }
        TransportGuard {
            _counted: self.metrics.count_connection(&connection),
            transports: self.clone(),
            connection,
            has_changed,
        }
    }

    /// Calls `attempt` according to the schedule of `proxy`, which is reached over WebSocket, until it has connected
    /// over UDP.
    pub async fn return_to_udp<T, F: Future<Output = Option<T>>>(
        &self,
        proxy: &NodeName,
        attempt: impl Fn() -> F,
    ) -> T {
        let mut evidence = self.evidence.watch();
        self.selector()
            .websocket_in_use(self.now(), proxy, &mut &*self);
        loop {
            let due = self.start + self.selector().return_due(proxy).elapsed();
            if tokio::time::timeout_at(due, evidence.changed())
                .await
                .is_ok()
            {
                continue;
            }
            self.selector()
                .return_started(self.now(), proxy, &mut &*self);
            if self.mode() != TransportMode::WebSocket
                // Boxed, so that a waiting connection does not hold the memory of an attempt.
                && let Some(connected) = Box::pin(attempt()).await
            {
                return connected;
            }
        }
    }

    fn mode(&self) -> TransportMode {
        self.settings.current().mode
    }

    fn now(&self) -> Time {
        Time::since_start(self.start.elapsed())
    }

    fn selector(&self) -> MutexGuard<'_, TransportSelector> {
        self.selector.lock()
    }
}

impl JitterSource for &Transports {
    fn up_to(&mut self, bound: Duration) -> Duration {
        self.random.generator().random_range(Duration::ZERO..=bound)
    }
}

/// Logs that `connection` replaces one over WebSocket.
pub(crate) fn log_return(proxy: &NodeName, connection: &Connection) {
    tracing::info!(
        target: log_target::CONNECT, %proxy, remote = %connection.remote_address(),
        "UDP works again: new streams use UDP, open streams continue over WebSocket"
    );
}

/// Counts an accepted connection, and records its end when dropped.
#[derive(Debug)]
pub struct TransportGuard {
    transports: Arc<Transports>,
    connection: Connection,
    /// The previous connection to this proxy used the other transport.
    pub has_changed: bool,
    _counted: GaugeGuard,
}

impl Drop for TransportGuard {
    fn drop(&mut self) {
        if self.connection.transport() == PacketTransport::Udp {
            let reason = self.connection.close_reason().as_ref().map(CloseReason::of);
            let now = self.transports.now();
            self.transports
                .selector()
                .udp_closed(now, reason == Some(CloseReason::TimedOut));
        }
    }
}
