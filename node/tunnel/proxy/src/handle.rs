//! The handle through which a program uses its proxy.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_config::{ProxySpec, TrustConfig};
use mesh_io::net::BoxFuture;
use mesh_link::program::{DialError, Dialer, Error};
use mesh_link::trust::TrustChange;
use mesh_proto::name::{Cluster, NodeName};
use tokio::sync::watch;

use crate::context::lifecycle::{Closure, Phase};
use crate::context::settings::ProxySettings;
use crate::directory::agent_connection::AgentConnection;
use crate::directory::members::Start;
use crate::node::ProxyNode;
use crate::peers::commands::Command;
use crate::report::{Events, ProxyReporter, Reports};
use crate::start::reload::ProxyReload;
use crate::start::{ProxyAssembly, StartError};
use crate::tunnels::Tunnels;

/// A running proxy, from `Bound::proxy`.
///
/// Clones are cheap. The proxy runs until `Bound::shutdown`, or until its `Bound` and all clones are dropped, which cuts
/// its streams.
#[derive(Clone)]
pub struct Proxy(pub(crate) Arc<ProxyNode>);

impl Proxy {
    /// The proxy's name.
    #[must_use]
    pub fn name(&self) -> &NodeName {
        &self.0.settings.name
    }

    /// The proxy's cluster.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.0.settings.cluster
    }

    /// The bound UDP address, or `0.0.0.0:0` if `Settings::set_udp_listen` has turned the UDP port off.
    #[must_use]
    pub fn quic_addr(&self) -> SocketAddr {
        self.0.quic_addr
    }

    /// The bound addresses of the ingresses, in the order of the config. A range is represented by its first port.
    #[must_use]
    pub fn ingress_addrs(&self) -> Vec<SocketAddr> {
        let ranges = self.0.ingresses.lock().addresses.now();
        ranges.iter().map(|range| range.first).collect()
    }

    /// Returns the route at which agents, users and other proxies connect through your web server, with QUIC in a
    /// WebSocket. After `routes.nest_service("/connect", proxy.service())`, their address for this proxy is
    /// `https://HOST/connect`. The only path in it is `/mesh-transport`, so you can also merge it into your router.
    ///
    /// Nodes authenticate with their certificates inside the WebSocket, so do not put a login in front of the route.
    /// After the proxy has ended, the route answers with status 503.
    ///
    /// Your server must support HTTP/1.1 upgrades, as `axum::serve` does, and must give each request a
    /// `ConnectInfo<SocketAddr>`, as `into_make_service_with_connect_info` does. Without that, the route answers with
    /// status 500. Limits, logs and hooks use this address, so behind a load balancer, replace it in a middleware.
    ///
    /// The proxy sets the TCP options of a `TcpStream`, also inside a `TlsStream` of tokio-rustls. With any other type
    /// of stream, call `set_nodelay(true)` on each accepted connection, or small requests are delayed.
    pub fn service(&self) -> axum::Router {
        self.0.websocket.routes()
    }

    /// Returns a dialer for the targets of `agent`, at whichever proxy that is connected.
    ///
    /// # Errors
    /// If `agent` is not a valid name.
    pub fn dialer(&self, agent: &str) -> Result<Dialer, DialError> {
        Dialer::new(self.0.router.clone(), &self.0.router.lingering, agent)
    }

    /// Waits until `agent` is connected to this proxy or to one of its peers. For an agent of another cluster, it waits
    /// only for that cluster. It has no time limit, and is cancel-safe.
    ///
    /// # Errors
    /// If `agent` is not a valid name, or the proxy stops.
    pub async fn wait_for(&self, agent: &str) -> Result<(), Error> {
        let agent = agent.parse().map_err(Error::new)?;
        let connected = self.0.router.wait_for(&agent);
        let waited = self.0.lifecycle.cut.run_until_cancelled(connected).await;
        waited.ok_or_else(|| Error::new("the proxy has stopped"))
    }

    /// The agents that are connected to any proxy of the mesh, sorted. Until `Bound::is_ready`, it may lack those at
    /// other proxies.
    #[must_use]
    pub fn agents(&self) -> Vec<NodeName> {
        self.0.directory.online_agents().into_iter().collect()
    }

    /// Returns a stream of the changes of [`Self::agents`]. Each call returns one of its own.
    #[must_use]
    pub fn events(&self) -> Events {
        Events::new(&self.0.reporter)
    }

    /// Closes the connections of `agent` at all proxies, with their streams. The agent then connects again, so first
    /// make the hook `admit` refuse it.
    ///
    /// # Errors
    /// If `agent` is not a valid name, or a proxy that seems to be running has not confirmed. A proxy that was cut
    /// off catches up by itself: it asks its hooks again whenever it connects to a peer.
    pub async fn disconnect(&self, agent: &str) -> Result<(), Error> {
        let command = Command::Disconnect(agent.parse().map_err(Error::new)?);
        let result = self.0.commands.run_everywhere(&command).await;
        result.map_err(Error::new)
    }

    /// Lets all proxies ask their hooks again about each connected agent and each open stream, and end those that are
    /// denied. Call it after you have taken a right away. Streams with the same `DialInfo` share one call.
    ///
    /// # Errors
    /// As [`Self::disconnect`], and if a hook could not decide. What it was asked about stays open, and its proxy asks
    /// again until it can.
    pub async fn reauthorize(&self) -> Result<(), Error> {
        let result = self.0.commands.run_everywhere(&Command::Reauthorize).await;
        result.map_err(Error::new)
    }

    /// The reports of `mesh status`, `peers`, `routes` and `agents`.
    #[must_use]
    pub fn reports(&self) -> Reports<'_> {
        Reports(&self.0.reporter)
    }
}

/// For the other crates of the workspace, and for tests.
#[doc(hidden)]
impl Proxy {
    /// Starts a proxy. All its own listeners are bound when this returns. Requests to the admin API wait for
    /// [`Self::set_admin_routes`].
    ///
    /// The future is boxed so that this crate compiles the tasks that it spawns. Otherwise each calling crate would, at
    /// its own level of optimization.
    pub fn from_spec(
        config: ProxySpec,
        parts: ProxyAssembly,
    ) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(async { Ok(Self(Arc::new(ProxyNode::start(config, parts).await?))) })
    }

    /// The connections of agents, by name and then oldest first.
    pub fn agent_connections(&self) -> Vec<Arc<AgentConnection>> {
        self.0.directory.connections.all()
    }

    /// The phase of the proxy, which decides the answer of `/readyz`.
    pub fn readiness(&self) -> watch::Receiver<Phase> {
        self.0.lifecycle.phases()
    }

    /// Why the proxy admits no one.
    pub fn closures(&self) -> watch::Receiver<Option<Closure>> {
        self.0.lifecycle.closures()
    }

    /// Whether no peer and no agent responds.
    pub fn isolation(&self) -> watch::Receiver<bool> {
        self.0.users.is_isolated.clone()
    }

    /// This start of the proxy: its epoch, and whether a later start has superseded it.
    pub fn starts(&self) -> watch::Receiver<Start> {
        self.0.membership.starts()
    }

    /// The tunnels to other clusters that this proxy maintains.
    pub fn tunnels(&self) -> Arc<Tunnels> {
        self.0.tunnels.clone()
    }

    /// Replaces the set of trusted clusters. Closes the connections to clusters that are no longer trusted, or
    /// whose certificates are not from the configured authority, and sends them the reason.
    pub fn set_trust(&self, trust: Vec<TrustConfig>) -> TrustChange {
        let change = self.0.settings.set_trust(trust);
        self.0.settings.access_changes.notify();
        change
    }

    /// The settings, which can still be changed during a drain.
    pub fn settings(&self) -> Arc<ProxySettings> {
        self.0.settings.clone()
    }

    pub fn reload_handle(&self) -> ProxyReload {
        self.0.reload_handle()
    }

    /// The reports of the admin API.
    pub fn reporter(&self) -> ProxyReporter {
        self.0.reporter.clone()
    }

    /// Serves these routes to users on admin streams. Each request has its [`Caller`](crate::Caller) as an extension.
    pub fn set_admin_routes(&self, routes: axum::Router) {
        self.0.users.admin_api.set_routes(routes);
    }

    /// Overrides the drain deadline of the config for the next drain.
    pub fn set_drain_deadline(&self, deadline: Option<Duration>) {
        self.0.drain.lock().deadline = deadline;
    }

    /// The first phase of a drain: the proxy serves everything for `drain_notice`, while `/readyz` fails. If no
    /// other proxy serves, a notice that is not zero continues until no stream is open, at most until a second
    /// before the deadline. The caller must call [`Proxy::cancel_notice`] or [`Proxy::shutdown`] next, also if it drops
    /// this future.
    pub async fn notice(&self) {
        self.0.serve_notice().await;
    }

    /// Cancels the notice: the proxy is ready again, unless it has not joined yet.
    pub fn cancel_notice(&self) {
        self.0.cancel_notice();
    }

    /// Drains the proxy, and returns the number of streams that were cut at the deadline. Only the first call waits.
    pub async fn shutdown(&self) -> u64 {
        let streams_cut = self.0.shutdown().await;
        self.0.router.lingering.join().await;
        streams_cut
    }
}

/// Shows nothing of the agents.
impl fmt::Debug for Proxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Proxy")
            .field("name", self.name())
            .finish_non_exhaustive()
    }
}
