//! The reports of the admin API about a proxy.
//!
//! Most files are named after their route or command, such as `agents.rs` and `explain.rs`. `whole_mesh/` combines the
//! reports of all proxies, and `view.rs` limits them for a user without the right `read`.

mod access_list;
mod acme_retry;
mod agents;
mod deny;
mod events;
mod explain;
mod explain_access;
mod explain_backend;
mod fleet;
mod handle;
mod problems;
mod services;
mod shared_config;
mod sites;
mod sso;
mod steps;
mod streams;
mod traffic;
mod user_ingresses;
mod users;
mod view;
mod whole_mesh;

use std::collections::BTreeSet;
use std::str::FromStr;
use std::sync::Arc;

use mesh_api::admin_api::{
    Expiry, Peer, PeerConnection, PeerConnectionFields, PeerFields, Problem, ProxyStatus,
    RefusedDials, Route, RouteEntry, RouteEntryFields, RouteFields, SessionReport,
    SessionReportFields, Status, StatusFields, Traffic,
};
use mesh_config::ListenRange;
use mesh_io::live::Live;
use mesh_proto::actor::Actor;
use mesh_proto::grant::{InvalidPattern, Permission};
use mesh_proto::name::{AgentName, InvalidName, NodeName};

pub use self::events::{Event, Events};
pub use self::explain::ExplainQuery;
pub use self::explain_access::AccessQuery;
pub use self::handle::Reports;
pub use self::sites::SitesReport;
pub use self::traffic::UsageReport;
pub use self::view::View;
pub use self::whole_mesh::{DiscoveryError, MeshOverview, PeerOverviews, Reader};
use crate::clients::users::UserConnections;
use crate::context::environment::Environment;
use crate::context::lifecycle::{Lifecycle, Phase};
use crate::context::member_state::{is_active, state_name};
use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;
use crate::directory::agent_connection::AgentConnection;
use crate::directory::members::SharedMembership;
use crate::directory::peer_links::{PeerLink, PeerLinks};
use crate::edge::Edge;
use crate::health::sites::SiteHealth;
use crate::peers::comparison::Comparison;
use crate::peers::history::History;
use crate::peers::peer_addresses;
use crate::peers::reads::PeerReader;
use crate::peers::snapshots::Snapshots;
use crate::router::Router;
use crate::site_certificates::SiteCertificates;
use crate::tunnels::Resources;

/// A parameter of the request is invalid.
#[derive(Debug, thiserror::Error)]
pub enum InvalidQuery {
    /// The pattern of agent names.
    #[error("agent: {0}")]
    Agent(InvalidPattern),
    /// The pattern of principals.
    #[error("principal: {0}")]
    Principal(InvalidPattern),
    /// The name after which the answer begins.
    #[error("after: {0}")]
    After(InvalidName),
}

/// Creates reports about a running proxy.
#[derive(Debug, Clone)]
pub struct ProxyReporter {
    pub(super) env: Arc<Environment>,
    pub(super) settings: Arc<ProxySettings>,
    pub(super) lifecycle: Arc<Lifecycle>,
    pub(super) directory: Arc<AgentDirectory>,
    pub(super) membership: Arc<SharedMembership>,
    pub(super) links: Arc<PeerLinks>,
    pub(super) peer_reader: Arc<PeerReader>,
    pub(super) users: Arc<UserConnections>,
    pub(super) router: Arc<Router>,
    /// The tunnel resources, if the node has a store.
    pub(super) tunnels: Option<Arc<Resources>>,
    pub(super) edge: Arc<dyn Edge>,
    pub(super) certificates: Arc<dyn SiteCertificates>,
    pub(super) ingress_addrs: Arc<Live<Vec<ListenRange>>>,
    /// The problem of the state directory, if the last write failed.
    pub(super) state_problem: Arc<Live<Option<Problem>>>,
    pub(super) comparison: Arc<Comparison>,
    pub(super) history: Arc<History>,
    pub(super) snapshots: Arc<Snapshots>,
    /// The problem of uneven shares, while it lasts.
    pub(super) imbalance: Arc<Live<Option<Problem>>>,
    /// The latest sample of the sites.
    pub(super) sites: Arc<Live<Vec<SiteHealth>>>,
    /// The same of the `tcp` and `udp` ingresses.
    pub(super) ports: Arc<Live<Vec<SiteHealth>>>,
    /// Whether the directory had all agents of the cluster after the last copy from the peers.
    pub(super) discovery_state: Arc<Live<Result<(), DiscoveryError>>>,
    /// Whether the proxy has loaded the offline agents of an earlier run.
    pub(super) has_agents_file: bool,
}

impl ProxyReporter {
    /// The proxy's name.
    pub fn name(&self) -> NodeName {
        self.settings.name.clone()
    }

    /// The summary of `mesh status`.
    pub fn status(&self) -> Status {
        let config = self.settings.config();
        let common = &config.common;
        let connections = self.directory.connections.all();
        let in_use = connections
            .iter()
            .filter(|connection| !connection.is_replaced());
        let agents: BTreeSet<_> = in_use.map(|connection| &connection.agent).collect();
        let members = self.membership.members();
        let active_peers = || members.iter().filter(|known| is_active(known.state));
        let (phase, phase_age) = self.lifecycle.phase_with_age();
        let missing = self.missing_agents();
        let (ingresses, tunnels) = (self.ingress_addrs.now(), self.tunnels.as_deref());
        StatusFields {
            role: "proxy".into(),
            name: common.name.to_string(),
            cluster: common.cluster.to_string(),
            version: env!("CARGO_PKG_VERSION").into(),
            state: match phase {
                Phase::Joining => "joining",
                Phase::Serving => "serving",
                Phase::Notice => "notice",
                Phase::Draining => "draining",
            }
            .into(),
            state_seconds: Some(phase_age.as_secs_f64()),
            uptime_seconds: self.lifecycle.started.elapsed().as_secs_f64(),
            config_loads: Some(self.env.node_metrics.config_loads()),
            config_digest: self
                .env
                .node_metrics
                .config_digest()
                .map(|digest| digest.to_string()),
            problems: self.problems_among(&members, &missing),
            certificates: self.env.node_metrics.expiries(self.env.clock.unix_time()),
            proxy: Some(ProxyStatus {
                group: config.group.to_string(),
                generation: config.generation.0,
                epoch: self.membership.start().epoch,
                agents: agents.len(),
                sessions: connections.len(),
                agents_expected: self.directory.absent.expected().len(),
                agents_missing: missing.len(),
                // The connection to a dead peer stays open until its idle timeout.
                peers_connected: active_peers()
                    .filter(|peer| !self.links.of(&peer.profile.name).is_empty())
                    .count(),
                peers_known: active_peers().count(),
                streams: self.env.metrics.traffic.open_streams(),
                ingresses: ingresses.iter().map(ToString::to_string).collect(),
                store: tunnels.map(Resources::store_report),
                tunnels: tunnels.map(Resources::by_state).unwrap_or_default(),
            }),
            agent: None,
        }
        .build()
    }

    /// The tunnel resources, if the node has a store.
    pub fn tunnels(&self) -> Option<&Arc<Resources>> {
        self.tunnels.as_ref()
    }

    /// Whether the policy permits this to a principal.
    pub fn may(&self, actor: &Actor, may: Permission) -> bool {
        let policy = self.settings.policy();
        // The grants may be outdated, but the status of the mesh must show why.
        let is_closed = may != Permission::Read && self.lifecycle.closure().is_some();
        !is_closed && policy.of(&actor.principal, &actor.attributes).may(may)
    }

    /// All other proxies, ordered by name.
    pub fn peers(&self) -> Vec<Peer> {
        self.membership
            .members()
            .into_iter()
            .map(|known| {
                let profile = known.profile;
                let link = self.links.best(&profile.name);
                PeerFields {
                    connection: link.as_deref().map(peer_connection),
                    config_differs: link
                        .filter(|_| profile.group == self.settings.config().group)
                        .map(|link| link.config_differences(self.settings.config_digests()))
                        .unwrap_or_default(),
                    routes: self
                        .directory
                        .agent_routes
                        .copy_head(&profile.name)
                        .map(|head| head.count),
                    last_error: self.links.failure(profile.name.as_str()),
                    name: profile.name.to_string(),
                    group: profile.group.to_string(),
                    generation: profile.generation.0,
                    epoch: profile.epoch,
                    state: state_name(known.state).into(),
                    state_seconds: self.membership.age(known.since).as_secs_f64(),
                    addresses: peer_addresses(&profile).to_vec(),
                }
                .build()
            })
            .collect()
    }

    /// The transferred bytes, and the results of dials.
    pub fn traffic(&self) -> Traffic {
        Traffic {
            dials: self.env.metrics.dials(),
            streams: self.env.metrics.traffic.open_streams(),
            ..self.env.node_metrics.traffic()
        }
    }

    /// The recently refused dials, the latest first.
    pub fn refusals(&self) -> Vec<RefusedDials> {
        self.router.refusals.report()
    }

    /// The proxies to which an agent is connected.
    pub fn route(&self, agent: &AgentName) -> Route {
        RouteFields {
            agent: agent.to_string(),
            holders: self.holders(agent, &self.directory.connections.reachable(agent)),
        }
        .build()
    }

    /// The proxies to which an agent is connected: first this one with `connections`, then the others in the order in
    /// which dials try them.
    fn holders(&self, agent: &AgentName, connections: &[Arc<AgentConnection>]) -> Vec<RouteEntry> {
        let mut holders = Vec::new();
        if !connections.is_empty() {
            let instances: BTreeSet<_> = connections
                .iter()
                .map(|connection| connection.instance)
                .collect();
            holders.push(
                RouteEntryFields {
                    proxy: self.settings.name.to_string(),
                    here: true,
                    reachable: true,
                    instances: instances.iter().map(hex).collect(),
                    sessions: connections
                        .iter()
                        .map(|connection| report(connection, self.env.clock.unix_time()))
                        .collect(),
                }
                .build(),
            );
        }
        let claims = self.directory.routes_of(agent).instances(agent);
        if claims.is_empty() {
            return holders;
        }
        let reachable = self.router.finder.claimants(agent);
        let mut order: Vec<NodeName> = reachable.iter().map(|link| link.name.clone()).collect();
        for (owner, _) in &claims {
            if !order.contains(owner) {
                order.push(owner.clone());
            }
        }
        for owner in order {
            holders.push(
                RouteEntryFields {
                    here: false,
                    reachable: reachable.iter().any(|link| link.name == owner),
                    instances: claims
                        .iter()
                        .filter(|(of, _)| *of == owner)
                        .map(|(_, instance)| hex(instance))
                        .collect(),
                    sessions: Vec::new(),
                    proxy: owner.to_string(),
                }
                .build(),
            );
        }
        holders
    }
}

fn peer_connection(link: &PeerLink) -> PeerConnection {
    PeerConnectionFields {
        remote: link.connection.remote_address().to_string(),
        transport: link.connection.transport().as_str().into(),
        age_seconds: link.since.elapsed().as_secs_f64(),
        rtt_seconds: link.connection.rtt().as_secs_f64(),
        streams: link.connection.streams.len(),
    }
    .build()
}

/// `now` is in Unix seconds.
fn report(connection: &AgentConnection, now: i64) -> SessionReport {
    let link = connection.link();
    SessionReportFields {
        id: connection.id,
        remote: connection.quic.remote_address().to_string(),
        transport: connection.transport().as_str().into(),
        version: connection.version.clone(),
        proxy: connection.proxy.as_ref().map(ToString::to_string),
        age_seconds: connection.since.elapsed().as_secs_f64(),
        rtt_seconds: link.rtt.as_secs_f64(),
        loss_ratio: link.to_agent.loss_ratio(),
        rate_bytes_per_second: link.to_agent.bytes_per_second.map(u64::from),
        agent_loss_ratio: link.from_agent.loss_ratio(),
        agent_rate_bytes_per_second: link.from_agent.bytes_per_second.map(u64::from),
        instance: hex(&connection.instance),
        streams: connection.streams(),
        leaving: connection.is_leaving(),
        certificate: connection
            .certificate_lifetime()
            .map(|lifetime| Expiry::new(lifetime.not_after, now)),
    }
    .build()
}

/// Parses an optional parameter of a request.
fn parse<T: FromStr>(text: Option<&String>) -> Result<Option<T>, T::Err> {
    text.map(|text| text.parse()).transpose()
}

fn hex(bytes: &[u8; 16]) -> String {
    format!("{:032x}", u128::from_be_bytes(*bytes))
}
