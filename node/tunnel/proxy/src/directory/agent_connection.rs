//! The registry of the agents that are connected to this proxy.
//!
//! The task that serves an agent (`clients/control.rs`) registers its connection in [`AgentConnections`], and stores
//! the agent's reports in the [`AgentConnection`]. The router looks up the connections through which it can dial.
//!
//! | state | meaning | dialled |
//! |---|---|---|
//! | *live* | the connection is open, and the agent is not leaving | first |
//! | *last resort* | the agent is about to leave, but still accepts dials | if no other process can serve the dial |
//! | leaving | the agent accepts no more dials, and finishes its streams | no |
//! | *replaced* | like leaving, because the agent has opened another connection instead | no |
//!
//! In any state, a connection can be [silent](mesh_proto::silence): its packets are not being answered.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mesh_api::expiry::Lifetime;
use mesh_config::ConfigDigest;
use mesh_link::connections::{ConnectionMap, TrackedConnection};
use mesh_link::observe::metrics::{GaugeGuard, NodeMetrics};
use mesh_link::quic::identity;
use mesh_proto::close::CloseCode;
use mesh_proto::name::{AgentName, NodeName, ServiceName};
use mesh_proto::target::{DialTarget, IpProtocol, Target};
use mesh_proto::transport_selection::PacketTransport;
use mesh_proto::wire::Service;
use mesh_proto::wire::measured::{AgentLink, LinkQuality};
use mesh_proto::wire::problems::AgentProblems;
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use prometheus::IntGauge;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;
use tokio_util::task::TaskTracker;

use crate::context::disconnect::DisconnectReason;
use crate::context::metrics::ProxyMetrics;

/// How long an agent's report of its link is shown.
const QUALITY_AGE_MAX: Duration = Duration::from_secs(120);

/// The two targets that lead to one port of a Kubernetes Service: its name, and its *alias*, a second name. A grant (an
/// access rule) covers only the one that it names.
#[derive(Debug)]
pub(crate) struct AliasedService {
    pub(crate) name: DialTarget,
    pub(crate) alias: DialTarget,
}

impl AliasedService {
    /// Whether the alias has the form `NAME-PORT`, which the agent refuses if a grant covers it only by a pattern.
    ///
    /// One of the two names is always the other one with a port, so the longer one has the port.
    pub(crate) fn alias_has_port(&self) -> bool {
        self.alias.to_string().len() > self.name.to_string().len()
    }
}

/// One connection of an agent.
///
/// An agent can have several connections to one proxy: for example while it replaces one, or while an old and a new
/// process overlap. `instance` identifies each process. The public fields are fixed when the agent's hello arrives,
/// and the methods return the current state. The value can outlive the connection.
#[derive(Debug)]
pub struct AgentConnection {
    /// A number that increases with each connection of an agent to this proxy.
    pub id: u64,
    /// The agent, as its certificate names it; for a proxy of another cluster, that cluster.
    pub agent: AgentName,
    /// The name of the proxy, if another cluster's proxy has connected.
    pub proxy: Option<NodeName>,
    /// A random id of the agent's process.
    pub instance: [u8; 16],
    /// The agent's version.
    pub version: String,
    /// The remote address when it connected.
    pub remote: SocketAddr,
    /// When its hello arrived.
    pub since: Instant,
    /// The host name that an enrolled agent claims.
    pub(crate) host: Option<Box<str>>,
    /// The agent is a temporary one that `mesh share` runs.
    pub(crate) is_share: bool,
    /// Whether its version takes the signed records of the deny list.
    pub(crate) keeps_denials: bool,
    /// The agent's `quic.streams_max`, if it reports that.
    pub(crate) streams_max: Option<u32>,
    pub(crate) quic: TrackedConnection,
    services: Mutex<Vec<Service>>,
    /// The services that fail their health checks.
    failing: Mutex<Vec<(ServiceName, GaugeGuard)>>,
    /// How many connections to proxies the agent wants, and how many it has, as it reported last.
    connections: Mutex<Option<(u32, u32)>>,
    /// The agent has reported that it lost its near proxies, and has failed over to far ones.
    failed_over: AtomicBool,
    problems: Mutex<AgentProblems>,
    /// The digest of its config, as the agent reported last.
    config_digest: Mutex<Option<ConfigDigest>>,
    /// The agent's last measurement of the connection, and when it arrived.
    reported_quality: Mutex<Option<(Instant, LinkQuality)>>,
    certificate_lifetime: Mutex<Option<Lifetime>>,
    leaving: AtomicBool,
    /// Each dial holds a token until the agent has answered it. The tracker is closed when the agent leaves and accepts
    /// no more dials. The proxy sends the frame `Released` only when the tracker is also empty, because the agent may
    /// then close the connection.
    pub(crate) unanswered_dials: TaskTracker,
    /// The agent has replaced the connection, which only finishes its streams.
    replaced: AtomicBool,
    /// Wakes this connection's task when another connection has found that the agent has several processes.
    pub(crate) clone_suspected: Notify,
    /// How and why this proxy ended the connection, if it did. The first reason is kept.
    ended: OnceLock<(DisconnectReason, String)>,
}

impl AgentConnection {
    /// What carries the packets of the connection.
    #[must_use]
    pub fn transport(&self) -> PacketTransport {
        self.quic.transport()
    }

    /// The open streams of dials.
    #[must_use]
    pub fn streams(&self) -> usize {
        self.quic.streams.len()
    }

    /// Whether the agent is about to leave. It is then dialled through this connection only while it
    /// accepts dials and no other process of its name is connected.
    #[must_use]
    pub fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::Acquire)
    }

    /// The services that the agent announced.
    #[must_use]
    pub fn services(&self) -> Vec<Service> {
        self.services.lock().clone()
    }

    pub(crate) fn set_services(&self, services: Vec<Service>) {
        *self.services.lock() = services;
    }

    /// Whether the agent has announced a service with this name or alias.
    pub(crate) fn offers(&self, name: &ServiceName) -> bool {
        let services = self.services.lock();
        services.iter().any(|service| service.is_named(name))
    }

    /// Like [`Self::offers`], for one protocol. A TCP and a UDP port of Kubernetes can have the same alias.
    pub(crate) fn offers_over(&self, protocol: IpProtocol, name: &ServiceName) -> bool {
        let services = self.services.lock();
        services
            .iter()
            .any(|service| service.protocol.ip_protocol() == protocol && service.is_named(name))
    }

    /// The announced services that have an alias.
    pub(crate) fn aliased_services(&self) -> Vec<AliasedService> {
        let aliased = |service: &Service| {
            let protocol = service.protocol.ip_protocol();
            let alias = service.alias()?;
            Some(AliasedService {
                name: protocol.to(&Target::Service(service.name.clone())),
                alias: protocol.to(&Target::Service(alias)),
            })
        };
        self.services.lock().iter().filter_map(aliased).collect()
    }

    /// Whether the agent reports that this service fails its health check.
    pub(crate) fn fails_check(&self, name: &ServiceName) -> bool {
        let failing = self.failing.lock();
        failing.iter().any(|(service, _)| service == name)
    }

    /// Whether this connection can take the dials of a service that fails its check at a newer process.
    pub(crate) fn can_take_dials(&self, service: &ServiceName) -> bool {
        self.is_live()
            && !self.quic.is_silent()
            && self.offers(service)
            && !self.fails_check(service)
    }

    /// The services that fail their health checks.
    pub(crate) fn failing(&self) -> Vec<ServiceName> {
        let failing = self.failing.lock();
        failing.iter().map(|(service, _)| service.clone()).collect()
    }

    /// Replaces the list of failing services, and counts them in `gauge` until the registration ends.
    pub(crate) fn set_failing(&self, failing: Vec<ServiceName>, gauge: &IntGauge) {
        let counted = |service| (service, GaugeGuard::new(gauge));
        *self.failing.lock() = failing.into_iter().map(counted).collect();
    }

    /// How many connections to proxies the agent wants, and how many it has, if it has reported that.
    #[must_use]
    pub fn connections(&self) -> Option<(u32, u32)> {
        *self.connections.lock()
    }

    pub(crate) fn set_connections(&self, desired: u32, connected: u32) {
        *self.connections.lock() = Some((desired, connected));
    }

    pub(crate) fn has_failed_over(&self) -> bool {
        self.failed_over.load(Ordering::Relaxed)
    }

    pub(crate) fn set_failed_over(&self, failed_over: bool) {
        self.failed_over.store(failed_over, Ordering::Relaxed);
    }

    pub(crate) fn problems(&self) -> AgentProblems {
        *self.problems.lock()
    }

    /// Stores the problems that the agent reports. Returns whether they have changed.
    pub(crate) fn set_problems(&self, problems: AgentProblems) -> bool {
        std::mem::replace(&mut *self.problems.lock(), problems) != problems
    }

    pub(crate) fn config_digest(&self) -> Option<ConfigDigest> {
        *self.config_digest.lock()
    }

    pub(crate) fn set_config_digest(&self, digest: Option<ConfigDigest>) {
        *self.config_digest.lock() = digest;
    }

    pub(crate) fn set_reported_quality(&self, quality: LinkQuality) {
        *self.reported_quality.lock() = Some((Instant::now(), quality));
    }

    /// The round trip and the quality of the connection in each direction, as its two ends have recently measured them.
    pub(crate) fn link(&self) -> AgentLink {
        let reported = *self.reported_quality.lock();
        let recent = reported.filter(|(at, _)| at.elapsed() < QUALITY_AGE_MAX);
        AgentLink {
            rtt: self.quic.rtt(),
            to_agent: self.quic.quality(),
            from_agent: recent.map(|(_, quality)| quality).unwrap_or_default(),
        }
    }

    /// The lifetime of the agent's certificate: that of the connection, or a newer one that the agent has loaded
    /// since. `None` if unknown.
    pub(crate) fn certificate_lifetime(&self) -> Option<Lifetime> {
        *self.certificate_lifetime.lock()
    }

    /// Records the validity of a new certificate of the agent, in Unix seconds.
    pub(crate) fn set_certificate_lifetime(&self, not_before: Option<i64>, not_after: i64) {
        let mut lifetime = self.certificate_lifetime.lock();
        *lifetime = Some(Lifetime {
            not_before,
            not_after,
        });
    }

    /// Records that the agent is about to leave. If it still `accepts_dials`, the connection becomes a last resort.
    pub(crate) fn set_leaving(&self, accepts_dials: bool) {
        if !accepts_dials {
            self.unanswered_dials.close();
        }
        self.leaving.store(true, Ordering::Release);
    }

    pub(crate) fn set_replaced(&self, is_replaced: bool) {
        self.replaced.store(is_replaced, Ordering::Release);
    }

    /// Whether the agent has replaced the connection. It then does not count as a connection of the agent.
    pub(crate) fn is_replaced(&self) -> bool {
        self.replaced.load(Ordering::Acquire)
    }

    /// Ends the connection because the agent is no longer trusted. The agent receives the reason.
    pub(crate) fn distrust(&self, why: &str) {
        self.end(DisconnectReason::Untrusted, CloseCode::Untrusted, why);
    }

    /// Ends the connection for an operator. The agent receives the reason and may reconnect.
    pub(crate) fn kick(&self, why: &str) {
        self.end(DisconnectReason::Kicked, CloseCode::Kicked, why);
    }

    fn end(&self, reason: DisconnectReason, code: CloseCode, why: &str) {
        let _ = self.ended.set((reason, why.to_owned()));
        self.quic.close(code.code().into(), why.as_bytes());
    }

    /// How and why this proxy ended the connection, if it did.
    pub(crate) fn ended(&self) -> Option<(DisconnectReason, &str)> {
        let (reason, why) = self.ended.get()?;
        Some((*reason, why))
    }

    fn is_live(&self) -> bool {
        !self.is_leaving() && self.quic.is_open()
    }

    /// Whether the agent is about to leave, but still accepts dials. A closed tracker means that it accepts none.
    fn is_last_resort(&self) -> bool {
        self.is_leaving() && !self.unanswered_dials.is_closed() && self.quic.is_open()
    }
}

/// Orders an agent's `connections` for a dial to `target`. If that is a service which fails its check at the first one,
/// the first that [can take the dials](AgentConnection::can_take_dials) moves to the front.
pub(crate) fn prefer_passing(connections: &mut [Arc<AgentConnection>], target: &Target) {
    if let Target::Service(service) = target
        && let [first, others @ ..] = &*connections
        && let Some(index) = others
            .iter()
            .position(|other| other.can_take_dials(service))
        && first.fails_check(service)
    {
        connections[..=index + 1].rotate_right(1);
    }
}

/// The parts of an [`AgentConnection`]: the agent's hello and the QUIC connection.
pub(crate) struct NewAgentConnection {
    pub(crate) agent: AgentName,
    pub(crate) proxy: Option<NodeName>,
    pub(crate) instance: [u8; 16],
    pub(crate) version: String,
    pub(crate) host: Option<String>,
    pub(crate) is_share: bool,
    /// Whether its version takes the signed records of the deny list.
    pub(crate) keeps_denials: bool,
    pub(crate) streams_max: Option<u32>,
    pub(crate) services: Vec<Service>,
    pub(crate) failing: Vec<ServiceName>,
    pub(crate) quic: mesh_link::quic::Connection,
}

/// All connections of agents to a proxy, by the agent's name. The proxies of another cluster are listed under the name
/// of that cluster.
///
/// A connection is listed from [`Self::register`] until its [`Registration`] is dropped. That can be a little after it
/// has closed, so dials use [`Self::live`] or [`Self::reachable`], which skip closed connections.
#[derive(Debug)]
pub(crate) struct AgentConnections {
    by_agent: RwLock<ConnectionMap<AgentName, AgentConnection>>,
    next_id: AtomicU64,
    /// Rotates the connections of another cluster, so that its proxies share the load.
    turn: AtomicUsize,
    /// The number of registered connections.
    count: watch::Sender<usize>,
    metrics: Arc<ProxyMetrics>,
    node_metrics: NodeMetrics,
}

impl AgentConnections {
    pub(crate) fn new(metrics: Arc<ProxyMetrics>, node_metrics: NodeMetrics) -> Arc<Self> {
        Arc::new(Self {
            by_agent: RwLock::default(),
            next_id: AtomicU64::new(1),
            turn: AtomicUsize::new(0),
            count: watch::Sender::new(0),
            metrics,
            node_metrics,
        })
    }

    /// Adds a connection until the guard is dropped.
    pub(crate) fn register(self: &Arc<Self>, new: NewAgentConnection) -> Registration {
        let connection = Arc::new(AgentConnection {
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            agent: new.agent,
            proxy: new.proxy,
            instance: new.instance,
            version: new.version,
            host: new.host.map(Into::into),
            is_share: new.is_share,
            keeps_denials: new.keeps_denials,
            streams_max: new.streams_max,
            remote: new.quic.remote_address(),
            since: Instant::now(),
            certificate_lifetime: Mutex::new(identity::inspect(&new.quic).map(|leaf| Lifetime {
                not_before: Some(leaf.not_before),
                not_after: leaf.not_after,
            })),
            quic: TrackedConnection::new(new.quic),
            services: Mutex::new(new.services),
            failing: Mutex::default(),
            connections: Mutex::default(),
            failed_over: AtomicBool::new(false),
            problems: Mutex::default(),
            config_digest: Mutex::default(),
            reported_quality: Mutex::default(),
            leaving: AtomicBool::new(false),
            unanswered_dials: TaskTracker::new(),
            replaced: AtomicBool::new(false),
            clone_suspected: Notify::new(),
            ended: OnceLock::new(),
        });
        // Before a dial can find the connection.
        connection.set_failing(new.failing, &self.metrics.checks_failing);

        self.by_agent
            .write()
            .insert(connection.agent.clone(), connection.clone());
        self.metrics.agents.inc();
        self.count.send_modify(|count| *count += 1);
        let versions = &self.metrics.versions;
        Registration {
            _version: (!connection.agent.is_cluster())
                .then(|| versions.count(&connection.version, connection.since)),
            connections: self.clone(),
            connection,
            reason: DisconnectReason::TransportError,
        }
    }

    /// The connections through which an agent can be dialled, newest first, with silent ones last. The connections of
    /// another cluster belong to several proxies and rotate.
    pub(crate) fn live(&self, agent: &AgentName) -> Vec<Arc<AgentConnection>> {
        self.select(agent, AgentConnection::is_live)
    }

    /// The connections of processes that are about to leave and still accept dials, in the same order. They serve
    /// dials that no other process can.
    pub(crate) fn last_resorts(&self, agent: &AgentName) -> Vec<Arc<AgentConnection>> {
        self.select(agent, AgentConnection::is_last_resort)
    }

    /// The services with an alias at any process of an agent. `None` if it is not connected here, because peers do not
    /// pass aliases on.
    pub(crate) fn aliased_services(&self, agent: &NodeName) -> Option<Vec<AliasedService>> {
        let connections = self.of(&AgentName::from(agent));
        let services = connections
            .iter()
            .flat_map(|connection| connection.aliased_services());
        (!connections.is_empty()).then(|| services.collect())
    }

    /// All connections through which an agent can be dialled, in the order in which to try them.
    pub(crate) fn reachable(&self, agent: &AgentName) -> Vec<Arc<AgentConnection>> {
        let mut connections = self.live(agent);
        connections.extend(self.last_resorts(agent));
        connections
    }

    fn read(&self) -> RwLockReadGuard<'_, ConnectionMap<AgentName, AgentConnection>> {
        self.by_agent.read()
    }

    /// Returns the `wanted` connections of an agent in the order that [`Self::live`] describes.
    fn select(
        &self,
        agent: &AgentName,
        wanted: fn(&AgentConnection) -> bool,
    ) -> Vec<Arc<AgentConnection>> {
        let by_agent = self.read();
        let all = by_agent.get(agent).iter().rev();
        let mut live: Vec<_> = all
            .filter(|connection| wanted(connection))
            .cloned()
            .collect();
        drop(by_agent);
        if agent.is_cluster() && !live.is_empty() {
            let turn = self.turn.fetch_add(1, Ordering::Relaxed) % live.len();
            live.rotate_left(turn);
        }
        // Moves the silent connections to the end. The sort is stable, so the order is otherwise kept.
        live.sort_by_key(|connection| connection.quic.is_silent());
        live
    }

    /// Whether the agent can be dialled here, but only through silent connections.
    pub(crate) fn is_silent(&self, agent: &AgentName) -> bool {
        let connections = self.reachable(agent);
        !connections.is_empty()
            && connections
                .iter()
                .all(|connection| connection.quic.is_silent())
    }

    /// Whether the agent is connected and about to leave. A replaced connection is marked as leaving too, but does not
    /// count, because its agent stays.
    pub(crate) fn is_leaving(&self, agent: &AgentName) -> bool {
        let connections = self.of(agent);
        connections
            .iter()
            .any(|connection| connection.is_leaving() && !connection.is_replaced())
    }

    /// Whether the agent has a connection here that it has not replaced.
    pub(crate) fn has(&self, agent: &AgentName) -> bool {
        self.read()
            .get(agent)
            .iter()
            .any(|connection| !connection.is_replaced())
    }

    /// All connections of an agent, the newest one first.
    pub(crate) fn of(&self, agent: &AgentName) -> Vec<Arc<AgentConnection>> {
        self.read().get(agent).iter().rev().cloned().collect()
    }

    /// The connected agents of this cluster, without other clusters.
    pub(crate) fn names(&self) -> Vec<NodeName> {
        self.read().names().filter_map(AgentName::node).collect()
    }

    /// Those of [`Self::names`] that begin with `prefix`.
    pub(crate) fn names_with_prefix(&self, prefix: &str) -> Vec<NodeName> {
        self.read()
            .names_with_prefix(prefix)
            .filter_map(AgentName::node)
            .collect()
    }

    /// Adds [`Self::names`] to a list, whose memory the caller can reuse.
    pub(crate) fn add_names_to(&self, names: &mut Vec<NodeName>) {
        names.extend(self.read().names().filter_map(AgentName::node));
    }

    /// The certificates of connected agents that expire soon after `now`, in Unix seconds. Of an agent's several
    /// processes, the certificate that ends first counts.
    pub(crate) fn expiring_certificates(&self, now: i64) -> BTreeMap<NodeName, Lifetime> {
        let by_agent = self.read();
        let expiring = |agent: &AgentName| {
            let first = by_agent
                .get(agent)
                .iter()
                // A leaving process may have been replaced because of its certificate.
                .filter(|connection| !connection.is_leaving())
                .filter_map(|connection| connection.certificate_lifetime())
                .filter(|lifetime| lifetime.warning(now).is_some())
                .min_by_key(|lifetime| lifetime.not_after)?;
            Some((agent.node()?, first))
        };
        by_agent.names().filter_map(expiring).collect()
    }

    /// Subscribes to the number of connections.
    pub(crate) fn count(&self) -> watch::Receiver<usize> {
        self.count.subscribe()
    }

    /// Completes when at most `max` connections are open.
    pub(crate) async fn at_most(&self, max: usize) {
        let mut count = self.count();
        // Cannot fail: `self` owns the sender.
        let _ = count.wait_for(|count| *count <= max).await;
    }

    /// All connections, by name and then oldest first.
    pub(crate) fn all(&self) -> Vec<Arc<AgentConnection>> {
        self.read().all()
    }
}

/// Keeps a connection in [`AgentConnections`] until dropped, and counts its end exactly once.
#[derive(Debug)]
pub(crate) struct Registration {
    connections: Arc<AgentConnections>,
    pub(crate) connection: Arc<AgentConnection>,
    /// The reason that the metrics count on drop. It is a transport error until the owner sets another one.
    pub(crate) reason: DisconnectReason,
    /// Counts the connection in the metric of the agents' versions.
    _version: Option<GaugeGuard>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.connections
            .by_agent
            .write()
            .remove(&self.connection.agent, &self.connection);
        self.connection
            .quic
            .count_packets(&self.connections.node_metrics);
        self.connection.failing.lock().clear();
        self.connections.metrics.agents.dec();
        self.connections.count.send_modify(|count| *count -= 1);
        self.connections.metrics.disconnected(self.reason);
    }
}
