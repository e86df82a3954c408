//! An endpoint: a UDP socket and its connections.
//!
//! [`Endpoint`] is the application's handle, and mirrors `quinn::Endpoint`. Creating one spawns the [`Driver`], the
//! task that does all I/O of its connections. Both share an [`EndpointInner`].
//!
//! A connection begins with [`Endpoint::connect_with`], or with [`Endpoint::accept`] followed by [`Incoming::accept`].
//! It stays in the endpoint's table until quinn-proto has drained it, which is some time after its close.

use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::net::{SocketAddr, SocketAddrV6};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use mesh_proto::transport_selection::PacketTransport;
use quinn::ConnectionError;
use quinn::{
    AsyncUdpSocket, ClientConfig, ConnectError, EndpointConfig, Runtime, ServerConfig, VarInt,
};
use quinn_proto::ConnectionHandle;
use tokio::sync::{Notify, oneshot};

use super::MessageSource;
use super::connection::{Connecting, ConnectionInner};
use super::drive::Driver;
use super::queue::Queue;
use super::transmit::respond;
use crate::endpoint::mtu_max;
use crate::session::PacketNumbers;
use crate::transport::{Limits, transport};

/// A connection attempt is [overdue](Incoming::is_overdue) after this time. A client without an answer soon repeats its
/// packets, and then tries other addresses and WebSocket, all of which add to the load.
const QUEUE_TIME_MAX: Duration = Duration::from_secs(1);

/// With fewer attempts behind it, none is overdue: it has waited because the process was paused.
const SHORT_QUEUE: usize = 16;

/// State shared by the handles of an endpoint and its task.
pub(super) struct EndpointInner {
    /// Declared before `state`, so that it is dropped before [`State::releasing`].
    pub(super) socket: Arc<dyn AsyncUdpSocket>,
    /// Set if `socket` is a WebSocket. It replaces the receiving half of `socket`.
    pub(super) websocket: Option<Arc<dyn MessageSource>>,
    pub(super) runtime: Arc<dyn Runtime>,
    /// The connections that have work for the endpoint's task.
    pub(super) queue: Arc<Queue>,
    pub(super) transport: PacketTransport,
    state: Mutex<State>,
    /// Notified when a connection arrives, and when the endpoint closes.
    pub(super) incoming: Notify,
    /// Notified when the last connection is removed.
    idle: Notify,
}

/// The mutable state of an endpoint. Its lock must be taken before that of any connection.
pub(super) struct State {
    pub(super) proto: quinn_proto::Endpoint,
    /// Server configuration for connections over loopback. `proto` holds the one for all other connections.
    loopback: Option<Arc<ServerConfig>>,
    pub(super) connections: Connections,
    /// Connection attempts that [`Endpoint::accept`] has not returned yet, with the times of their arrival.
    pub(super) incoming: VecDeque<(Instant, quinn_proto::Incoming)>,
    /// Code and reason with which the endpoint was closed.
    pub(super) closed: Option<(VarInt, Bytes)>,
    /// Whether the endpoint's task has ended, so that no connection can work any more.
    has_driver_ended: bool,
    /// Set by [`Endpoint::release`], which completes when this is dropped.
    pub(super) releasing: Option<oneshot::Sender<()>>,
}

/// Connections by their handles, which are small numbers that are reused.
#[derive(Default)]
pub(super) struct Connections {
    by_handle: Vec<Option<Arc<ConnectionInner>>>,
    /// The number of occupied slots in `by_handle`.
    open: usize,
}

impl Connections {
    pub(super) fn get(&self, handle: ConnectionHandle) -> Option<&Arc<ConnectionInner>> {
        self.by_handle.get(handle.0)?.as_ref()
    }

    fn insert(&mut self, handle: ConnectionHandle, connection: Arc<ConnectionInner>) {
        if self.by_handle.len() <= handle.0 {
            self.by_handle.resize(handle.0 + 1, None);
        }
        self.by_handle[handle.0] = Some(connection);
        self.open += 1;
    }

    fn remove(&mut self, handle: ConnectionHandle) {
        if self
            .by_handle
            .get_mut(handle.0)
            .is_some_and(|slot| slot.take().is_some())
        {
            self.open -= 1;
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.open == 0
    }

    fn all(&self) -> Vec<Arc<ConnectionInner>> {
        self.by_handle.iter().flatten().cloned().collect()
    }
}

impl EndpointInner {
    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        // If a panic poisoned the lock, the endpoint's task was dropped and has ended all of its connections.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Removes a connection and frees its handle.
    pub(super) fn forget(&self, state: &mut State, handle: ConnectionHandle) {
        state.connections.remove(handle);
        if state.connections.is_empty() {
            self.idle.notify_waiters();
        }
    }

    /// Sends a packet on each connection, after the socket has reported a new path. The packet's acknowledgement
    /// reveals lost packets sooner than QUIC's probe timer, which has backed off during the outage.
    pub(super) fn ping_all(&self) {
        for connection in self.lock().connections.all() {
            connection.lock().proto.ping();
            connection.wake_driver();
        }
    }

    /// Ends all connections without notifying their peers, because the endpoint's task ends.
    pub(super) fn fail_all(&self, why: &ConnectionError) {
        let connections = {
            let mut state = self.lock();
            state.has_driver_ended = true;
            while let Some((_, incoming)) = state.incoming.pop_front() {
                state.proto.ignore(incoming);
            }
            let all = state.connections.all();
            state.connections = Connections::default();
            all
        };
        for connection in connections {
            connection.end(&mut connection.lock(), why.clone());
        }
        self.queue.close();
        self.incoming.notify_waiters();
        self.idle.notify_waiters();
    }

    /// Adds a new connection of quinn-proto to the endpoint, and returns its handle for the application. If the
    /// endpoint is already closed, the connection is closed at once.
    ///
    /// `numbers` reveals the numbers of the connection's received packets, so that reordered ones can be put back in
    /// order. It comes from the TLS session that quinn-proto has started for `proto`.
    fn adopt(
        &self,
        state: &mut State,
        handle: ConnectionHandle,
        proto: quinn_proto::Connection,
        numbers: Arc<PacketNumbers>,
    ) -> Connecting {
        let connection = ConnectionInner::new(
            handle,
            proto,
            numbers,
            self.queue.clone(),
            self.runtime.clone(),
            self.transport,
        );
        state.connections.insert(handle, connection.clone());
        if let Some((code, reason)) = &state.closed {
            connection.close(*code, reason.clone());
        }
        Connecting::new(connection)
    }
}

impl fmt::Debug for EndpointInner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Endpoint")
            .field("socket", &self.socket)
            .finish_non_exhaustive()
    }
}

/// Wakes the endpoint's task when the last handle is dropped, so that the task can end if no connection is left.
#[derive(Debug)]
pub(super) struct EndpointGuard(pub(super) Arc<EndpointInner>);

impl Drop for EndpointGuard {
    fn drop(&mut self) {
        self.0.queue.wake();
    }
}

/// A UDP socket with its connections. Clones are handles to the same endpoint. Its task ends when no handle and no
/// connection is left.
#[derive(Debug, Clone)]
pub struct Endpoint(pub(super) Arc<EndpointGuard>);

/// Server configurations for accepted connections.
#[derive(Debug, Clone)]
pub struct ServerConfigs {
    /// For connections from other hosts.
    pub elsewhere: ServerConfig,
    /// For connections over loopback, which supports larger packets than networks do.
    pub loopback: ServerConfig,
}

impl ServerConfigs {
    /// Returns the configurations for other hosts and for loopback, in this order.
    fn split(this: Option<Self>) -> (Option<Arc<ServerConfig>>, Option<Arc<ServerConfig>>) {
        this.map(|this| (Arc::new(this.elsewhere), Arc::new(this.loopback)))
            .unzip()
    }
}

impl Endpoint {
    /// Creates an endpoint on `socket`. With `server`, it also accepts connections.
    ///
    /// # Errors
    /// Returns an error if the socket has no local address.
    pub fn new(
        config: EndpointConfig,
        server: Option<ServerConfigs>,
        socket: Arc<dyn AsyncUdpSocket>,
        runtime: Arc<dyn Runtime>,
    ) -> io::Result<Self> {
        Self::over(config, server, socket, None, runtime)
    }

    /// Like [`Self::new`], for a socket that may be a `websocket`.
    pub(crate) fn over(
        config: EndpointConfig,
        server: Option<ServerConfigs>,
        socket: Arc<dyn AsyncUdpSocket>,
        websocket: Option<Arc<dyn MessageSource>>,
        runtime: Arc<dyn Runtime>,
    ) -> io::Result<Self> {
        // An unusable socket must fail here, and not later with each connection.
        socket.local_addr()?;

        // MTU discovery works only if packets that are too large are dropped, and not fragmented.
        let allows_mtu_discovery = !socket.may_fragment();
        let (elsewhere, loopback) = ServerConfigs::split(server);
        let proto =
            quinn_proto::Endpoint::new(Arc::new(config), elsewhere, allows_mtu_discovery, None);
        let transport = match websocket {
            Some(_) => PacketTransport::WebSocket,
            None => PacketTransport::Udp,
        };
        let shared = Arc::new(EndpointInner {
            socket,
            websocket,
            runtime,
            queue: Arc::default(),
            transport,
            state: Mutex::new(State {
                proto,
                loopback,
                connections: Connections::default(),
                incoming: VecDeque::new(),
                closed: None,
                has_driver_ended: false,
                releasing: None,
            }),
            incoming: Notify::new(),
            idle: Notify::new(),
        });

        let guard = Arc::new(EndpointGuard(shared.clone()));
        let handles: Weak<EndpointGuard> = Arc::downgrade(&guard);
        guard
            .0
            .runtime
            .spawn(Box::pin(Driver::new(shared, handles)));
        Ok(Self(guard))
    }

    pub(super) fn shared(&self) -> &EndpointInner {
        &self.0.0
    }

    /// Returns the next incoming connection, or `None` once the endpoint is closed.
    pub async fn accept(&self) -> Option<Incoming> {
        loop {
            let incoming = self.shared().incoming.notified();
            {
                let mut state = self.shared().lock();
                if state.has_driver_ended {
                    return None;
                }
                // Attempts that arrived before a close are still returned. If the caller accepts one, it is closed at
                // once.
                if let Some((arrived, proto)) = state.incoming.pop_front() {
                    let waited = self.shared().runtime.now() - arrived;
                    return Some(Incoming {
                        proto: Some(Box::new(proto)),
                        is_overdue: waited > QUEUE_TIME_MAX && state.incoming.len() >= SHORT_QUEUE,
                        endpoint: self.clone(),
                    });
                }
                if state.closed.is_some() {
                    return None;
                }
            }
            incoming.await;
        }
    }

    /// Starts a connection to `address`. The peer's certificate must be valid for `server_name`.
    ///
    /// # Errors
    /// Returns an error if the endpoint is closed, or cannot reach addresses of this kind.
    pub fn connect_with(
        &self,
        config: ClientConfig,
        address: SocketAddr,
        server_name: &str,
    ) -> Result<Connecting, ConnectError> {
        let shared = self.shared();
        let is_ipv6 = shared
            .socket
            .local_addr()
            .is_ok_and(|local| local.is_ipv6());
        let address = match (address, is_ipv6) {
            // An IPv6 socket uses mapped IPv4 addresses.
            (SocketAddr::V4(v4), true) => {
                SocketAddrV6::new(v4.ip().to_ipv6_mapped(), v4.port(), 0, 0).into()
            }
            (SocketAddr::V6(_), false) => return Err(ConnectError::InvalidRemoteAddress(address)),
            (address, _) => address,
        };

        let mut state = shared.lock();
        if state.has_driver_ended || state.closed.is_some() {
            return Err(ConnectError::EndpointStopping);
        }
        let now = shared.runtime.now();
        let connect = || state.proto.connect(now, config, address, server_name);
        let (connected, numbers) = PacketNumbers::of_new_session(connect);
        let (handle, proto) = connected?;
        Ok(shared.adopt(&mut state, handle, proto, numbers))
    }

    /// Replaces the server configuration for new connections. Existing connections keep theirs.
    pub fn set_server_config(&self, server: Option<ServerConfigs>) {
        let (elsewhere, loopback) = ServerConfigs::split(server);
        let mut state = self.shared().lock();
        state.proto.set_server_config(elsewhere);
        state.loopback = loopback;
    }

    /// Returns the bound address.
    ///
    /// # Errors
    /// Returns an error if the operating system does not report it.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.shared().socket.local_addr()
    }

    /// Closes all connections, and refuses new ones.
    pub fn close(&self, code: VarInt, reason: &[u8]) {
        let reason = Bytes::copy_from_slice(reason);
        let connections = {
            let mut state = self.shared().lock();
            state.closed = Some((code, reason.clone()));
            state.connections.all()
        };
        for connection in connections {
            connection.close(code, reason.clone());
        }
        self.shared().incoming.notify_waiters();
    }

    /// Completes when no connection is left and the peers were notified.
    pub async fn wait_idle(&self) {
        loop {
            let idle = self.shared().idle.notified();
            if self.shared().lock().connections.is_empty() {
                return;
            }
            idle.await;
        }
    }

    /// Drops this handle, and completes when the last one is gone and the socket is closed.
    ///
    /// The remaining connections then end without notice. A closed one would otherwise keep the port for three probe
    /// timeouts, which are three seconds if its handshake was not complete.
    pub async fn release(self) {
        let (releasing, released) = oneshot::channel();
        self.shared().lock().releasing = Some(releasing);
        drop(self);
        let _ = released.await;
    }
}

/// A connection attempt of a client, before the handshake.
///
/// Answer it with [`Self::accept`], [`Self::retry`] or [`Self::refuse`]. Dropping it refuses the connection.
#[derive(Debug)]
pub struct Incoming {
    /// `None` once the attempt was answered. It is boxed because the tasks that serve connections start with an
    /// `Incoming`, and would reserve space for it until they end.
    proto: Option<Box<quinn_proto::Incoming>>,
    is_overdue: bool,
    endpoint: Endpoint,
}

impl Incoming {
    /// Continues with the handshake.
    ///
    /// # Errors
    /// Returns an error if the first packet is invalid.
    pub fn accept(self) -> Result<Connecting, ConnectionError> {
        self.accept_with(None)
    }

    /// Like [`Self::accept`], but lets the client choose a longer keepalive interval and idle timeout than those of the
    /// endpoint's `limits`. A client that [requests](crate::timers::Timers::request) them gets them, up to
    /// `idle_timeout_max`.
    ///
    /// # Errors
    /// As [`Self::accept`].
    pub fn accept_within(
        self,
        limits: &Limits,
        idle_timeout_max: Duration,
    ) -> Result<Connecting, ConnectionError> {
        // The client encodes its request in the connection id of its first packet, so it is known before the handshake.
        let granted = self.proto.as_ref().and_then(|proto| {
            limits
                .timers()
                .grant(&proto.orig_dst_cid()[..], idle_timeout_max)
        });
        // These limits replace the endpoint's transport settings, so they must also bound the packet size for this
        // client's address. The MTU of the first hop is unknown here.
        let limits = granted.map(|timers| Limits {
            keepalive: timers.keepalive,
            idle_timeout: timers.idle_timeout,
            mtu_max: mtu_max(limits.mtu_max, self.remote_address(), None),
            ..*limits
        });

        let connecting = self.accept_with(limits)?;
        // The detection of a silent path must later use the same timers as QUIC.
        connecting.0.shared().lock().silence.granted = granted;
        Ok(connecting)
    }

    /// Accepts the connection. `limits` replace the transport settings of the endpoint for this connection.
    fn accept_with(mut self, limits: Option<Limits>) -> Result<Connecting, ConnectionError> {
        let Some(proto) = self.proto.take() else {
            return Err(ConnectionError::LocallyClosed);
        };
        let shared = self.endpoint.shared();
        let mut state = shared.lock();
        if state.has_driver_ended {
            state.proto.ignore(*proto);
            return Err(ConnectionError::LocallyClosed);
        }

        let mut response = Vec::new();
        let now = shared.runtime.now();
        // Choose the server configuration:
        // - A client on loopback gets the one for loopback.
        // - Any other client gets `None`, for which quinn-proto uses the one for other hosts.
        // - With `limits`, any client gets a copy with new transport settings. It is a copy of the one for loopback,
        //   because quinn-proto has no getter for the other one.
        let is_loopback = proto.remote_address().ip().to_canonical().is_loopback();
        let mut config = state
            .loopback
            .clone()
            .filter(|_| is_loopback || limits.is_some());
        if let Some((config, limits)) = config.as_mut().zip(limits) {
            Arc::make_mut(config).transport_config(Arc::new(transport(&limits)));
        }

        let accept = || {
            state
                .proto
                .accept(*proto, now, &mut response, config)
                .map_err(Box::new)
        };
        let (accepted, numbers) = PacketNumbers::of_new_session(accept);
        match accepted {
            Ok((handle, proto)) => Ok(shared.adopt(&mut state, handle, proto, numbers)),
            Err(error) => {
                drop(state);
                if let Some(transmit) = error.response {
                    respond(&*shared.socket, &transmit, &response);
                }
                Err(error.cause)
            }
        }
    }

    /// Sends a Retry packet, which requires the client to prove that it receives packets at its address. The client
    /// then arrives as a new [`Incoming`]. A client that cannot be asked again is refused.
    pub fn retry(mut self) {
        let Some(proto) = self.proto.take() else {
            return;
        };
        let shared = self.endpoint.shared();
        let mut response = Vec::new();
        let retried = shared.lock().proto.retry(*proto, &mut response);
        match retried {
            Ok(transmit) => respond(&*shared.socket, &transmit, &response),
            // The client has already proved its address and cannot be asked again. Dropping `self` refuses it.
            Err(error) => self.proto = Some(Box::new(error.into_incoming())),
        }
    }

    /// Refuses the connection and notifies the client.
    pub fn refuse(self) {
        drop(self);
    }

    /// Returns whether the attempt has waited too long, because more of them arrive than the server accepts.
    ///
    /// The server should refuse it. Otherwise the queue grows until every client gives up before its turn, and the
    /// server spends all its time on handshakes that cannot succeed.
    #[must_use]
    pub const fn is_overdue(&self) -> bool {
        self.is_overdue
    }

    /// Returns the address of the client.
    #[must_use]
    pub fn remote_address(&self) -> SocketAddr {
        match &self.proto {
            Some(proto) => proto.remote_address(),
            // Unreachable, because only methods that consume the value take `proto`.
            None => SocketAddr::from(([0, 0, 0, 0], 0)),
        }
    }

    /// Returns whether the client has proved that it receives packets at its address.
    #[must_use]
    pub fn remote_address_validated(&self) -> bool {
        self.proto
            .as_ref()
            .is_some_and(|proto| proto.remote_address_validated())
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if let Some(proto) = self.proto.take() {
            let shared = self.endpoint.shared();
            let mut response = Vec::new();
            let transmit = shared.lock().proto.refuse(*proto, &mut response);
            respond(&*shared.socket, &transmit, &response);
        }
    }
}
