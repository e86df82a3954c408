//! Accepts QUIC connections whose packets travel in a WebSocket, for nodes in networks that block UDP.
//!
//! The TCP connection arrives on the proxy's own listener, or on an HTTP ingress (a listener for the visitors of
//! sites), which hands it over after the upgrade, or on the web server of a program that embeds the proxy. The WebSocket
//! authenticates no client. It gives access to one QUIC handshake, as the UDP port does, and the same [`QuicAcceptor`]
//! authenticates and serves the connection.
//!
//! | file | contents |
//! |---|---|
//! | `port.rs` | the proxy's own TCP listener, which yields its port to an ingress |
//! | `mounted.rs` | the route in the web server of an embedding program |
//! | `pending.rs` | the limits on connections that are not authenticated yet |
//! | `request.rs` | the HTTP upgrade request and its response |
//! | `connection.rs` | the task of one TCP connection |

mod connection;
mod mounted;
mod pending;
pub(crate) mod port;
mod request;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Once};

use mesh_config::{QuicConfig, WebSocketListen};
use mesh_io::live::Live;
use mesh_io::net::Socket;
use mesh_io::ports::file_limits;
use mesh_io::tasks::Tasks;
use mesh_io::throttle::Throttle;
use mesh_link::quic::driver::ServerConfigs;
use mesh_link::quic::endpoint::EndpointError;
use mesh_proto::close::CloseCode;
use mesh_proto::transport_selection::PacketTransport;
use mesh_quic::websocket::{WebSocketEndpoint, server_config};
use parking_lot::{Mutex, MutexGuard};
use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tracing::Instrument as _;

use self::pending::PendingConnections;
use self::port::WebSocketPort;
pub use self::request::AcceptedRequest;
use self::request::ConnectionToken;
pub use self::request::is_from_node;
use super::accept::{self, QuicAcceptor};
use super::admission::Admission;
use super::{ACCEPT_PAUSE, ACCEPT_WARNING_INTERVAL};
use crate::context::environment::Environment;
use crate::context::lifecycle::Lifecycle;
use crate::context::metrics::WebSocketResult;
use crate::context::settings::ProxySettings;
use crate::log_target;

/// The most TCP connections whose client is not authenticated. They also get at most a quarter of the open files.
const PENDING_MAX: usize = 1024;

/// An accepted TCP connection, whose client is not authenticated yet.
#[derive(Debug)]
pub(crate) struct NodeSocket {
    remote: SocketAddr,
    stage: UpgradeStage,
}

/// How far the HTTP upgrade has come when the server receives a connection.
#[derive(Debug)]
enum UpgradeStage {
    /// The proxy's own listener has accepted the connection, and has read nothing.
    Accepted(Box<dyn Socket>),
    /// The web server of an embedding program has the socket until it has sent the response.
    Answered(AcceptedRequest),
    /// An ingress has sent the response.
    Upgraded(AcceptedRequest, Box<dyn Socket>),
}

/// The server for QUIC over WebSocket.
///
/// The proxy creates it with [`Self::new`], calls [`Self::bind`] unless an ingress accepts nodes, and spawns
/// [`Self::run`]. An ingress calls [`Self::answer`] for a node's request, and [`Self::adopt`] after the upgrade. An
/// embedding program serves [`Self::routes`].
///
/// Each QUIC connection has an endpoint of its own, and can outlive its WebSocket: the client opens another one, and
/// names the connection with its [`ConnectionToken`].
#[derive(Debug)]
pub struct WebSocketServer {
    env: Arc<Environment>,
    settings: Arc<ProxySettings>,
    lifecycle: Arc<Lifecycle>,
    admission: Arc<Admission>,
    pub(crate) port: Arc<WebSocketPort>,
    /// For the optional TLS around the WebSocket. It authenticates neither side, because QUIC does that.
    tls: Arc<rustls::ServerConfig>,
    /// The configuration of new QUIC connections, which [`Self::set_server_config`] replaces.
    quic: Live<ServerConfigs>,
    /// The endpoints of authenticated connections, by the secret with which a client continues one on a new WebSocket.
    endpoints: Mutex<BTreeMap<ConnectionToken, WebSocketEndpoint>>,
    /// Passes the connections of [`Self::adopt`] and [`Self::routes`] to [`Self::run`].
    from_ingress: mpsc::Sender<NodeSocket>,
    /// A mistake in the web server of an embedding program affects every request, so it is logged only once.
    mount_warning: Once,
}

impl WebSocketServer {
    /// Creates the server, and the receiver for [`Self::run`]. `quic` and `quic_addr` are those of the UDP endpoint.
    pub(crate) fn new(
        env: Arc<Environment>,
        settings: Arc<ProxySettings>,
        lifecycle: Arc<Lifecycle>,
        admission: Arc<Admission>,
        quic: &ServerConfigs,
        quic_addr: SocketAddr,
    ) -> Result<(Arc<Self>, mpsc::Receiver<NodeSocket>), EndpointError> {
        let (from_ingress, receiver) = mpsc::channel(1);
        let address = settings.config().transport.websocket_address(quic_addr);
        let server = Self {
            port: WebSocketPort::new(address, env.network.clone()),
            tls: Arc::new(certs::unauthenticated_server_config()?),
            quic: Live::new(server_config(
                quic,
                &(&settings.config().common.quic).into(),
            )),
            endpoints: Mutex::default(),
            mount_warning: Once::new(),
            env,
            settings,
            lifecycle,
            admission,
            from_ingress,
        };
        Ok((Arc::new(server), receiver))
    }

    /// Binds the TCP port, unless the config turns the listener off. A failure at the default address is only a
    /// warning, because configs that use this port for something else must keep working.
    pub(crate) fn bind(&self) -> Result<(), EndpointError> {
        let (Some(address), Err(error)) = (self.port.address, self.port.bind()) else {
            return Ok(());
        };
        if self.settings.config().transport.websocket_listen != WebSocketListen::SameAsQuic {
            return Err(EndpointError::WebSocketBind { address, error });
        }
        self.port.warn_unbound(&error);
        Ok(())
    }

    /// Replaces the configuration of new QUIC connections.
    pub(crate) fn set_server_config(&self, server: &ServerConfigs, config: &QuicConfig) {
        self.quic.replace(server_config(server, &config.into()));
    }

    /// Takes over a connection from an ingress, after the response to `request`.
    pub async fn adopt(&self, request: AcceptedRequest, socket: Box<dyn Socket>) {
        let node = NodeSocket {
            remote: request.remote,
            stage: UpgradeStage::Upgraded(request, socket),
        };
        // Fails only when the proxy ends.
        let _ = self.from_ingress.send(node).await;
    }

    /// Closes all QUIC connections.
    pub(crate) fn close(&self, code: CloseCode, reason: &[u8]) {
        for carrier in self.endpoints().values() {
            carrier.endpoint.close(code.code().into(), reason);
        }
    }

    /// Accepts TCP connections until the proxy ends, and spawns their tasks on the `shards`, the proxy's threads, in
    /// turn. It continues during a drain, because open connections may have to replace their WebSocket.
    pub(crate) async fn run(
        self: Arc<Self>,
        acceptor: Arc<QuicAcceptor>,
        mut from_ingress: mpsc::Receiver<NodeSocket>,
        shards: Vec<Handle>,
    ) {
        let files = file_limits()
            .ok()
            .and_then(|limits| usize::try_from(limits.soft).ok());
        let rate = self.settings.config().common.quic.handshakes_per_second;
        let pending =
            PendingConnections::new(PENDING_MAX.min(files.unwrap_or(usize::MAX) / 4), rate);

        let mut tasks = Tasks::new("WebSocket connection");
        let mut shards = shards.iter().cycle();
        let mut accept_failures = Throttle::every(ACCEPT_WARNING_INTERVAL);
        loop {
            let node = tokio::select! {
                biased;
                () = self.lifecycle.cut.cancelled() => break,
                () = tasks.reap() => continue,
                Some(node) = from_ingress.recv() => node,
                node = next_socket(&self.port, &self.lifecycle, &mut accept_failures) => node,
            };

            let span = accept::span(node.remote, PacketTransport::WebSocket);
            // This never refuses the connection. At the limit, it evicts another one that is not authenticated yet.
            let guard = pending.insert(node.remote.ip());
            if let Some(shard) = shards.next() {
                tasks.spawn_on(
                    self.clone()
                        .serve(acceptor.clone(), node, guard)
                        .instrument(span),
                    shard,
                );
            }
            // Lets an evicted connection close its socket before the next one is accepted.
            tokio::task::yield_now().await;
        }

        self.port.close();
        drop(from_ingress);
        tasks.join_all().await;
    }

    fn count(&self, result: WebSocketResult) {
        self.env.metrics.websocket_request(result);
    }

    /// Counts and logs a rejected request. `claimed_remote` is its `X-Forwarded-For` header.
    fn reject(&self, result: WebSocketResult, remote: SocketAddr, claimed_remote: Option<&str>) {
        self.count(result);
        tracing::debug!(target: log_target::PROXY, %remote, claimed_remote, result = result.as_str(), "rejected a WebSocket request");
    }

    fn endpoints(&self) -> MutexGuard<'_, BTreeMap<ConnectionToken, WebSocketEndpoint>> {
        self.endpoints.lock()
    }
}

/// Accepts the next connection on the proxy's own listener. Pauses and retries after an error.
async fn next_socket(
    port: &WebSocketPort,
    lifecycle: &Lifecycle,
    failures: &mut Throttle,
) -> NodeSocket {
    loop {
        match port.accept(lifecycle).await {
            Ok(socket) => {
                // The limits apply by address, so a socket without one is dropped.
                if let Some(remote) = socket.peer_addr() {
                    let stage = UpgradeStage::Accepted(socket);
                    return NodeSocket { remote, stage };
                }
            }
            Err(error) => {
                if failures.should_report(()) {
                    tracing::warn!(target: log_target::PROXY, %error, "cannot accept a TCP connection of a node; is the limit of open files (ulimit -n) reached?");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}
