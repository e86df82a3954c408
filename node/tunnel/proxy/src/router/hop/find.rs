//! Finds the hops towards an agent: its connections here, and the peers that hold one.
//!
//! A peer *claims* an agent by announcing it to the other proxies, and [`HopFinder::claimants`] orders those peers for
//! the search of a dial. But a peer does not claim an agent that has just connected or is about to leave. If the claims
//! lead nowhere, the search therefore calls [`HopFinder::query_peers`], which sends `Open::Find` to all other peers.
//!
//! The same frame can make a peer check that the agent still answers. Open streams use that before they leave a silent
//! path ([`HopFinder::answers_on`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mesh_link::quic::TunnelStream;
use mesh_link::quic::frames::FrameReader;
use mesh_proto::name::{AgentName, NodeName};
use mesh_proto::target::Target;
use mesh_proto::wire::{Answer, MemberState, Open, OpenFind};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use super::NextHop;
use crate::context::environment::Environment;
use crate::directory::AgentDirectory;
use crate::directory::agent_connection::prefer_passing;
use crate::directory::members::SharedMembership;
use crate::directory::peer_links::{PeerLink, PeerLinks};
use crate::router::{DialRequest, SearchScope};

/// The time limit for the answers of all peers to one query.
const FIND_DEADLINE: Duration = Duration::from_secs(1);

/// How long the result of a query is cached, so that frequent dials of one name do not start a query each.
const RESULT_TTL: Duration = Duration::from_secs(1);

/// The maximum number of cached results.
const RESULTS_MAX: usize = 1024;

/// The maximum number of concurrent queries.
const LOOKUPS_MAX: usize = 64;

/// The maximum number of concurrent checks of paths. All streams of a dead peer need one at the same time.
const CHECKS_MAX: usize = 256;

/// Round-trip times within one step count as the same distance, so that peers at one location share the load.
const DISTANCE_STEP: Duration = Duration::from_millis(10);

/// Lists the hops towards an agent, from the directory and from queries to peers.
///
/// It opens no stream for a dial, and checks no permission. A hop in its results can fail at any time.
#[derive(Debug)]
pub(crate) struct HopFinder {
    env: Arc<Environment>,
    directory: Arc<AgentDirectory>,
    membership: Arc<SharedMembership>,
    pub(crate) links: Arc<PeerLinks>,
    lookups: PeerLookups,
}

impl HopFinder {
    pub(in crate::router) fn new(
        env: Arc<Environment>,
        directory: Arc<AgentDirectory>,
        membership: Arc<SharedMembership>,
        links: Arc<PeerLinks>,
    ) -> Self {
        Self {
            env,
            directory,
            membership,
            links,
            lookups: PeerLookups::new(),
        }
    }

    /// Returns the known hops towards an agent, in the order in which to try them for `target`.
    ///
    /// The *last resorts* at the end are the connections here of processes that are about to leave.
    pub(in crate::router) fn hops(
        &self,
        name: &AgentName,
        scope: SearchScope,
        target: Option<&Target>,
    ) -> Vec<NextHop> {
        let connections = &self.directory.connections;
        let mut live = connections.live(name);
        if let Some(target) = target {
            prefer_passing(&mut live, target);
        }
        let mut hops: Vec<_> = live.into_iter().map(NextHop::Agent).collect();
        if scope == SearchScope::Mesh {
            hops.extend(self.claimants(name).into_iter().map(NextHop::Peer));
        }
        hops.extend(
            connections
                .last_resorts(name)
                .into_iter()
                .map(NextHop::Agent),
        );
        hops
    }

    /// Returns the hops that are not silent, and lead to a process that can serve `request`.
    pub(in crate::router) fn usable_hops(
        &self,
        agent: &AgentName,
        request: &DialRequest,
        scope: SearchScope,
    ) -> Vec<NextHop> {
        let mut hops = self.hops(agent, scope, Some(&request.target));
        hops.retain(|hop| !hop.is_silent(agent));
        if let Some(instance) = instance(agent, request) {
            let at_peers = self.directory.routes_of(agent).instances(agent);
            hops.retain(|hop| match hop {
                NextHop::Agent(connection) => connection.instance == instance,
                NextHop::Peer(link) => at_peers.contains(&(link.name.clone(), instance)),
            });
        }
        hops
    }

    /// Returns the hop that carries `stream`, or `None` if its connection is no longer listed.
    pub(in crate::router) fn hop_of(
        &self,
        agent: &AgentName,
        stream: &TunnelStream,
    ) -> Option<NextHop> {
        // The stream does not store its hop, so this looks for the connection that carries it. That includes the
        // *superfluous* connections to peers: duplicates that new dials no longer use.
        let here = self.directory.connections.of(agent);
        let peers = std::iter::once_with(|| self.links.including_superfluous()).flatten();
        here.into_iter()
            .map(NextHop::Agent)
            .chain(peers.map(NextHop::Peer))
            .find(|hop| stream.is_on(hop.connection()))
    }

    /// Returns the connected peers that claim an agent, in the order in which to try them. The criteria, the most
    /// important first:
    ///
    /// - Peers that answer come before *silent* ones, whose path to the agent is open but does not answer.
    /// - Peers that stay come before draining ones.
    /// - A shorter round trip to the agent, through the peer, comes first.
    /// - Equal peers take turns.
    pub(crate) fn claimants(&self, agent: &AgentName) -> Vec<Arc<PeerLink>> {
        let holders = self.directory.routes_of(agent).holders(agent);
        let turn = self.lookups.turn.fetch_add(1, Ordering::Relaxed);
        let mut claimants: Vec<_> = holders
            .iter()
            .enumerate()
            .filter_map(|(index, name)| {
                let link = self.links.best(name)?;
                let round_trip = link.connection.rtt() + link.round_trips.of(agent);
                let distance = round_trip.as_nanos() / DISTANCE_STEP.as_nanos();
                let leaves = self.membership.state(name) == Some(MemberState::Draining);
                let in_turn = (index + turn) % holders.len().max(1);
                Some(((link.is_silent_for(agent), leaves, distance, in_turn), link))
            })
            .collect();
        claimants.sort_by_key(|(key, _)| *key);
        claimants.into_iter().map(|(_, link)| link).collect()
    }

    /// Queries all peers except `tried` in parallel. Returns the first one that holds the agent, or `None`.
    pub(in crate::router) async fn query_peers(
        &self,
        agent: &AgentName,
        tried: &BTreeSet<NodeName>,
        until: Instant,
    ) -> Option<Arc<PeerLink>> {
        // A cached failure is returned as it is. A cached peer is of use only if this dial has not tried it, and it is
        // still connected.
        match self.lookups.recent(agent) {
            Some(None) => return None,
            Some(Some(peer)) if !tried.contains(&peer) => {
                let link = self.links.best(&peer);
                if link.is_some() {
                    return link;
                }
            }
            Some(Some(_)) | None => {}
        }

        let limit = Instant::now() + FIND_DEADLINE;
        let until = until.min(limit);
        // A query that got no permit is not cached as a failure: a flood of queries must not hide an agent.
        let running = tokio::time::timeout_at(until, self.lookups.running.acquire());
        let Ok(Ok(_running)) = running.await else {
            return None;
        };

        let query = async {
            let mut answers: FuturesUnordered<_> = self
                .links
                .all()
                .into_iter()
                .filter(|link| !tried.contains(&link.name) && !link.connection.is_silent())
                .map(|link| async move {
                    let holds = self.holds(&link, find(agent)).await;
                    holds.then_some(link)
                })
                .collect();
            while let Some(answer) = answers.next().await {
                if answer.is_some() {
                    return answer;
                }
            }
            None
        };
        let found = match tokio::time::timeout_at(until, query).await {
            Ok(found) => found,
            // Only this dial has run out of time. A cached failure would hide the agent from dials that have more.
            Err(_) if until < limit => return None,
            Err(_) => None,
        };

        let peer = found.as_ref().map(|link| link.name.clone());
        self.lookups.record(agent, peer);
        found
    }

    /// Probes `agent` on `hop`, and returns whether it has answered. A peer probes its own connection to the agent; for
    /// a resumable stream, only the one to the process that holds the stream of `request`.
    pub(in crate::router) async fn answers_on(
        &self,
        hop: &NextHop,
        agent: &AgentName,
        request: &DialRequest,
    ) -> bool {
        match hop {
            NextHop::Agent(connection) => connection.quic.answers().await,
            NextHop::Peer(link) => {
                let instance = instance(agent, request);
                let _running = self.lookups.checking.acquire().await;
                self.holds(link, find(agent).checking_path(instance)).await
            }
        }
    }

    /// Asks a peer whether it holds an agent. Returns `false` if the stream fails. The caller must limit the time.
    async fn holds(&self, link: &PeerLink, find: OpenFind) -> bool {
        let request = async {
            let (mut send, mut recv) = link.connection.open_bi().await.ok()?;
            let open = self.env.hooks.encode(&Open::Find(find));
            send.write_all(&open.ok()?).await.ok()?;
            let _ = send.finish();
            FrameReader::default().next::<Answer>(&mut recv).await.ok()
        };
        matches!(request.await, Some(Answer::Opened(_)))
    }
}

/// The cache and the limits of the queries for agents that no peer claims. All dials of a proxy share them.
#[derive(Debug)]
struct PeerLookups {
    /// For each agent, the time of the last query and the peer that holds the agent, or `None` if no peer was found.
    results: Mutex<BTreeMap<AgentName, (Instant, Option<NodeName>)>>,
    /// One permit for each query of all peers.
    running: Semaphore,
    /// One permit for each check of a path.
    checking: Semaphore,
    /// Rotates the order of claimants that are otherwise equal.
    turn: AtomicUsize,
}

impl PeerLookups {
    fn new() -> Self {
        Self {
            results: Mutex::default(),
            running: Semaphore::new(LOOKUPS_MAX),
            checking: Semaphore::new(CHECKS_MAX),
            turn: AtomicUsize::new(0),
        }
    }

    /// Returns the cached result unless it has expired. `Some(None)` means that the last query found no peer.
    fn recent(&self, agent: &AgentName) -> Option<Option<NodeName>> {
        let results = self.results.lock();
        let (at, found) = results.get(agent)?;
        (at.elapsed() < RESULT_TTL).then(|| found.clone())
    }

    /// Caches the result of a query, unless the cache is full of results that have not expired.
    fn record(&self, agent: &AgentName, found: Option<NodeName>) {
        let mut results = self.results.lock();
        if results.len() >= RESULTS_MAX {
            results.retain(|_, (at, _)| at.elapsed() < RESULT_TTL);
        }
        if results.len() < RESULTS_MAX {
            results.insert(agent.clone(), (Instant::now(), found));
        }
        debug_assert!(results.len() <= RESULTS_MAX);
    }
}

/// For a resumable stream, returns the agent process that holds it, which alone can serve `request`. Returns `None` for
/// an agent of another cluster, because only that cluster knows the processes.
fn instance(agent: &AgentName, request: &DialRequest) -> Option<[u8; 16]> {
    request
        .resumption
        .as_ref()
        .filter(|_| !agent.is_cluster())?
        .instance()
}

fn find(agent: &AgentName) -> OpenFind {
    OpenFind {
        agent: agent.clone(),
        ext: Vec::new(),
    }
}
