//! The state of one search: the hops that it has tried, their refusals, and its deadline.
//!
//! If all hops fail, the search combines their refusals into one error for the user.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use mesh_link::dial::{DialFailure, EarlyBytes};
use mesh_proto::diagnosis::Diagnosis;
use mesh_proto::name::{AgentName, NodeName};
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::silence::LOOK_INTERVAL;
use tokio::time::Instant;

use super::Searcher;
use crate::context::metrics::Path;
use crate::directory::absent::DisconnectCause;
use crate::directory::peer_links::PeerLink;
use crate::log_target;
use crate::router::hop::NextHop;
use crate::router::stream::Stream;
use crate::router::{DialEntry, DialRequest, Refusal, SearchScope};

/// The most rounds of one search, and so the most times that one dial tries the same hop.
const ROUNDS_MAX: u32 = 8;

/// An agent closes a new connection that it does not need within this time. See [`Search::may_be_duplicate`].
///
/// The agent decides when it receives this proxy's hello. The time covers this proxy's wait for its peers to confirm
/// the agent's route, which delays the hello, and a round trip.
const DUPLICATE_LIFETIME_MAX: Duration = Duration::from_secs(2);

/// After an agent has lost its last proxy, dials expect for this long that it reconnects to another one.
const MOVE_TIME_MAX: Duration = Duration::from_secs(15);

/// The search of one dial.
///
/// It runs in *rounds*, each of which is one pass over the hops. The [`Searcher`] calls:
///
/// 1. [`Self::try_hops`] with the known hops;
/// 2. [`Self::try_found_peer`] with each further peer that a query finds, while [`Self::is_missing`] is true;
/// 3. [`Self::next_round`], and begins again at step 1 if that returns `true`;
/// 4. [`Self::end`] for the result.
///
/// No hop is tried after a stream has opened or a refusal was [final](Self::is_final). In particular, bytes of the
/// client that may have reached the target are never sent on a second hop.
pub(super) struct Search<'a, 'e> {
    searcher: &'a Searcher,
    agent: &'a AgentName,
    request: &'a DialRequest,
    /// `Here` for a dial that another proxy has forwarded, which must not go to a peer. Otherwise `Mesh`.
    scope: SearchScope,
    /// When the search gives up.
    pub(super) until: Instant,
    /// The client's first bytes. They are sent right after the request, or only after its answer if the hop may fail.
    early: &'a mut EarlyBytes<'e>,
    /// Peers that were tried. Each is tried once in a round.
    pub(super) tried: BTreeSet<NodeName>,
    /// For a request to resume a stream: the agent process that holds the stream, which alone can serve the dial.
    instance: Option<&'a [u8; 16]>,
    /// The refusals that were not final, from all rounds, oldest first.
    refusals: Vec<(Path, Refusal)>,
    /// The number of the current round, from 1.
    rounds: u32,
    /// In some round, a hop was silent, or its other end has reported that it lost the agent.
    has_silent_hop: bool,
    /// The deadline passed before all hops were tried.
    is_timed_out: bool,
    /// The final result, once there is one.
    end: Option<(Path, Result<Stream, Refusal>)>,
}

impl<'a, 'e> Search<'a, 'e> {
    pub(super) fn new(
        searcher: &'a Searcher,
        agent: &'a AgentName,
        request: &'a DialRequest,
        scope: SearchScope,
        early: &'a mut EarlyBytes<'e>,
    ) -> Self {
        // A stream can resume only in the agent process that holds it, so remember that process for `try_hops`. An
        // agent of another cluster is exempt, because only that cluster knows its agents' processes.
        let resume = request.resume().filter(|_| !agent.is_cluster());
        Self {
            searcher,
            agent,
            request,
            scope,
            until: Instant::now() + request.deadline,
            early,
            tried: BTreeSet::new(),
            instance: resume.map(|resume| &resume.instance),
            refusals: Vec::new(),
            rounds: 1,
            has_silent_hop: false,
            is_timed_out: false,
            end: None,
        }
    }

    /// Whether the searcher should query further peers for the agent. That requires that time is left, and that each
    /// hop tried so far was a peer that did not have the agent or has lost it.
    pub(super) fn is_missing(&self) -> bool {
        self.end.is_none()
            && self.has_time_left()
            && self.refusals.iter().all(|(path, refusal)| {
                *path == Path::Peer && matches!(refusal.reason, Reason::NoAgent | Reason::Lost)
            })
    }

    /// Waits for a usable hop if the agent may only be silent for a moment, or on its way to another proxy. Returns
    /// `true` if one has appeared, and another round begins.
    pub(super) async fn next_round(&mut self) -> bool {
        let searcher = self.searcher;
        let agent = self.agent;
        let request = self.request;

        // A quick failure is more useful than a wait if the caller can try another agent, or only tests the path.
        let may_wait =
            !request.has_alternatives && !request.extensions.is_probe && self.rounds < ROUNDS_MAX;
        if self.end.is_some() || !may_wait || !self.agent_may_return() {
            if self.end.is_none() {
                tracing::trace!(target: log_target::ROUTER, trace = %request.trace.id(), %agent, may_wait, round = self.rounds, "not waiting for another hop; ending the search");
            }
            return false;
        }
        tracing::trace!(target: log_target::ROUTER, trace = %request.trace.id(), %agent, has_silent_hop = self.has_silent_hop, round = self.rounds, "waiting for a usable hop");

        let until = match self.scope {
            SearchScope::Mesh => self.until,
            SearchScope::Here => {
                // Lets the peers know that the agent is silent here.
                searcher.directory.changes.notify_silent(agent);
                // Leaves half of the time to the peer that has forwarded the dial, which may know other hops.
                self.until - request.deadline / 2
            }
        };
        loop {
            tokio::time::sleep_until(until.min(Instant::now() + LOOK_INTERVAL)).await;
            if Instant::now() >= until {
                tracing::trace!(target: log_target::ROUTER, trace = %request.trace.id(), %agent, "no hop became usable in time; ending the search");
                return false;
            }
            if !searcher
                .finder
                .usable_hops(agent, request, self.scope)
                .is_empty()
            {
                break;
            }
            // Another proxy can reach the agent, but a forwarded dial must not be forwarded again. The refusal lets the
            // sender try that proxy.
            if self.scope == SearchScope::Here
                && !searcher
                    .finder
                    .usable_hops(agent, request, SearchScope::Mesh)
                    .is_empty()
            {
                tracing::trace!(target: log_target::ROUTER, trace = %request.trace.id(), %agent, "only a peer has a usable hop; returning the forwarded dial");
                return false;
            }
        }

        self.rounds += 1;
        self.tried.clear();
        self.assert_invariants();
        true
    }

    fn assert_invariants(&self) {
        debug_assert!((1..=ROUNDS_MAX).contains(&self.rounds));
        debug_assert!(
            self.scope == SearchScope::Mesh || self.tried.is_empty(),
            "a forwarded dial must not go to another peer"
        );
    }

    /// Returns whether the agent was connected until just now, so that it will probably be reachable again soon.
    fn agent_may_return(&self) -> bool {
        self.has_silent_hop || self.has_lost_its_proxy()
    }

    /// Whether the agent has recently disappeared together with the peer that held it, and so will probably reconnect.
    fn has_lost_its_proxy(&self) -> bool {
        let directory = &self.searcher.directory;
        let last = self
            .agent
            .node()
            .and_then(|name| directory.absent.last_disconnect(&name));
        self.scope == SearchScope::Mesh
            && !directory.is_connected(self.agent)
            && last.is_some_and(|last| {
                last.cause == DisconnectCause::WithPeer && last.is_within(MOVE_TIME_MAX)
            })
    }

    fn has_time_left(&self) -> bool {
        Instant::now() < self.until
    }

    /// Tries a peer whose routes do not list the agent, but which has reported it in answer to a query.
    ///
    /// Routes omit an agent that has just connected or is about to leave. A leaving agent waits for its streams to end,
    /// so the stream is marked as single-use: the HTTP ingress must not keep it idle for another request.
    pub(super) async fn try_found_peer(&mut self, link: Arc<PeerLink>) {
        self.try_hops(vec![NextHop::Peer(link)]).await;
        if let Some((_, Ok(stream))) = &mut self.end {
            stream.set_single_use();
        }
    }

    /// Tries hops in this order, until one has a final result.
    pub(super) async fn try_hops(&mut self, mut hops: Vec<NextHop>) {
        // Connections of other processes of the agent cannot resume the stream. All peers stay in the list, because
        // their routes omit a process that is about to leave.
        if let Some(instance) = self.instance {
            hops.retain(|hop| !matches!(hop, NextHop::Agent(other) if other.instance != *instance));
        }

        let count = hops.len();
        tracing::trace!(target: log_target::ROUTER, trace = %self.request.trace.id(), agent = %self.agent, hops = count, round = self.rounds, "found hops");

        for (index, hop) in hops.into_iter().enumerate() {
            if self.end.is_some() {
                return;
            }
            if !self.has_time_left() {
                tracing::trace!(target: log_target::ROUTER, trace = %self.request.trace.id(), untried = count - index, "the deadline has passed; ending the search");
                self.is_timed_out = true;
                return;
            }
            if let NextHop::Peer(link) = &hop
                && !self.tried.insert(link.name.clone())
            {
                continue;
            }

            self.assert_invariants();

            let others = count - index - 1;
            // Bytes that went to a dead hop could not be sent to another one. So if this hop may fail, the client's
            // first bytes wait for its answer.
            if self.has_silent_hop
                || (others > 0 && hop.is_doubtful())
                || self.may_be_duplicate(&hop)
            {
                self.early.defer(true);
            }

            let result = self
                .searcher
                .opener
                .open(&hop, self.request, self.until, self.agent, self.early)
                .await;
            self.has_silent_hop |= match &result {
                Err(DialFailure::Refused(refused)) => refused.reason == Reason::Lost,
                Err(failure) => matches!(failure, DialFailure::Silent),
                Ok(_) => false,
            };
            let result = result.map_err(|failure| hop.refusal(&failure, self.request.deadline));
            if let Some(journal) = &self.request.journal {
                journal.hop(&hop, result.as_ref().err());
            }

            let path = hop.path();
            match result {
                Ok(mut stream) => {
                    tracing::trace!(target: log_target::ROUTER, trace = %self.request.trace.id(), %hop, path = path.as_str(), "the hop opened the stream");

                    if let NextHop::Agent(connection) = &hop
                        && connection.is_leaving()
                    {
                        stream.set_single_use();
                    }
                    self.end = Some((path, Ok(stream)));
                }
                // End the search, but do not record this timeout: the refusals of the earlier rounds name the cause.
                Err(refusal) if self.rounds > 1 && refusal.reason == Reason::Timeout => {
                    tracing::trace!(target: log_target::ROUTER, trace = %self.request.trace.id(), %hop, round = self.rounds, "the hop timed out in a later round; ending the search");
                    self.until = Instant::now();
                }
                Err(refusal) if self.is_final(path, &refusal) => {
                    tracing::trace!(target: log_target::ROUTER, trace = %self.request.trace.id(), %hop, reason = %refusal.reason, sent_early_bytes = self.early.were_sent(), "the refusal is final; ending the search");
                    self.end = Some((path, Err(refusal)));
                }
                Err(refusal) => {
                    tracing::trace!(target: log_target::ROUTER, trace = %self.request.trace.id(), %hop, reason = %refusal.reason, hops_left = others, "the hop failed; continuing the search");
                    self.refusals.push((path, refusal));
                }
            }
        }
    }

    /// Whether the hop is a new connection of an agent process that has other connections. The agent may close such a
    /// connection at once, if it does not need it.
    fn may_be_duplicate(&self, hop: &NextHop) -> bool {
        let NextHop::Agent(connection) = hop else {
            return false;
        };
        if connection.since.elapsed() >= DUPLICATE_LIFETIME_MAX {
            return false;
        }

        let directory = &self.searcher.directory;
        let agent = &connection.agent;
        let here = directory.connections.of(agent).into_iter();
        let here = here.filter(|other| other.id != connection.id);
        let at_peers = directory.routes_of(agent).instances(agent).into_iter();
        here.map(|other| other.instance)
            .chain(at_peers.map(|(_, instance)| instance))
            .any(|instance| instance == connection.instance)
    }

    /// Whether the search ends with this refusal, because other hops would give the same answer or another attempt
    /// could do harm.
    ///
    /// `by_other_side` is true if the agent or peer at the other end of the hop has sent the refusal. It is false if
    /// this proxy has created the refusal itself, for example because no answer arrived.
    fn is_final(&self, path: Path, refusal: &Refusal) -> bool {
        let reason = refusal.reason;
        match reason {
            // Without an answer, the target may have received the client's first bytes, which must not be sent twice. A
            // peer that answers with a refusal has not forwarded them.
            Reason::Lost => self.early.were_sent() && !refusal.by_other_side,
            // The route of a peer may be outdated, so another hop may have the agent. Another cluster has searched all
            // its proxies already.
            Reason::NoAgent => path != Path::Peer || refusal.by_other_cluster,
            // These are final, except `Draining` and `Overloaded`: with those, the refusing node has attempted nothing.
            Reason::BadTarget
            | Reason::NotAllowed
            | Reason::Refused
            | Reason::Unreachable
            | Reason::ResolveFailed
            | Reason::Unsupported
            | Reason::Draining
            | Reason::Overloaded
            | Reason::Timeout
            | Reason::Internal => !reason.may_try_elsewhere(),
        }
    }

    /// Returns the result of the dial. Without a final result, builds one error from the refusals of all hops.
    pub(super) fn end(self) -> (Path, Result<Stream, Refusal>) {
        let agent = self.agent;
        let has_time_left = self.has_time_left();
        if let Some(end) = self.end {
            return end;
        }

        let refusals = self.refusals;
        // `no_agent` only shows that a hop did not have the agent, so all other refusals explain more.
        let mut informative = refusals
            .iter()
            .filter(|(_, refusal)| refusal.reason != Reason::NoAgent);
        // The last refusal of a node that holds the agent comes first in the message, and the others follow.
        let Some((path, last)) = informative.next_back() else {
            if self.is_timed_out {
                let message = format!(
                    "the deadline of {:?} passed before {agent} could be dialled",
                    self.request.deadline
                );
                return (Path::None, Err(Refusal::new(Reason::Timeout, message)));
            }
            // The agent is connected, but not with the process that a request to resume needs.
            if self.instance.is_some() && self.searcher.directory.is_connected(agent) {
                let diagnosis = Diagnosis::new(
                    format!(
                        "the process of the agent {agent} that held the stream is not connected"
                    ),
                    "it may have restarted",
                );
                return (Path::None, Err(Refusal::new(Reason::NoAgent, diagnosis)));
            }
            return (
                Path::None,
                Err(missing(self.searcher, agent, self.request, self.scope)),
            );
        };

        let mut diagnosis = last.diagnosis.clone();
        // If only connections here were tried, and none of them answered until the deadline, the dial has timed out.
        if self.has_silent_hop
            && !has_time_left
            && refusals
                .iter()
                .all(|(path, refusal)| *path == Path::Local && !refusal.by_other_side)
        {
            let late = diagnosis.context(&format!("no answer within {:?}", self.request.deadline));
            return (*path, Err(Refusal::new(Reason::Timeout, late)));
        }

        let mut seen = vec![&last.diagnosis];
        for (_, refusal) in &refusals {
            if refusal.reason != Reason::NoAgent && !seen.contains(&&refusal.diagnosis) {
                seen.push(&refusal.diagnosis);
                diagnosis.add_clause(format!("before, {}: {}", refusal.reason, refusal.diagnosis));
            }
        }
        let refusal = Refusal {
            by_other_cluster: last.by_other_cluster,
            is_for_everyone: last.is_for_everyone,
            ..Refusal::new(last.reason, diagnosis)
        };
        (*path, Err(refusal))
    }
}

/// Returns the refusal for an agent or cluster of which no connection was found.
fn missing(
    searcher: &Searcher,
    agent: &AgentName,
    request: &DialRequest,
    scope: SearchScope,
) -> Refusal {
    let what = if agent.is_cluster() {
        "cluster"
    } else {
        "agent"
    };
    if searcher.directory.connections.is_leaving(agent) {
        let message = format!("the {what} {agent} is about to leave");
        return Refusal::new(Reason::Draining, message);
    }

    let own = &searcher.settings.name;
    let peers = searcher.finder.links.all().len();
    let place = match (scope, peers) {
        (SearchScope::Here, _) | (SearchScope::Mesh, 0) => format!("the proxy {own}"),
        (SearchScope::Mesh, 1) => format!("the proxy {own} or its one peer"),
        (SearchScope::Mesh, peers) => format!("the proxy {own} or one of its {peers} peers"),
    };
    if agent.is_cluster() {
        let diagnosis = Diagnosis::new(
            format!("no proxy of the cluster {agent} is connected to {place}"),
            "check there that a tunnel to this cluster is connected (`mesh tunnel ls`), and read the log of its proxies",
        );
        return Refusal::new(Reason::NoAgent, diagnosis);
    }
    let cause = format!("no agent `{agent}` is connected to {place}");
    let diagnosis = match last_seen(searcher, agent, request) {
        Some(time) => Diagnosis::new(
            format!("{cause}: it was last seen at {time}"),
            "check that it runs and that its host is online, and read its log",
        ),
        None => Diagnosis::new(
            cause,
            "check that it runs and that the name is correct, and read its log",
        ),
    };
    Refusal::new(Reason::NoAgent, diagnosis)
}

/// Returns when an offline agent was last seen, for the error message. Returns `None` for an anonymous visitor of a
/// site, because a public site must not reveal that. Any other client has passed the grants.
fn last_seen(searcher: &Searcher, agent: &AgentName, request: &DialRequest) -> Option<String> {
    let is_visitor = matches!(request.principal, Principal::Ingress(_))
        && matches!(request.entry, DialEntry::Ingress { site: Some(_), .. });
    if is_visitor || searcher.directory.is_connected(agent) {
        return None;
    }
    let end = searcher.directory.absent.last_disconnect(&agent.node()?)?;
    Some(certs::format_utc(end.last_seen()))
}
