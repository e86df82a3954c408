//! Finds the peers that hold a connection of an agent.
//!
//! A peer *claims* an agent by announcing it to the other proxies, and [`Router::claimants`] orders those peers for the
//! search of a dial. But a peer does not claim an agent that has just connected or is about to leave. If the claims
//! lead nowhere, the search therefore calls [`Router::query_peers`], which sends `Open::Find` to all other peers.
//!
//! The same frame can make a peer check that the agent still answers. Open streams use that before they leave a silent
//! path ([`Router::answers_at`]).

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mesh_link::quic::frames::FrameReader;
use mesh_proto::name::{AgentName, NodeName};
use mesh_proto::wire::{Answer, MemberState, Open, OpenFind};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::directory::peer_links::PeerLink;
use crate::router::Router;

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

/// The cache and the limits of the queries for agents that no peer claims. All dials of a proxy share them.
#[derive(Debug)]
pub(in crate::router) struct PeerLookups {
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
    pub(in crate::router) fn new() -> Self {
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

impl Router {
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

    /// Makes the peer probe its connection to `agent`, and returns whether the agent has answered. With an `instance`,
    /// only that process of the agent counts.
    pub(in crate::router) async fn answers_at(
        &self,
        link: &PeerLink,
        agent: &AgentName,
        instance: Option<[u8; 16]>,
    ) -> bool {
        let _running = self.lookups.checking.acquire().await;
        self.holds(link, find(agent).checking_path(instance)).await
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

fn find(agent: &AgentName) -> OpenFind {
    OpenFind {
        agent: agent.clone(),
        ext: Vec::new(),
    }
}
