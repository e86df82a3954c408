//! The proxy accepts agents and users, and connects users to the targets of agents.
//!
//! It knows both only by their frames, so it must not know the code of the agent, of a user's client or of developer
//! sessions. For its tunnels to other clusters, it runs `mesh-pool` as an agent does. It reaches the web server for
//! sites, `mesh-edge`, only through the traits in [`edge`].
//!
//! `start.rs` creates the parts and connects them, and each struct lists the parts that it uses. The folders form
//! layers, which docs/internals/architecture.md lists.
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.
//!
//! # Shutdown
//!
//! All of it happens within `drain_deadline`, plus about three seconds to close connections:
//!
//! 1. During `drain_notice`, the proxy serves everything, but `/readyz` fails and users with a certificate are notified.
//!    If no other proxy serves, users are notified only at its end, and it lasts until no long stream is open
//!    or the deadline is near. A proxy in this phase does not count as serving for its peers.
//!    `mesh drain --cancel` can end the drain only in this phase.
//! 2. Ingresses close, and new dials of users are refused. Peers and agents are notified. An agent connects to another
//!    proxy before it leaves; until then, peers can still dial it through this proxy.
//! 3. When all agents have left and no stream is open, or at the deadline, the remaining streams are cut and counted. The
//!    proxy does not wait for agents if no other proxy serves.
//! 4. Gossip announces the end, connections close, and all tasks are joined.

#![allow(
    missing_docs,
    rustdoc::private_intra_doc_links,
    reason = "most items are public only for other crates of the workspace"
)]

#[cfg(any(test, mesh_fuzz))]
#[macro_use]
#[path = "../../../fuzz/target_macro.rs"]
mod target_macro;

mod access_log;
mod clients;
mod context;
mod directory;
pub mod edge;
mod health;
mod ingress;
mod listen;
mod log_target;
mod peers;
mod report;
mod router;
mod site_certificates;
mod start;
pub mod tunnels;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_config::TrustConfig;
use mesh_io::tasks::{Tasks, sleep_until};
use mesh_link::connect::CLOSE_GRACE;
use mesh_link::trust::TrustChange;
use mesh_proto::close::CloseCode;
use mesh_proto::drain::{Drain, Stop};
use mesh_proto::name::{Cluster, InvalidName, NodeName};
use mesh_quic::keys::EndpointKeys;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

pub use self::access_log::logins::{LoginLog, RefusedLogin, Secret};
pub use self::clients::administer::Caller;
use self::clients::users::UserServer;
pub use self::context::disconnect::DisconnectReason;
use self::context::environment::Environment;
use self::context::lifecycle::Lifecycle;
pub use self::context::lifecycle::{Closure, Phase};
#[doc(hidden)]
pub use self::context::metrics::catalog::METRIC_TABLES;
pub use self::context::metrics::{HandshakeRefusal, Path, ProxyMetrics};
pub use self::context::settings::ProxySettings;
use self::directory::AgentDirectory;
pub use self::directory::agent_connection::AgentConnection;
use self::directory::members::SharedMembership;
pub use self::directory::members::Start;
pub use self::ingress::IngressError;
use self::ingress::Ingresses;
use self::listen::websocket::WebSocketServer;
pub use self::peers::history::{PastPeer, ProxyHistory};
pub use self::report::{AccessQuery, ExplainQuery, ProxyReporter, SitesReport, UsageReport, View};
pub use self::report::{DiscoveryError, MeshOverview, PeerOverviews, Reader};
pub use self::report::{InvalidQuery, Reports};
use self::router::Router;
pub use self::router::dialer::{Dialer, DialerError};
pub use self::router::stream::{DirectStream, Stream};
pub use self::router::{DialError, DialRequest};
pub use self::start::reload::ProxyReload;
pub use self::start::{ProxyAssembly, StartError};
use self::tunnels::Tunnels;

/// Time for gossip to announce that this proxy leaves.
const LEAVE_GRACE: Duration = Duration::from_millis(20);

/// Time for the only proxy to send its refusals to the clients that it has held.
const REFUSAL_GRACE: Duration = Duration::from_millis(500);

/// A running proxy. Dropping it cuts all streams at once; [`Proxy::shutdown`] drains it first.
#[derive(Debug)]
pub struct Proxy {
    env: Arc<Environment>,
    settings: Arc<ProxySettings>,
    lifecycle: Arc<Lifecycle>,
    directory: Arc<AgentDirectory>,
    agents_file: Option<directory::absent::file::AgentsFile>,
    membership: Arc<SharedMembership>,
    router: Arc<Router>,
    users: Arc<UserServer>,
    reporter: ProxyReporter,
    quic_addr: SocketAddr,
    keys: EndpointKeys,
    ingresses: Arc<Mutex<Ingresses>>,
    /// Overrides the drain deadline of the config.
    drain_deadline: Option<Duration>,
    /// The drain and its start, from the notice on.
    drain: Option<(Drain, Instant)>,
    endpoints: Vec<mesh_link::quic::Endpoint>,
    websocket: Arc<WebSocketServer>,
    connections: Tasks,
    background: Tasks,
    tunnels: Arc<Tunnels>,
    tunnel_tasks: Tasks,
}

/// The result of a drain.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DrainReport {
    /// Streams that were still open at the deadline and were cut.
    pub streams_cut: u64,
}

impl Proxy {
    /// The proxy's name.
    #[must_use]
    pub fn name(&self) -> &NodeName {
        &self.settings.name
    }

    /// The proxy's cluster.
    #[must_use]
    pub fn cluster(&self) -> &Cluster {
        &self.settings.cluster
    }

    /// The bound UDP address.
    #[must_use]
    pub fn quic_addr(&self) -> SocketAddr {
        self.quic_addr
    }

    /// The bound addresses of the ingresses, in the order of the config. A range is represented by its first port.
    #[must_use]
    pub fn ingress_addrs(&self) -> Vec<SocketAddr> {
        let ranges = self.ingresses.lock().addresses.now();
        ranges.iter().map(|range| range.first).collect()
    }

    /// The connections of agents, by name and then oldest first.
    #[must_use]
    pub fn agent_connections(&self) -> Vec<Arc<AgentConnection>> {
        self.directory.connections.all()
    }

    /// The phase of the proxy, which decides the answer of `/readyz`.
    #[must_use]
    pub fn readiness(&self) -> watch::Receiver<Phase> {
        self.lifecycle.phases()
    }

    /// Why the proxy admits no one.
    #[doc(hidden)]
    pub fn closures(&self) -> watch::Receiver<Option<Closure>> {
        self.lifecycle.closures()
    }

    /// Whether no peer and no agent responds.
    #[doc(hidden)]
    pub fn isolation(&self) -> watch::Receiver<bool> {
        self.users.is_isolated.clone()
    }

    /// This start of the proxy: its epoch, and whether a later start has superseded it.
    #[doc(hidden)]
    pub fn starts(&self) -> watch::Receiver<Start> {
        self.membership.starts()
    }

    /// Returns a dialer for the targets of `agent`, in the syntax that users write.
    ///
    /// # Errors
    /// When `agent` is not a valid agent name.
    pub fn dialer(&self, agent: &str) -> Result<Dialer, InvalidName> {
        let deadline = self.settings.config().dial_deadline;
        Ok(Dialer::new(self.router.clone(), agent.parse()?, deadline))
    }

    /// Waits until `agent` is connected to this proxy or to one of its peers. For an agent of another cluster, it waits
    /// only for that cluster. It has no time limit, and is cancel-safe.
    ///
    /// # Errors
    /// When `agent` is not a valid agent name.
    pub async fn wait_for(&self, agent: &str) -> Result<(), InvalidName> {
        self.router.wait_for(&agent.parse()?).await;
        Ok(())
    }

    /// The tunnels to other clusters that this proxy maintains.
    #[must_use]
    pub fn tunnels(&self) -> Arc<Tunnels> {
        self.tunnels.clone()
    }

    /// Replaces the set of trusted clusters. Closes the connections to clusters that are no longer trusted, or
    /// whose certificates are not from the configured authority, and sends them the reason.
    pub fn set_trust(&self, trust: Vec<TrustConfig>) -> TrustChange {
        let change = self.settings.set_trust(trust);
        self.settings.access_changes.notify();
        change
    }

    /// The settings, which can still be changed during a drain.
    #[doc(hidden)]
    pub fn settings(&self) -> Arc<ProxySettings> {
        self.settings.clone()
    }

    /// The reports of `mesh status`, `peers`, `routes` and `agents`.
    #[must_use]
    pub fn reports(&self) -> Reports<'_> {
        Reports(&self.reporter)
    }

    /// The reports of the admin API.
    #[doc(hidden)]
    pub fn reporter(&self) -> ProxyReporter {
        self.reporter.clone()
    }

    /// Serves these routes to users on admin streams, if [`Self::from_spec`] has announced them. Each request has its
    /// [`Caller`] as an extension.
    #[doc(hidden)]
    pub fn set_admin_routes(&self, routes: axum::Router) {
        self.users.admin_api.set_routes(routes);
    }

    /// Overrides the drain deadline of the config for the next drain.
    pub fn set_drain_deadline(&mut self, deadline: Option<Duration>) {
        self.drain_deadline = deadline;
    }

    /// The first phase of a drain: the proxy serves everything for `drain_notice`, while `/readyz` fails. If no
    /// other proxy serves, a notice that is not zero continues until no stream is open, at most until a second
    /// before the deadline. The caller must call [`Proxy::cancel_notice`] or [`Proxy::shutdown`] next, also if it drops
    /// this future.
    pub async fn notice(&mut self) {
        self.serve_notice().await;
    }

    /// Begins or continues the notice. Returns how it has ended, and when it began.
    async fn serve_notice(&mut self) -> (Stop, Instant) {
        let config = self.settings.config();
        let deadline = self.drain_deadline.unwrap_or(config.common.drain_deadline);
        let (drain, since) = self.drain.get_or_insert_with(|| {
            let notice = config.drain_notice.min(deadline);
            tracing::info!(target: log_target::PROXY, ?notice, ?deadline, "draining");
            let until = self.env.clock.unix_seconds() + deadline.as_secs();
            self.env.node_metrics.set_draining(until);
            self.lifecycle
                .begin_notice(!self.membership.has_substitute());
            self.membership.set_notice(!notice.is_zero());
            (Drain::proxy(notice, deadline), Instant::now())
        });
        let close_idle = || self.lifecycle.drain_rounds.notify();
        let gate = &self.lifecycle.gate;
        let stop = gate.run(
            drain,
            *since,
            || self.membership.has_substitute(),
            close_idle,
        );
        (stop.await, *since)
    }

    /// Cancels the notice: the proxy is ready again, unless it has not joined yet.
    pub fn cancel_notice(&mut self) {
        self.drain = None;
        self.drain_deadline = None;
        self.env.node_metrics.set_not_draining();
        self.lifecycle.cancel_notice();
        self.membership.set_notice(false);
        tracing::info!(target: log_target::PROXY, "cancelled the drain");
    }

    /// Drains the proxy: `/readyz` fails for `drain_notice`, then the proxy refuses new work. Open streams may
    /// continue until `drain_deadline`, counted from the start of the notice; then they are cut. All tasks have
    /// been joined when this returns.
    pub async fn shutdown(mut self) -> DrainReport {
        let (stop, since) = self.serve_notice().await;
        let deadline = self
            .drain_deadline
            .unwrap_or(self.settings.config().common.drain_deadline);
        let until = since + deadline;
        self.lifecycle.begin_drain(until, stop);
        self.membership.drain();
        // From here on, reloads start no ingress.
        let mut ingress_tasks =
            std::mem::replace(&mut self.ingresses.lock().tasks, Tasks::new("ingress"));
        // If this future is dropped, the connections of those tasks must already see that the proxy has cut them.
        let _cut = self.lifecycle.cut.clone().drop_guard();
        let listeners_done = tokio::time::timeout_at(until, async {
            // The only proxy has waited for all work, so its other clients are in a handshake, or are being refused.
            let grace = (stop == Stop::Alone).then(|| Instant::now() + REFUSAL_GRACE);
            tokio::select! {
                biased;
                () = ingress_tasks.join_all() => {}
                () = sleep_until(grace) => {}
            }
            // Tunnels leave the other clusters as agents do, each within its own deadline.
            self.tunnel_tasks.join_all().await;
            self.agents_have_left().await;
            self.env.node_metrics.no_streams().await;
        });
        let streams_cut = match listeners_done.await {
            Ok(()) => 0,
            Err(_) => u64::try_from(self.env.node_metrics.streams_open()).unwrap_or(0),
        };
        if streams_cut > 0 {
            self.env.node_metrics.set_drain_deadline_passed();
            self.env
                .node_metrics
                .cut_at_drain_deadline
                .inc_by(streams_cut);
            tracing::warn!(
                target: log_target::PROXY,
                streams_cut,
                "the drain deadline has passed: streams that were still open are cut; raise proxy.drain_deadline if they should have longer"
            );
        }
        self.membership.leave();
        // Gossip sends its last packets meanwhile.
        let grace = tokio::time::sleep(LEAVE_GRACE);
        if let Some(file) = &self.agents_file {
            file.flush().await;
        }
        grace.await;
        self.lifecycle.cut.cancel();
        ingress_tasks.shutdown(CLOSE_GRACE).await;
        self.tunnel_tasks.shutdown(CLOSE_GRACE * 2).await;
        self.close_connections(CloseCode::Draining, b"the proxy has left");
        self.connections.shutdown(CLOSE_GRACE).await;
        for endpoint in &self.endpoints {
            let _ = tokio::time::timeout(CLOSE_GRACE, endpoint.wait_idle()).await;
        }
        self.background.shutdown(Duration::ZERO).await;
        if let Some(resources) = &self.reporter.tunnels {
            resources.close().await;
        }
        tracing::info!(target: log_target::PROXY, streams_cut, "drained");
        DrainReport { streams_cut }
    }

    fn close_connections(&self, code: CloseCode, reason: &[u8]) {
        for endpoint in &self.endpoints {
            endpoint.close(code.code().into(), reason);
        }
        self.websocket.close(code, reason);
    }

    /// Completes when all agents have left this draining proxy, or when no other proxy serves to which they could
    /// move.
    async fn agents_have_left(&self) {
        let mut changes = self.membership.changes();
        let left = self.directory.connections.at_most(0);
        tokio::pin!(left);
        while self.membership.has_substitute() {
            tokio::select! {
                biased;
                () = &mut left => return,
                () = changes.changed() => {}
            }
        }
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.lifecycle.cut.cancel();
        self.close_connections(CloseCode::Done, b"the proxy was dropped");
    }
}
