//! Locates agents: at this proxy, at a peer (another proxy of the cluster), or nowhere.
//!
//! A user can ask any proxy for any agent, but an agent is connected to only some of them. The directory holds what
//! this proxy knows about that. The tasks that serve agents (`clients/`) and peers (`peers/`) write to it. The router
//! reads it for each dial, and the admin API for its reports. A proxy *holds* an agent if the agent is connected to it.
//!
//! | file | contents |
//! |---|---|
//! | `agent_connection.rs` | the agents at this proxy |
//! | `route_tables.rs` | the agents at its peers |
//! | `absent.rs` | the agents that have disconnected, or are missing, and their file |
//! | `presence.rs` | which agents are online, for the events of an embedding program |
//! | `known_services.rs` | the services that each agent has announced last |
//! | `agent_changes.rs` | the events that can change the result of a dial to an agent |
//! | `members.rs`, `peer_links.rs` | the members of the mesh; the open connections to them |
//! | `silent_agents.rs`, `failing_services.rs` | what a peer has reported about the state of its agents |
//! | `round_trips.rs` | how far the agents are from a peer |
//! | `clones.rs` | the addresses of processes that share an identity |

pub(crate) mod absent;
pub(crate) mod agent_changes;
pub(crate) mod agent_connection;
pub(crate) mod clones;
pub(crate) mod failing_services;
pub(crate) mod known_services;
pub(crate) mod members;
pub(crate) mod peer_links;
pub(crate) mod presence;
pub(crate) mod round_trips;
pub(crate) mod route_tables;
pub(crate) mod silent_agents;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mesh_io::changes::Changes;
use mesh_io::clock::WallClock;
use mesh_proto::name::{AgentName, NodeName};

use self::absent::{AbsentAgents, DisconnectCause};
use self::agent_changes::AgentChanges;
use self::agent_connection::AgentConnections;
use self::clones::OwnClones;
use self::known_services::{Announcements, KnownServices};
use self::presence::Presence;
use self::route_tables::{RouteKind, RouteTable};
use crate::context::lifecycle::{Lifecycle, Phase};
use crate::context::metrics::ProxyMetrics;

/// The interval between counts of the missing agents.
const COUNT_INTERVAL: Duration = Duration::from_secs(5);

/// The interval at which the services of agents that are no longer known are removed.
const PRUNE_INTERVAL: Duration = Duration::from_secs(600);

/// How many agents at peers are read from the route table at once. Its lock is held meanwhile, which delays new routes.
const ROUTES_PER_PAGE: usize = 1_000;

/// The known locations of agents and of other clusters, whose proxies connect as an agent with the cluster's name.
///
/// All tasks of a proxy share one directory. Each part has its own lock, so a method that reads several parts does not
/// see them at one instant. What it knows about peers can lag behind their state.
#[derive(Debug)]
pub(super) struct AgentDirectory {
    /// The agents at this proxy.
    pub(super) connections: Arc<AgentConnections>,
    /// Which proxy holds which agent: see [`mesh_proto::routes`].
    pub(super) agent_routes: Arc<RouteTable>,
    /// The same for other clusters.
    cluster_routes: Arc<RouteTable>,
    pub(super) absent: AbsentAgents,
    pub(super) services: KnownServices,
    pub(super) changes: AgentChanges,
    /// Notified when an agent at this proxy reports a different set of problems.
    pub(super) problem_changes: Changes,
    /// The agents at this proxy whose identity several processes use.
    pub(super) clones: Arc<OwnClones>,
    presence: Presence,
}

impl AgentDirectory {
    /// `epoch` is the number of this start of the proxy, with which it labels its routes.
    pub(super) fn new(
        connections: Arc<AgentConnections>,
        epoch: u64,
        absent: AbsentAgents,
    ) -> Self {
        Self {
            connections,
            agent_routes: Arc::new(RouteTable::new(epoch, RouteKind::Agents)),
            cluster_routes: Arc::new(RouteTable::new(epoch, RouteKind::Clusters)),
            absent,
            services: KnownServices::default(),
            changes: AgentChanges::new(),
            problem_changes: Changes::default(),
            clones: Arc::default(),
            presence: Presence::default(),
        }
    }

    pub(super) fn routes(&self, kind: RouteKind) -> &Arc<RouteTable> {
        match kind {
            RouteKind::Agents => &self.agent_routes,
            RouteKind::Clusters => &self.cluster_routes,
        }
    }

    /// The table that has the routes to `agent`, which may be the name of a cluster.
    pub(super) fn routes_of(&self, agent: &AgentName) -> &Arc<RouteTable> {
        self.routes(if agent.is_cluster() {
            RouteKind::Clusters
        } else {
            RouteKind::Agents
        })
    }

    /// The ids of an agent's connected processes, here and at peers.
    pub(super) fn instances(&self, agent: &AgentName) -> BTreeSet<[u8; 16]> {
        let here = self.connections.live(agent);
        let there = self.routes_of(agent).instances(agent);
        here.iter()
            .map(|connection| connection.instance)
            .chain(there.into_iter().map(|(_, instance)| instance))
            .collect()
    }

    /// Whether an agent is connected, here or at a peer.
    pub(super) fn is_connected(&self, agent: &AgentName) -> bool {
        self.connections.has(agent) || !self.routes_of(agent).holders(agent).is_empty()
    }

    /// The agents of the cluster that are connected, offline or expected.
    pub(super) fn all_agents(&self) -> BTreeSet<NodeName> {
        let mut agents = BTreeSet::clone(&self.absent.expected());
        // The offline agents are read before and after the others, so that one that moves between both is not missed.
        agents.extend(self.absent.disconnected());
        agents.extend(self.connections.names());
        agents.extend(self.agents_at_peers());
        agents.extend(self.absent.disconnected());
        agents
    }

    fn agents_at_peers(&self) -> Vec<NodeName> {
        let mut agents = Vec::new();
        let mut page = self.agent_routes.agents(None, ROUTES_PER_PAGE);
        while let Some(last) = page.last() {
            agents.extend(page.iter().filter_map(AgentName::node));
            page = self.agent_routes.agents(Some(last), ROUTES_PER_PAGE);
        }
        agents
    }

    /// Records the services of the connection that gets the agent's dials at this proxy, if there is one.
    pub(super) fn remember_services(&self, agent: &AgentName, now: i64) {
        if let Some(name) = agent.node()
            && let Some(connection) = self.connections.live(agent).first()
            && self.services.announce(name, &connection.services(), now)
        {
            self.absent.changes.notify();
        }
    }

    /// Adds the services that a peer knows.
    pub(super) fn import_services(&self, announcements: Announcements, now: i64) {
        if self.services.import(announcements, now) {
            self.absent.changes.notify();
        }
    }

    /// Removes the services of forgotten and temporary agents. Never completes.
    pub(super) async fn prune_services(self: Arc<Self>, clock: WallClock) {
        loop {
            // The services of a new agent can arrive before its route, so recent ones stay.
            let start = clock.unix_time();
            tokio::time::sleep(PRUNE_INTERVAL).await;
            self.services.prune(&self.all_agents(), start);
        }
    }

    /// The agents that the config expects and that no proxy of the cluster holds, as far as this one knows.
    pub(super) fn missing_agents(&self) -> Vec<NodeName> {
        let expected = self.absent.expected();
        expected
            .iter()
            .filter(|name| !self.is_connected(&AgentName::from(*name)))
            .cloned()
            .collect()
    }

    /// Removes all routes of the peer `owner`, and records a disconnect for each agent that only this peer held.
    /// Nothing has arrived from the peer for the time `quiet`.
    pub(super) fn forget_routes(&self, owner: &NodeName, quiet: Duration) {
        let orphaned = self.agent_routes.only_at(owner);
        self.agent_routes.forget(owner);
        self.cluster_routes.forget(owner);
        for agent in orphaned {
            self.changes.notify(&agent);
            self.lost_at_peer(&agent, owner, DisconnectCause::WithPeer, quiet);
        }
        // The copy of the peer's routes may have been incomplete.
        self.update_all_presence();
    }

    /// Records the disconnect of an agent from a peer, unless it is connected elsewhere. Nothing is recorded for the
    /// name of another cluster.
    pub(super) fn lost_at_peer(
        &self,
        agent: &AgentName,
        peer: &NodeName,
        cause: DisconnectCause,
        quiet: Duration,
    ) {
        if let Some(name) = agent.node()
            && !self.is_connected(agent)
        {
            self.absent.lost(name, peer, cause, quiet);
            self.update_presence(agent);
        }
    }

    /// Updates the metrics of [missing agents](Self::missing_agents). Pauses while the proxy joins, because it does not
    /// know the agents of its peers yet. Never completes.
    pub(super) async fn count_missing(
        self: Arc<Self>,
        lifecycle: Arc<Lifecycle>,
        metrics: Arc<ProxyMetrics>,
    ) {
        let mut expected = self.absent.watch_expected();
        loop {
            lifecycle.wait_for(|phase| phase != Phase::Joining).await;
            let expected_count = expected.borrow_and_update().len();
            metrics.set_missing_agents(&self.missing_agents(), expected_count);
            tokio::select! {
                biased;
                _ = expected.changed() => {}
                () = tokio::time::sleep(COUNT_INTERVAL), if expected_count > 0 => {}
            }
        }
    }
}
