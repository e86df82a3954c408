//! Listeners for users.
//!
//! A kind of ingress is a module that implements `ServeConnection`, and one line in `prepare`. Only `udp` has no
//! connections, and serves its ports itself. The [edge](crate::edge) implements the kinds `http` and `sites`.
//!
//! | files | subject |
//! |---|---|
//! | `running`, `ports`, `open_files`, `shards` | the ingresses of a config, their sockets, and their threads |
//! | `tcp`, `udp`, `gateway` | the kinds `tcp`, `udp`, `socks5` and `connect` |
//! | `capacity`, `visitors`, `bandwidth` | the limits of connections, addresses and bytes |
//! | `tls`, `tls_context`, `certificates`, `tickets`, `https` | TLS with users |
//! | `proxy_protocol` | the address of a client behind a balancer |
//! | `revocation` | checks open connections after a reload |
//! | `counting` | the results of connections, for metrics and health |

pub(crate) mod bandwidth;
pub(crate) mod capacity;
pub(crate) mod certificates;
mod counting;
mod gateway;
mod https;
mod open_files;
mod ports;
mod proxy_protocol;
pub(crate) mod revocation;
pub(crate) mod running;
pub(crate) mod shards;
pub(crate) mod tcp;
mod tickets;
pub(crate) mod tls;
mod tls_context;
mod udp;
pub(crate) mod visitors;

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_config::{ClientNetworks, IngressConfig, IngressProtocol, ListenRange, LoginUrl, Site};
use mesh_io::forward::{self, ForwardError};
use mesh_io::live::Live;
use mesh_io::net::Socket;
use mesh_io::tasks::Tasks;
use mesh_io::throttle::Throttle;
use mesh_link::flow::NodePorts;
use mesh_proto::actor::Actor;
use mesh_proto::site::SiteTable;
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio_util::sync::CancellationToken;

use self::capacity::ConnectionPermit;
use self::ports::{BoundPorts, Listeners};
use self::running::{ConfigEntry, PreparedIngress};
pub(super) use self::running::{Ingresses, PreparedIngresses, RunningPort};
pub(super) use self::shards::Shards;
use self::tls::ClientTls;
use crate::context::environment::Environment;
use crate::context::lifecycle::{Lifecycle, Phase};
use crate::context::metrics::outcomes::OutcomeCounters;
use crate::context::settings::ProxySettings;
use crate::edge::PrepareIngress;
use crate::listen::websocket::WebSocketServer;
use crate::listen::{ACCEPT_PAUSE, ACCEPT_WARNING_INTERVAL};
use crate::log_target;
use crate::router::stream::Stream;
use crate::router::{EdgeDialer, Router};
use crate::site_certificates::SiteCertificates;

/// Why an ingress could not start.
#[derive(Debug, thiserror::Error)]
pub enum IngressError {
    /// The proxy could not listen on the address.
    #[error("cannot listen for users on {address} (ingress[{index}].listen): {error}")]
    Bind {
        /// The index in the config's `ingress` list, from 0.
        index: usize,
        /// The address in the config; of a range, the one that failed.
        address: SocketAddr,
        /// The cause.
        error: io::Error,
    },
    /// The TLS settings cannot be used.
    #[error("cannot serve TLS on {address}: {why}")]
    Tls {
        /// The address in the config.
        address: SocketAddr,
        /// The cause.
        why: String,
    },
}

/// Prepares an ingress with the server for its kind.
fn prepare(
    entry: &ConfigEntry<'_>,
    at_edge: &mut PrepareIngress<'_>,
) -> Result<PreparedIngress, IngressError> {
    match entry.config.protocol {
        IngressProtocol::Http | IngressProtocol::Sites { .. } => at_edge(entry),
        IngressProtocol::Socks5(_) | IngressProtocol::Connect(_) => {
            entry.prepare(None, gateway::Server::new)
        }
        IngressProtocol::Tcp(_) => entry.prepare(None, tcp::Server::new),
        IngressProtocol::Udp(_) => entry.prepare_udp(),
    }
}

/// Serves the connections of one ingress.
pub trait ServeConnection: Send + Sync + 'static {
    /// The protocols that the ingress offers in TLS handshakes, in order of preference.
    const ALPN: &[&[u8]] = &[];

    /// Returns the server for the port of a range that is `offset` above the first.
    fn for_port(self: &Arc<Self>, _offset: u16) -> Arc<Self> {
        self.clone()
    }

    /// Serves one connection to its end. When the ingress is leaving, the connection ends as soon
    /// as it is idle.
    fn serve(
        self: Arc<Self>,
        socket: Box<dyn Socket>,
        permit: ConnectionPermit,
    ) -> impl Future<Output = ()> + Send;

    /// Runs in parallel with the connections, and is stopped after the last of them.
    fn background(self: Arc<Self>) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Waits for the remaining tasks of the connections after all of them have ended.
    fn finish(self: Arc<Self>) -> impl Future<Output = ()> + Send {
        async {}
    }
}

/// The parts of the proxy that ingresses use.
#[derive(Debug)]
pub struct IngressContext {
    pub env: Arc<Environment>,
    pub settings: Arc<ProxySettings>,
    pub lifecycle: Arc<Lifecycle>,
    pub(super) router: Arc<Router>,
    /// What the edge may use of `router`.
    pub dialer: EdgeDialer,
    pub websocket: Arc<WebSocketServer>,
    pub(super) certificates: Arc<dyn SiteCertificates>,
    pub shards: Arc<Shards>,
    pub(super) udp_ports: Arc<NodePorts>,
    /// The streams that peers have forwarded for their visitors.
    pub(super) forwarded: visitors::Visitors,
    /// The ingresses of the current config.
    pub running: Live<Vec<Weak<Ingress>>>,
}

/// A bound ingress: the state that its connections share, whatever its kind.
///
/// It outlasts a reload that keeps its ports and its protocol, which only replaces its settings. Once it is `removed`,
/// its open connections continue under the rules of [`Self::current`], and its own settings no longer change.
#[derive(Debug)]
pub struct Ingress {
    pub context: Arc<IngressContext>,
    /// The current settings, which a reload replaces.
    settings: Live<IngressSettings>,
    /// The address of the first port.
    pub address: SocketAddr,
    /// The name in the principal, the log and the metrics.
    pub name: ListenRange,
    ports: BoundPorts,
    /// It has the address of `quic.websocket_listen`, or has taken that port over from an ingress that had it.
    has_node_port: bool,
    /// The principal of users that are not authenticated. For a site, apply [`Actor::choosing_target`].
    anonymous: Actor,
    /// For an ingress with `redirect` and trusted proxies: the one to which it redirects.
    https: Live<Weak<Self>>,
    /// Cancelled when the ingress is removed from the config.
    pub removed: CancellationToken,
    /// Limits the warnings about PROXY headers.
    header_warnings: Mutex<Throttle>,
    pub bandwidth: bandwidth::BandwidthLimit,
    capacity: capacity::Capacity,
    /// Only the kind `sites` has any.
    visitors: visitors::Visitors,
    /// Only the kinds `tcp` and `udp` record any.
    outcomes: Arc<OutcomeCounters>,
}

impl Ingress {
    /// Returns the current settings.
    pub fn settings(&self) -> Arc<IngressSettings> {
        self.settings.now()
    }

    /// Returns whether nodes open their WebSockets on this port.
    pub fn accepts_nodes(&self) -> bool {
        self.has_node_port && self.settings().config.can_accept_nodes()
    }

    /// Returns the address at which `socket` was accepted, on the port that is `offset` above the first.
    fn local_address(&self, socket: &dyn Socket, offset: u16) -> SocketAddr {
        let bound = SocketAddr::new(self.address.ip(), self.address.port() + offset);
        if bound.ip().is_unspecified() {
            socket.local_addr().unwrap_or(bound)
        } else {
            bound
        }
    }

    /// Completes when the proxy drains, or when the ingress is removed from the config.
    pub async fn leaving(&self) {
        tokio::select! {
            () = self.context.lifecycle.wait_for(|phase| phase == Phase::Draining) => {}
            () = self.removed.cancelled() => {}
        }
    }

    /// Performs the TLS handshake if the ingress has TLS.
    pub async fn accept_tls(
        &self,
        socket: Box<dyn Socket>,
    ) -> io::Result<(Box<dyn Socket>, ClientTls)> {
        let settings = self.settings();
        match &settings.tls {
            // Boxed, so that the task does not keep the handshake's memory.
            Some(tls) => Box::pin(tls.accept(socket, &settings.config.auth)).await,
            None => Ok((socket, ClientTls::default())),
        }
    }

    /// Returns the user's identity, or the principal of the ingress for an anonymous user.
    pub fn actor(&self, identity: Option<&Actor>) -> Actor {
        identity.unwrap_or(&self.anonymous).clone()
    }

    /// Forwards between a user's socket and its stream.
    async fn forward(&self, socket: Box<dyn Socket>, stream: Stream) -> Result<(), ForwardError> {
        shards::set_home(self.context.shards.home_of(&stream));
        match stream {
            Stream::Tunnel(tunnel) => forward::socket(socket, tunnel).await,
            Stream::Direct(target) => forward::sockets(socket, Box::new(target)).await,
        }
    }
}

/// The settings of an ingress.
#[derive(Debug)]
pub struct IngressSettings {
    pub config: IngressConfig,
    /// The sites of the proxy. Only the kind `sites` serves them.
    pub sites: Arc<SiteTable<Site>>,
    /// The `login_url` of the first site that has one, if the ingress serves sites.
    pub login_url: Option<LoginUrl>,
    /// The `trusted_proxies` of `config`.
    pub fronts: ClientNetworks,
    pub tls: Option<tls::Acceptor>,
    /// For `https` targets and login services; only for the kinds `http` and `sites`.
    pub target_tls: Option<Arc<rustls::ClientConfig>>,
}

/// Accepts connections on the first shard until the ingress is leaving, then waits until they end or are cut.
async fn serve<S: ServeConnection>(
    mut listeners: Listeners,
    ingress: Arc<Ingress>,
    server: Arc<S>,
    connections: IntGauge,
) {
    let (cut, shards) = (&ingress.context.lifecycle.cut, &ingress.context.shards);
    let last_home = Arc::default();
    let only_copies = {
        let config = &ingress.settings().config;
        matches!(config.protocol, IngressProtocol::Tcp(_)) && !config.has_tls()
    };
    // Clients wait in the kernel's queue, unless the peers for which the proxy waits may be among them.
    if !ingress.accepts_nodes() {
        tokio::select! {
            biased;
            () = ingress.context.lifecycle.started_up() => {}
            () = ingress.leaving() => {}
        }
    }
    let mut tasks = Tasks::new("connection of a user");
    let mut background = Tasks::new("ingress background");
    background.spawn(server.clone().background());
    let mut reloads = ingress.settings.changes();
    let mut accept_failures = Throttle::every(ACCEPT_WARNING_INTERVAL);
    let lifecycle = &ingress.context.lifecycle;
    let leaving = lifecycle
        .close_listeners
        .run_until_cancelled(ingress.leaving());
    tokio::pin!(leaving);
    loop {
        // A task that ends restarts the accept only if that has to look for room again, because it allocates.
        let reaping = async {
            tasks.reap().await;
            while !ingress.was_nearly_full() {
                tasks.reap().await;
            }
        };
        let accepted = tokio::select! {
            biased;
            _ = &mut leaving => break,
            () = cut.cancelled() => break,
            () = reaping => continue,
            () = reloads.changed() => continue,
            // Without room, further connections stay in the kernel's queue, which slows
            // clients down.
            accepted = async {
                ingress.wait_for_room().await;
                listeners.accept().await
            } => accepted,
        };
        match accepted {
            (offset, Ok(socket)) => {
                lifecycle.record_accept();
                let local = ingress.local_address(&*socket, offset);
                let permit = ingress.count_connection(local, &connections);
                let (ingress, server) = (ingress.clone(), server.for_port(offset));
                let serve = move |socket| async move {
                    let socket = ingress.accept_proxy_header(socket).await;
                    if let Some(socket) = socket {
                        server.serve(ingress.bandwidth.apply(socket), permit).await;
                    }
                };
                if shards.count() == 1 {
                    tasks.spawn_until(cut, serve(socket));
                } else {
                    tasks.spawn(shards.serve(socket, &last_home, only_copies, cut.clone(), serve));
                }
            }
            (_, Err(error)) => {
                if accept_failures.should_report(()) {
                    tracing::warn!(target: log_target::INGRESS, listen = %ingress.name, %error, "cannot accept a connection of a user; is the limit of open files (ulimit -n) reached?");
                }
                tokio::select! {
                    _ = &mut leaving => break,
                    () = tokio::time::sleep(ACCEPT_PAUSE) => {}
                }
            }
        }
    }
    drop(listeners);
    tasks.join_all().await;
    background.shutdown(Duration::ZERO).await;
    server.finish().await;
}
