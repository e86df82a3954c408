//! Decides when an open stream should leave a silent hop.
//!
//! The *hop* ([`NextHop`]) is the connection to the agent or peer that carries the stream. It is
//! [silent](mesh_proto::silence) when it is open but does not answer, which may be temporary. Leaving it has a price: a
//! UDP flow loses its source port, a resumable stream starts its timeout, and an HTTP request is repeated. So a stream
//! leaves only when the agent has just answered on another hop, or another agent that can take over has.
//!
//! The task that forwards the flow, stream or request awaits [`Failover::superseded`] meanwhile, and gives up the path
//! when that completes.

use std::future::{pending, ready};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mesh_config::AgentChoice;
use mesh_link::dial::DialFailure;
use mesh_proto::name::{AgentName, NodeName};
use mesh_proto::silence::LOOK_INTERVAL;
use mesh_proto::target::IpProtocol;
use tokio::time::{sleep, timeout};

use super::balance::Balancer;
use super::hop::find::HopFinder;
use super::{Condition, DialRequest, FailedDial, NextHop, SearchScope, StreamRoute};
use crate::directory::AgentDirectory;
use crate::log_target;

/// The longest wait for the answers on other hops. After it the hops are listed again, so that new ones are asked too.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);

/// The most agents that are probed besides the silent one.
const OTHER_AGENTS_MAX: usize = 3;

/// Looks for a better path for open streams whose hop is silent.
#[derive(Debug)]
pub(super) struct Failover {
    directory: Arc<AgentDirectory>,
    finder: Arc<HopFinder>,
    balancer: Arc<Balancer>,
}

impl Failover {
    pub(super) fn new(
        directory: Arc<AgentDirectory>,
        finder: Arc<HopFinder>,
        balancer: Arc<Balancer>,
    ) -> Self {
        Self {
            directory,
            finder,
            balancer,
        }
    }

    /// Completes when `route` is silent and a new dial of `request` would find a better one.
    ///
    /// `others` selects the agents that may take over, if the site or port has several. The result shows which agent
    /// has answered:
    ///
    /// - `None`: the same agent, on another hop.
    /// - `Some`: one of `others`. The value is the error to record for the attempt at the silent agent.
    ///
    /// Never completes for a route without a hop.
    pub(super) async fn superseded(
        &self,
        route: &StreamRoute,
        request: &DialRequest,
        scope: SearchScope,
        others: Option<AgentChoice<'_>>,
    ) -> Option<FailedDial> {
        let Some((hop, agent)) = &route.hop else {
            return pending().await;
        };
        // A stream is *stranded*, and looks for another hop, while its route is silent.
        //
        // An HTTP request through a peer can stay stranded for longer. When the agent reconnects to that peer, the
        // silence ends, and the peer moves flows and resumable streams to the new connection. But it cannot repeat a
        // request. So a request also counts as stranded once the agent's entry in the directory has changed, which
        // increases its `revision`.
        let is_http_via_peer = matches!(hop, NextHop::Peer(_))
            && request.protocol == IpProtocol::Tcp
            && request.resumption.is_none();

        let revision = || self.directory.changes.revision(agent);
        loop {
            hop.silence(agent).await;
            tracing::trace!(target: log_target::ROUTER, trace = %request.trace.id(), %agent, %hop, "the hop of an open stream is silent; probing other hops");

            let before = revision();
            let is_stranded = || route.is_silent() || (is_http_via_peer && revision() != before);
            while is_stranded() {
                // Boxed, so that streams on a working path do not reserve memory for its state.
                let answering = Box::pin(self.first_to_answer(agent, request, scope, others)).await;
                // The old hop may have recovered during the probes, and the stream then stays.
                if let Some(answering) = answering.filter(|_| is_stranded()) {
                    tracing::trace!(target: log_target::ROUTER, trace = %request.trace.id(), %agent, %hop, %answering, "an agent answered on another hop; failing over");
                    let refusal = hop.refusal(&DialFailure::Silent, request.deadline);
                    return (answering != *agent)
                        .then(|| request.error(refusal.reason, refusal.diagnosis));
                }
            }
        }
    }

    /// Probes `agent` and a few `others` on their hops, and returns the first that answers. Takes at least
    /// [`LOOK_INTERVAL`] if none answers, so that the caller can loop.
    async fn first_to_answer(
        &self,
        agent: &AgentName,
        request: &DialRequest,
        scope: SearchScope,
        others: Option<AgentChoice<'_>>,
    ) -> Option<AgentName> {
        let mut agents = vec![agent.clone()];
        if let Some(choice) = others.filter(|choice| choice.only_agent().is_none()) {
            let target = request.dial_target();
            let matching = self.balancer.matching(choice, &target, &request.actor());
            // Conditions are ordered from the best to the worst. This excludes the agents that are unreachable or lack
            // the service.
            let is_reachable = |other: &&NodeName| {
                self.balancer.reported_condition(other, &target) < Condition::Unreachable
            };
            let reachable = matching
                .allowed
                .iter()
                .chain(&matching.standby)
                .filter(is_reachable)
                .map(AgentName::from);
            agents.extend(
                reachable
                    .filter(|other| other != agent)
                    .take(OTHER_AGENTS_MAX),
            );
        }

        let answers = FuturesUnordered::new();
        for agent in agents {
            for hop in self.finder.usable_hops(&agent, request, scope) {
                let agent = agent.clone();
                answers.push(async move {
                    let has_answered = self.finder.answers_on(&hop, &agent, request).await;
                    has_answered.then_some(agent)
                });
            }
        }
        let mut answers = answers.filter_map(ready);
        let answering = timeout(ANSWER_TIMEOUT, answers.next()).await.ok().flatten();
        if answering.is_none() {
            sleep(LOOK_INTERVAL).await;
        }
        answering
    }
}
