//! The attempts of one client at the agents of a backend: which agent is next, and what a failure means for it.

use std::net::IpAddr;
use std::time::Duration;

use mesh_config::{AgentChoice, AgentSelector, Backend, Preference};
use mesh_io::slots::{Application, ApplicationId};
use mesh_proto::actor::Actor;
use mesh_proto::diagnosis::Diagnosis;
use mesh_proto::name::{AgentRef, NodeName};
use mesh_proto::refusal::Reason;
use mesh_proto::target::{DialTarget, IpProtocol, Target};
use mesh_proto::wire::TraceContext;
use tokio::time::Instant;

use super::Balancer;
use super::candidates::{Candidates, Condition, ListVersion};
use super::usage::LoadGuard;
use crate::context::lifecycle::Phase;
use crate::context::metrics::Path;
use crate::log_target;
use crate::router::{DialEntry, DialRequest, FailedDial, Refusal};

/// The maximum number of agents that are tried for one connection or request.
const ATTEMPTS_MAX: usize = 3;

/// The maximum for a backend with a standby. It is higher, because the turn of the standby comes only after all healthy
/// main agents.
const ATTEMPTS_WITH_STANDBY_MAX: usize = 16;

/// After this many consecutive requests without a response, the target counts as failed, and not just one request.
const UNANSWERED_MAX: u32 = 3;

/// The attempts for one connection or request of a client.
///
/// Create it with [`Balancer::attempts`] and the `with_*` methods, and call [`Self::wait_for_candidates`]. Then take an
/// [`Attempt`] from [`Self::next_attempt`], dial its request or reuse a connection to its agent, and report the result:
///
/// | result | report with | then |
/// |---|---|---|
/// | a connection | [`Self::succeeded`] | done |
/// | an HTTP response | [`Self::responded`] | done |
/// | the dial has failed | [`Self::failed`] | `next_attempt` returns another agent or the error |
/// | the target closed without a response | [`Self::dropped`] | the same |
/// | the response did not begin in time | [`Self::timed_out`] | the same |
///
/// No candidate is chosen twice, and the dials of all attempts share one deadline.
#[derive(Debug)]
pub struct Attempts<'a> {
    balancer: &'a Balancer,
    backend: &'a Backend,
    /// The main and standby agents of the backend, or the agents that [`Self::with_agents`] has set instead.
    choice: AgentChoice<'a>,
    protocol: IpProtocol,
    actor: &'a Actor,
    /// The address that determines the order of the agents, if the backend is sticky.
    sticky: Option<IpAddr>,
    client: Option<IpAddr>,
    entry: DialEntry,
    application: Option<Application>,
    trace: Option<TraceContext>,
    is_probe: bool,
    /// The part of the deadline that earlier attempts have not used.
    time_left: Duration,
    /// The whole deadline.
    time_max: Duration,
    /// The candidates that were chosen so far.
    tried: Vec<NodeName>,
    /// Whether an attempt has failed at a main agent that is still healthy. The standby is then not used.
    has_healthy_main: bool,
    /// The agent at which this request of a sticky client has last timed out.
    timed_out_at: Option<NodeName>,
    /// The agent whose target has dropped this request, and when.
    dropped_by: Option<(NodeName, Instant)>,
    /// The error of the last attempt, and whether another agent may be tried after it.
    failure: Option<(FailedDial, bool)>,
}

/// One agent's turn.
#[derive(Debug)]
pub struct Attempt {
    /// The dial to make, unless there is a connection to its agent already.
    pub request: DialRequest,
    /// When the attempt began.
    started: Instant,
    /// Counts the attempt as load of its agent. `None` for a probe, and if the agent was not chosen among candidates,
    /// as when the backend names only one.
    pub(in crate::router) load: Option<LoadGuard>,
}

impl<'a> Attempts<'a> {
    pub(super) fn new(balancer: &'a Balancer, backend: &'a Backend, actor: &'a Actor) -> Self {
        let time_max = balancer.settings.config().dial_deadline;
        Self {
            balancer,
            backend,
            choice: backend.choice(),
            actor,
            protocol: IpProtocol::Tcp,
            sticky: None,
            client: None,
            entry: DialEntry::Process,
            application: None,
            trace: None,
            is_probe: false,
            time_left: time_max,
            time_max,
            tried: Vec::new(),
            has_healthy_main: false,
            timed_out_at: None,
            dropped_by: None,
            failure: None,
        }
    }

    /// Tries only these agents.
    pub fn with_agents(mut self, choice: AgentChoice<'a>) -> Self {
        self.choice = choice;
        self
    }

    /// Continues this trace in all attempts.
    pub fn with_trace(mut self, trace: TraceContext) -> Self {
        self.trace = Some(trace);
        self
    }

    /// Sets the address of the client, and where it has arrived, for all attempts.
    pub fn with_client(mut self, client: Option<IpAddr>, entry: DialEntry) -> Self {
        self.sticky = client.filter(|_| self.backend.sticky);
        self.client = client;
        self.entry = entry;
        self
    }

    /// Sets the site for which the streams of all attempts count. Each site may use only a share of a connection's
    /// streams.
    ///
    /// Each target has a share too, whose id includes the agent. `application` was built before an agent was chosen, so
    /// the code that opens the stream computes that id again.
    pub fn with_application(mut self, application: Application) -> Self {
        self.application = Some(application);
        self
    }

    /// Sets the protocol of all attempts.
    pub(crate) fn with_protocol(mut self, protocol: IpProtocol) -> Self {
        self.protocol = protocol;
        self
    }

    /// Makes the attempts probes, which only test the path: they are not counted, and neither begin nor end a pause.
    pub(crate) fn probing(mut self, deadline_max: Duration) -> Self {
        self.is_probe = true;
        self.time_left = self.time_left.min(deadline_max);
        self.time_max = self.time_left;
        self
    }

    /// Waits while this proxy is starting and has not learned of any main agent of the backend from its peers. Call it
    /// before the first attempt.
    pub async fn wait_for_candidates(&mut self) {
        let balancer = self.balancer;
        // A dial of a single named agent does its own waiting, when the router looks that agent up.
        if !balancer.join_wait.is_joining() || self.choice.only_agent().is_some() {
            return;
        }
        let started = Instant::now();
        let target = self.protocol.to(&self.backend.target);
        // A standby that is known first must not get the traffic of a healthy main agent.
        let is_known = || {
            !balancer
                .matching(self.choice, &target, self.actor)
                .allowed
                .is_empty()
        };
        Box::pin(balancer.join_wait.until_known(self.time_left, is_known)).await;
        self.time_left = self.time_left.saturating_sub(started.elapsed());
    }

    /// Returns the next agent to try, or the error for the client if there is none.
    pub fn next_attempt(&mut self) -> Result<Attempt, FailedDial> {
        let failure = match self.failure.take() {
            Some((error, false)) => return Err(error),
            failure => failure.map(|(error, _)| error),
        };
        // There is nothing to choose. The attempt has no alternatives, so the next call returns its error.
        if let Some(agent) = self.choice.only_agent() {
            return Ok(self.attempt(agent.clone()));
        }

        let balancer = self.balancer;
        let target = self.protocol.to(&self.backend.target);
        let matching = balancer.matching(self.choice, &target, self.actor);
        let Some(agent) = self.choose(&matching, &target) else {
            return match (failure, &matching.denied, self.choice.agents) {
                (Some(error), ..) => Err(error),
                // The client's grants allow none of the connected agents. The refusal of this dial names the missing
                // grant.
                (None, Some(denied), _) => Ok(self.attempt(denied.clone().into())),
                // A peer may hold the agent without having announced it, and the dial queries the peers.
                (None, None, AgentSelector::One(agent)) => Ok(self.attempt(agent.clone())),
                (None, None, AgentSelector::Pattern(_)) => Err(self.no_agent()),
            };
        };

        if let Some(error) = failure.filter(|_| !self.is_probe) {
            balancer.env.metrics.failover(error.reason);
        }
        debug_assert!(!self.tried.contains(agent), "an agent was chosen twice");
        self.tried.push(agent.clone());
        let mut attempt = self.attempt(agent.clone().into());

        // With a standby, each main agent can have a turn, and `ATTEMPTS_MAX` further turns remain for the standby.
        let attempts_max = match matching.standby.len() {
            0 => ATTEMPTS_MAX,
            _ => ATTEMPTS_WITH_STANDBY_MAX.min(matching.allowed.len() + ATTEMPTS_MAX),
        };
        let mut all = matching.allowed.iter().chain(&matching.standby);
        if self.tried.len() < attempts_max && all.any(|other| !self.tried.contains(other)) {
            attempt.request.has_alternatives = true;
            // A target that drops packets must leave time for the others.
            attempt.request.deadline /= 2;
        }
        attempt.load = (!self.is_probe).then(|| balancer.usage.add_load(agent));
        tracing::trace!(target: log_target::ROUTER, trace = %attempt.request.trace.id(), %agent, attempt = self.tried.len(), main_agents = matching.allowed.len(), standby_agents = matching.standby.len(), is_standby = matching.standby.contains(agent), is_sticky = self.sticky.is_some(), has_alternatives = attempt.request.has_alternatives, "chose an agent");
        Ok(attempt)
    }

    /// Chooses a main agent, or a standby if that is in a better condition.
    fn choose<'c>(&self, candidates: &'c Candidates, target: &DialTarget) -> Option<&'c NodeName> {
        let balancer = self.balancer;
        let main = self.choose_among(&candidates.allowed, candidates.version, "", target);
        if candidates.standby.is_empty() || self.has_healthy_main {
            return main;
        }

        // Each attempt may use half of the time left, so two timeouts leave only a quarter. Below a third, stop
        // preferring the main agents, so that the standby still has time for its attempt.
        let has_time = self.time_left > self.time_max / 3;
        let condition = main
            .filter(|_| has_time)
            .map(|agent| balancer.condition(agent, target));
        // A healthy main agent counts even if this client has no grant for it.
        if condition == Some(Condition::Ready)
            || balancer.is_any_ready(&candidates.denied_main, target)
        {
            return main;
        }
        // Take the standby if its condition is better, which means smaller. `condition` is `None` if no main agent or
        // no time is left, and any standby is then taken.
        self.choose_among(
            &candidates.standby,
            candidates.version,
            "standby of ",
            target,
        )
        .filter(|agent| condition.is_none_or(|main| balancer.condition(agent, target) < main))
        .or(main)
    }

    /// Chooses one of `agents` that was not tried yet. `label` keeps the main and the standby agents of one backend
    /// apart in the cache of distances.
    fn choose_among<'c>(
        &self,
        agents: &'c [NodeName],
        version: ListVersion,
        label: &str,
        target: &DialTarget,
    ) -> Option<&'c NodeName> {
        let balancer = self.balancer;
        let mut untried: Vec<_> = agents.iter().collect();
        untried.retain(|agent| !self.tried.contains(agent));
        if let Some(client) = self.sticky {
            let left = balancer.stalls.avoided(client, self.site());
            let is_ready = |agent| balancer.condition(agent, target) == Condition::Ready;
            // `left` lists the agents that this client has left, the latest first. Avoid as many as possible while a
            // ready agent remains: for `[c, b, a]`, try to avoid all three, then `[b, a]`, then `[a]`.
            //
            // The latest is allowed again first, because it may only have had one slow request. That must not send the
            // client back to an agent that froze earlier.
            let avoided = (0..left.len())
                .map(|skipped| &left[skipped..])
                .find(|avoided| {
                    untried
                        .iter()
                        .any(|agent| !avoided.contains(agent) && is_ready(agent))
                });
            untried.retain(|agent| !avoided.unwrap_or_default().contains(agent));
        }

        if self.choice.prefer == Preference::Near {
            let list = format!("{label}{}", self.choice);
            let key = (list, target.clone(), self.actor.clone());
            let distances = balancer.distances(key, version, agents);
            balancer.keep_near(&mut untried, &distances, target);
        }
        balancer.choose(&mut untried, target, self.sticky)
    }

    /// Reports that the target was reached, which ends a pause of the agent. The agent counts as busy until the guard
    /// is dropped.
    pub(crate) fn succeeded(&self, attempt: Attempt) -> Option<LoadGuard> {
        let load = attempt.load?;
        self.balancer
            .usage
            .resume(load.agent(), &attempt.request.dial_target());
        Some(load)
    }

    /// Like [`Self::succeeded`], for an HTTP response. A connection proves less, because a frozen target accepts those
    /// too.
    pub fn responded(&self, attempt: Attempt) -> Option<LoadGuard> {
        if let (Some(client), Some(load)) = (self.sticky, &attempt.load) {
            let stalls = &self.balancer.stalls;
            stalls.responded(load.agent(), self.site());
            // This target has answered a request that the first one dropped. The client leaves the first agent, unless
            // the target there has responded to any request since.
            if let Some((first, dropped_at)) = &self.dropped_by {
                stalls.leave(client, first, self.site(), dropped_at.elapsed());
            }
        }
        self.succeeded(attempt)
    }

    /// Reports a failure, and pauses the agent unless the cause is this proxy or this client. Call [`Self::next_attempt`]
    /// afterwards only if the client's bytes may be sent again.
    pub fn failed(&mut self, attempt: Attempt, error: FailedDial) {
        let request = attempt.request;
        let load = attempt.load;
        let used = attempt.started.elapsed().min(request.deadline);
        self.time_left = self.time_left.saturating_sub(used);

        // A proxy that drains or admits no one refuses the dials itself.
        let lifecycle = &self.balancer.lifecycle;
        let is_about_proxy = lifecycle.phase() == Phase::Draining
            || (error.reason == Reason::Draining && lifecycle.closure().is_some());
        // These refusals can depend on the client's protocol or principal, and one client must not pause an agent for
        // all. UDP flows have a limit of their own, so an agent that is overloaded with them may still accept streams.
        let is_about_client = error.reason == Reason::Unsupported
            || (error.reason == Reason::NotAllowed && !error.is_for_everyone)
            || (self.protocol == IpProtocol::Udp && error.reason == Reason::Overloaded);

        if let Some(load) = load.filter(|_| !is_about_proxy && !is_about_client)
            && let Some(pause) = self
                .balancer
                .usage
                .pause(load.agent(), &request.dial_target())
        {
            tracing::info!(target: log_target::ROUTER, agents = %self.choice, %error, ?pause, "pausing an agent that failed");
        }
        if is_about_client {
            self.note_healthy_main(&request);
        }

        // `bad_target` normally ends the attempts. But with a standby, continue: this agent may simply lack the
        // service. If the agent is connected to a peer, its refusal is the first sign of that.
        let may_lack_service =
            self.choice.standby.is_some() && matches!(&self.backend.target, Target::Service(_));
        let may_continue = request.has_alternatives
            && !is_about_proxy
            && (error.reason != Reason::BadTarget || may_lack_service);
        tracing::trace!(target: log_target::ROUTER, trace = %request.trace.id(), agent = %request.agent, reason = %error.reason, is_about_proxy, is_about_client, may_continue, "the attempt at an agent failed");
        self.failure = Some((error, may_continue));
    }

    /// Reports that the target has closed a new connection without a response.
    ///
    /// That pauses the agent at once, unless the backend is sticky or has a standby. In such a backend a pause moves
    /// all clients, and a target may drop a single request on purpose. The request therefore only counts as
    /// [unanswered](Self::unanswered).
    ///
    /// [`Self::next_attempt`] then returns the agent for a repetition, if there is one. A sticky client moves only if that
    /// agent [responds](Self::responded).
    ///
    /// `is_sticky` is the setting of the backend. Unlike `self.sticky`, it also applies to a client without an address.
    pub fn dropped(&mut self, attempt: Attempt, error: FailedDial, is_sticky: bool) {
        // A request that two targets drop shows no fault of the second.
        if self.dropped_by.is_some() {
            self.failure = Some((error, false));
            return;
        }
        let agent = attempt.load.as_ref().map(|load| load.agent().clone());
        self.dropped_by = agent.map(|agent| (agent, Instant::now()));
        if self.choice.standby.is_none() && !is_sticky {
            self.failed(attempt, error);
        } else {
            self.unanswered(attempt, error, is_sticky);
        }
    }

    /// Reports that the response has not begun in the time `waited`. [`Self::next_attempt`] then returns the agent for a
    /// repetition, if there is one. `is_sticky` is the setting of the backend.
    pub fn timed_out(
        &mut self,
        mut attempt: Attempt,
        error: FailedDial,
        waited: Duration,
        is_sticky: bool,
    ) {
        if let (Some(client), Some(load)) = (self.sticky, &attempt.load) {
            let stalls = &self.balancer.stalls;
            let site = self.site();
            // If this request has timed out at another agent before, the request itself is probably slow, so the client
            // may use that agent again. It still leaves the current one, so that the next repetition reaches a third
            // agent.
            if let Some(first) = self.timed_out_at.replace(load.agent().clone()) {
                stalls.come_back(client, &first, site);
            }
            // The client stays if the target has responded to another request meanwhile. Only the second half of the
            // wait counts, because responses from before a freeze can arrive early in it.
            let has_left = stalls.leave(client, load.agent(), site, waited / 2);
            // A client that stays must not repeat the request elsewhere: another target would not know the session, and
            // might replace its cookie.
            attempt.request.has_alternatives &= has_left;
        }
        self.unanswered(attempt, error, is_sticky);
    }

    /// Reports a request without a response. [`UNANSWERED_MAX`] in a row pause the agent.
    ///
    /// A pause costs all sticky clients of the agent their sessions, so the agent of a sticky backend is paused only if
    /// the operator has named a standby.
    fn unanswered(&mut self, attempt: Attempt, error: FailedDial, is_sticky: bool) {
        let usage = &self.balancer.usage;
        let target = attempt.request.dial_target();
        if (self.choice.standby.is_some() || !is_sticky)
            && let Some(load) = &attempt.load
            && usage.count_unanswered(load.agent(), &target) >= UNANSWERED_MAX
        {
            self.failed(attempt, error);
        } else {
            tracing::trace!(target: log_target::ROUTER, trace = %attempt.request.trace.id(), agent = %attempt.request.agent, may_continue = attempt.request.has_alternatives, "a request got no response; not pausing the agent");
            self.note_healthy_main(&attempt.request);
            self.failure = Some((error, attempt.request.has_alternatives));
        }
    }

    /// The key under which the stalls of sticky clients are recorded: the site, or else the target.
    fn site(&self) -> ApplicationId {
        self.application.map_or_else(
            || ApplicationId::of(&self.backend.target),
            |application| application.site,
        )
    }

    /// Keeps further attempts away from the standby if `request` has failed at a main agent that is still healthy.
    fn note_healthy_main(&mut self, request: &DialRequest) {
        let balancer = self.balancer;
        let own = balancer.cluster();
        let is_ready = |name| balancer.condition(&name, &request.dial_target()) == Condition::Ready;
        self.has_healthy_main |= self.choice.standby.is_some()
            && !self.choice.is_standby(&request.agent, own)
            && request.agent.local_name(own).is_some_and(is_ready);
    }

    /// Builds the attempt at `agent`, with all the time that is left. All attempts share one trace.
    fn attempt(&mut self, agent: AgentRef) -> Attempt {
        debug_assert!(self.time_left <= self.time_max);

        let trace = self.balancer.traces.continue_trace(self.trace);
        self.trace = Some(trace);
        let target = self.backend.target.clone();
        let actor = self.actor.clone();
        let aliases = self.backend.aliases;
        let mut request =
            DialRequest::of_actor(agent, target, aliases, actor, self.time_left, trace);
        request.protocol = self.protocol;
        request.entry = self.entry.clone();
        request.extensions.is_probe = self.is_probe;
        request.extensions.client = self.client;
        if let DialEntry::Ingress { is_published, .. } = self.entry {
            request.extensions.is_published = Some(is_published);
        }
        request.extensions.application = self.application.map(|application| application.site);
        request.extensions.backend = self.application.map(|application| application.target);
        Attempt {
            request,
            started: Instant::now(),
            load: None,
        }
    }

    /// Returns the error for a pattern that matches no agent. The refused dial is recorded under the name of the
    /// cluster, because a pattern is not a name.
    fn no_agent(&mut self) -> FailedDial {
        let pattern = self.choice;
        let attempt = self.attempt(self.balancer.cluster().clone().into());
        let diagnosis = Diagnosis::new(
            format!("no agent that matches `{pattern}` is connected"),
            "check that one runs and that the pattern is correct (`mesh agents`)",
        );
        let refusal = Refusal::new(Reason::NoAgent, diagnosis);
        self.balancer
            .recorder
            .refuse(&attempt.request, Path::None, attempt.started, refusal)
    }
}
