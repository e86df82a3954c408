//! `mesh explain`: makes a test dial and reports the result of each step.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_proto::grant::InvalidPattern;
use mesh_proto::name::{AgentName, AgentRef, InvalidName, NodeName, ServiceName};
use mesh_proto::principal::{InvalidPrincipal, Principal};
use mesh_proto::refusal::Reason;
use mesh_proto::target::{DialTarget, InvalidTarget, IpProtocol, Target};
use mesh_proto::wire::MemberState;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::Instant;

use super::Observer;
use super::explain_backend::SiteUrl;
use super::steps::{Progress, Steps, explain_hops};
use crate::api::admin_api::{ExplainRequest, Explanation, StepState};
use crate::config::AgentSelector;
use crate::proxy::mesh::{is_active, state_name};
use crate::proxy::router::{Destination, DialError, DialRequest, DialScope, Journal};
use crate::proxy::{Phase, Stream};

/// The longest deadline of a test dial, even if `proxy.dial_deadline` is higher, because a user waits for the
/// answer.
const DEADLINE_MAX: Duration = Duration::from_secs(10);

/// The target of a test dial without a target. No agent offers this service, but its refusal proves that it
/// answers.
const NO_SERVICE: &str = "service:mesh-explain";

/// How long a target may take to close a connection that carried no data.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// UDP has no handshake, and a packet of another protocol could disturb the target.
const UDP_REMEDY: &str = "test it with its own client, through `mesh forward`";

/// The maximum number of similar names in a message.
const SUGGESTIONS_MAX: usize = 3;

/// The lowest similarity of names that are suggested, from 0 to 1 (Jaro-Winkler).
const SIMILARITY_MIN: f64 = 0.85;

/// The maximum number of names that are compared.
const COMPARED_MAX: usize = 20_000;

/// A parameter of the request is invalid.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BadRequest {
    #[error("agent: {0}")]
    Agent(#[from] InvalidName),
    #[error("agent: {0}")]
    Pattern(#[from] InvalidPattern),
    #[error("agent: the URL is not valid: write http://HOST/PATH or https://HOST/PATH")]
    Url,
    #[error("target: the site of a URL determines the target: remove it")]
    TargetOfUrl,
    #[error(
        "agent: grants are checked for one agent: write its name instead of a pattern or a set"
    )]
    SeveralAgents,
    #[error("target: {0}")]
    Target(#[from] InvalidTarget),
    #[error("principal: {0}")]
    Principal(#[from] InvalidPrincipal),
}

/// The parsed request.
#[derive(Debug)]
pub(crate) struct ExplainQuery {
    subject: Subject,
    target: Option<DialTarget>,
    pub(crate) principal: Option<Principal>,
}

#[derive(Debug)]
enum Subject {
    Agents(AgentSelector),
    /// The agents of the site for this URL.
    Url(SiteUrl),
    /// An agent that offers this service. Without the prefix `udp:`, the protocol is the announced one.
    Service(ServiceName, IpProtocol),
}

impl ExplainQuery {
    /// The agent, pattern, service or URL, in a form that may be logged.
    pub(crate) fn subject(&self) -> String {
        match &self.subject {
            Subject::Agents(agents) => agents.to_string(),
            Subject::Url(url) => url.label(),
            Subject::Service(service, protocol) => {
                format!("{}service:{service}", protocol.prefix())
            }
        }
    }
}

impl TryFrom<&ExplainRequest> for ExplainQuery {
    type Error = BadRequest;

    fn try_from(request: &ExplainRequest) -> Result<Self, BadRequest> {
        let (protocol, rest) = IpProtocol::split(&request.agent);
        let subject = match rest.strip_prefix("service:") {
            Some(service) => Subject::Service(service.parse()?, protocol),
            None if request.agent.contains("://") => match request.target {
                Some(_) => return Err(BadRequest::TargetOfUrl),
                None => Subject::Url(SiteUrl::parse(&request.agent).ok_or(BadRequest::Url)?),
            },
            None if request.agent.contains('*') => {
                Subject::Agents(AgentSelector::Pattern(request.agent.parse()?))
            }
            None => Subject::Agents(AgentSelector::One(request.agent.parse()?)),
        };
        let target = request.target.as_deref().map(str::parse).transpose()?;
        let principal = request.principal.as_deref().map(str::parse).transpose()?;
        Ok(Self {
            subject,
            target,
            principal,
        })
    }
}

impl Observer {
    /// Makes a test dial and reports its steps. Closes the stream as soon as it is connected.
    pub(crate) async fn explain(&self, query: ExplainQuery) -> Explanation {
        let mut steps = Steps::default();
        let subject = query.subject();
        let mut principal = query
            .principal
            .clone()
            .unwrap_or_else(|| self.default_principal());
        self.explain_phase(&mut steps);
        let (agents, target) = match query.subject {
            Subject::Agents(agents) => (Some(agents), query.target),
            Subject::Url(url) => match self.explain_site(&mut steps, &url, query.principal) {
                Some((backend, of_site)) => {
                    principal = of_site;
                    (
                        Some(backend.agents),
                        Some(IpProtocol::Tcp.to(&backend.target)),
                    )
                }
                None => (None, None),
            },
            Subject::Service(service, written) => {
                let (agent, announced) = self.explain_service(&mut steps, &service).unzip();
                let protocol = announced
                    .filter(|_| written == IpProtocol::Tcp)
                    .unwrap_or(written);
                let target = query
                    .target
                    .unwrap_or(protocol.to(&Target::Service(service)));
                (agent.map(AgentSelector::One), Some(target))
            }
        };
        let mut explanation = Explanation {
            agent: agents.as_ref().map_or(subject, ToString::to_string),
            target: target.as_ref().map(ToString::to_string),
            principal: principal.to_string(),
            proxy: self.settings.name.to_string(),
            reachable: false,
            trace: String::new(),
            steps: Vec::new(),
        };
        if let (Some(agents), Some(target)) = (agents, target.or_else(|| NO_SERVICE.parse().ok())) {
            self.explain_attempts(&mut steps, &mut explanation, &agents, &target, &principal)
                .await;
        }
        explanation.steps = steps.0;
        explanation
    }

    /// Tries the agents as an ingress would, and stores the last one and its result in `explanation`.
    async fn explain_attempts(
        &self,
        steps: &mut Steps,
        explanation: &mut Explanation,
        agents: &AgentSelector,
        DialTarget { protocol, target }: &DialTarget,
        principal: &Principal,
    ) {
        let names_target = explanation.target.is_some();
        let attempts = self.router.candidates(agents, target, principal, None);
        let mut attempts = attempts.with_protocol(*protocol).probing(DEADLINE_MAX);
        let mut attempt = match attempts.next() {
            Ok(attempt) => attempt,
            Err(error) => return steps.add_message("agent", StepState::Blocked, &error.message),
        };
        if let AgentSelector::Pattern(pattern) = agents {
            self.explain_candidates(steps, pattern, &attempt.request, names_target);
        }
        loop {
            let journal = Arc::new(Journal::default());
            attempt.request.journal = Some(journal.clone());
            let request = &attempt.request;
            explanation.agent = request.agent.to_string();
            let Some(destination) = self.explain_name(steps, request, names_target) else {
                return;
            };
            explanation.trace = request.trace.id().to_string();
            let dial = self.explain_dial(steps, request, &journal, &destination, names_target);
            let Err(error) = dial.await else {
                explanation.reachable = true;
                return;
            };
            attempts.failed(attempt, error);
            let Ok(next) = attempts.next() else {
                return;
            };
            attempt = next;
            steps.unblock();
            steps.ok("agent", format!("{} is tried next", attempt.request.agent));
        }
    }

    /// The default principal: that of the first ingress.
    pub(super) fn default_principal(&self) -> Principal {
        let ingresses = self.ingress_addrs.now();
        let ingress = ingresses.first();
        Principal::Ingress(ingress.map_or_else(|| "admin".to_owned(), ToString::to_string))
    }

    fn explain_phase(&self, steps: &mut Steps) {
        let own = &self.settings.name;
        let (state, found, remedy) = match self.lifecycle.phase() {
            Phase::Serving => return steps.ok("proxy", format!("{own} serves")),
            Phase::Joining => (
                StepState::Warning,
                format!("{own} does not know the agents of all its peers yet"),
                "wait until its /readyz succeeds, or query another proxy",
            ),
            Phase::Notice => (
                StepState::Warning,
                format!("{own} is about to leave, and still serves"),
                "query another proxy",
            ),
            Phase::Draining => (
                StepState::Blocked,
                format!("{own} is leaving, and accepts no new dials"),
                "query another proxy",
            ),
        };
        steps.add("proxy", state, found, Some(remedy.to_owned()));
    }

    /// Selects an agent that offers a service, among those that are connected here. Also returns its protocol there.
    fn explain_service(
        &self,
        steps: &mut Steps,
        service: &ServiceName,
    ) -> Option<(AgentRef, IpProtocol)> {
        let connections = self.directory.connections.all();
        let offering: BTreeMap<_, _> = connections
            .iter()
            .filter_map(|connection| {
                let services = connection.services();
                let offered = services.iter().find(|it| it.name == *service)?;
                Some((connection.agent.node()?, offered.protocol.ip_protocol()))
            })
            .collect();
        let Some((first, protocol)) = offering.first_key_value() else {
            let offered: BTreeSet<String> = connections
                .iter()
                .flat_map(|connection| connection.services())
                .map(|service| service.name.to_string())
                .collect();
            let similar = similar(service.as_str(), offered.iter().map(String::as_str));
            steps.add(
                "service",
                StepState::Blocked,
                format!("no agent that is connected here offers the service {service}{similar}"),
                Some("see the [[service]] sections of the agents' configs; for an agent that is connected elsewhere, name it: `mesh explain AGENT service:NAME`".into()),
            );
            return None;
        };
        let others = offering.len() - 1;
        let found = match others {
            0 => format!("{service} is offered by {first}"),
            _ => format!("{service} is offered by {first}, and by {others} others"),
        };
        steps.ok("service", found);
        Some((first.clone().into(), *protocol))
    }

    /// Resolves the agent name and checks the permission. Returns `None` if one of them fails.
    pub(super) fn explain_name(
        &self,
        steps: &mut Steps,
        request: &DialRequest,
        names_target: bool,
    ) -> Option<Destination> {
        let own = &self.settings.cluster;
        let agent = &request.agent;
        let destination = self.router.resolve(agent);
        let description = match &destination {
            None => {
                steps.add(
                    "name",
                    StepState::Blocked,
                    format!("{agent} is neither an agent of {own} nor of a cluster that is trusted here"),
                    Some(format!("write AGENT, AGENT.CLUSTER or CLUSTER; another cluster than {own} needs a [[trust]] in the config of every proxy")),
                );
                return None;
            }
            Some(Destination::Here) => {
                format!("{agent} is this cluster: the proxy connects to the target itself")
            }
            Some(Destination::Agent(name)) => format!("{name} is an agent of {own}"),
            Some(Destination::Cluster(cluster)) if agent.is_cluster(cluster) => {
                format!(
                    "{cluster} is another cluster, whose proxies connect to the target themselves"
                )
            }
            Some(Destination::Cluster(cluster)) => {
                format!("{agent} is an agent of another cluster, {cluster}")
            }
        };
        steps.ok("name", description);
        destination.filter(|_| self.explain_grant(steps, request, names_target))
    }

    /// Dials the target and reports the path. Succeeds if the target, or the agent if no target was named, was
    /// reached.
    async fn explain_dial(
        &self,
        steps: &mut Steps,
        request: &DialRequest,
        journal: &Journal,
        destination: &Destination,
        names_target: bool,
    ) -> Result<(), DialError> {
        let agent = &request.agent;
        let name = destination.name();
        if let Some(name) = &name {
            self.explain_peers(steps);
            self.explain_route(steps, name);
            self.explain_check(steps, agent, &request.target);
        }

        let started = Instant::now();
        let dialled = match request.protocol {
            IpProtocol::Tcp => self
                .router
                .dial(request, DialScope::Mesh, None)
                .await
                .map(Some),
            IpProtocol::Udp => {
                let dialled = Box::pin(self.router.dial_flow(request, DialScope::Mesh, None)).await;
                dialled.map(|mut flow| {
                    flow.end.close(None);
                    None
                })
            }
        };
        let took = started.elapsed();
        let progress = explain_hops(steps, &journal.read());
        let error = match dialled {
            Ok(None) => {
                let target = request.protocol.to(&request.target);
                let found = format!(
                    "{target} is allowed; no packet was sent, so it is unknown whether it answers"
                );
                steps.add("target", StepState::Warning, found, Some(UDP_REMEDY.into()));
                steps.took(took);
                return Ok(());
            }
            Ok(Some(stream)) => {
                steps.ok("target", format!("{} is connected", request.target));
                steps.took(took);
                close_stream(stream).await;
                return Ok(());
            }
            Err(error) => error,
        };
        if !names_target && error.reason == Reason::BadTarget {
            steps.ok("target", format!("none was named; {agent} answers"));
            steps.took(took);
            return Ok(());
        }
        match progress {
            // The steps of the hops already contain the cause.
            Progress::Failed => {}
            Progress::NoHop if name.is_some() => self.explain_no_hop(steps, &error, name.as_ref()),
            // Without a name, this proxy dials the target itself.
            Progress::Answered | Progress::NoHop => {
                steps.add_message("target", StepState::Blocked, &error.message);
                steps.took(took);
            }
        }
        Err(error)
    }

    fn explain_peers(&self, steps: &mut Steps) {
        let members = self.mesh.members();
        let disconnected: Vec<String> = members
            .iter()
            .filter(|known| self.links.best(&known.profile.name).is_none())
            .filter(|known| is_active(known.state) || known.state == MemberState::Down)
            .map(|known| format!("{} ({})", known.profile.name, state_name(known.state)))
            .collect();
        let connected = self.links.all().len();
        if !disconnected.is_empty() {
            let found = format!(
                "{connected} connected; not connected: {}",
                disconnected.join(", ")
            );
            let remedy =
                "agents that are connected only to those cannot be reached: see `mesh peers`";
            steps.add("peers", StepState::Warning, found, Some(remedy.into()));
        } else if connected == 0 && !self.settings.config().peers.is_empty() {
            let found = "none is connected, but proxy.peers is not empty";
            let remedy = "see `mesh status` and `mesh peers`";
            steps.add("peers", StepState::Warning, found, Some(remedy.into()));
        } else if connected == 0 {
            steps.ok("peers", "there is no other proxy");
        } else {
            steps.ok("peers", format!("connected to all others ({connected})"));
        }
    }

    fn explain_route(&self, steps: &mut Steps, agent: &AgentName) {
        let holders = self.route(agent).holders;
        if holders.is_empty() {
            // Not a problem yet: a peer may hold the agent without claiming it, which the dial finds out.
            steps.ok("route", format!("no proxy claims {agent}"));
            return;
        }
        let proxies: Vec<String> = holders
            .iter()
            .map(|holder| match (holder.here, holder.reachable) {
                (true, _) => format!("{} (here)", holder.proxy),
                (false, true) => holder.proxy.clone(),
                (false, false) => format!("{} (not connected)", holder.proxy),
            })
            .collect();
        steps.ok(
            "route",
            format!("{agent} is held by {}", proxies.join(", ")),
        );
    }

    /// Reports why there was no hop to the agent.
    fn explain_no_hop(&self, steps: &mut Steps, error: &DialError, agent: Option<&AgentName>) {
        let Some(agent) = agent.filter(|_| error.reason == Reason::NoAgent) else {
            return steps.add_message("route", StepState::Blocked, &error.message);
        };
        let (found, remedy) = match agent.node() {
            Some(name) => self.absent(&name),
            None => (
                format!("no proxy of {agent} is connected to this cluster"),
                "check there that a tunnel to this cluster is connected (`mesh tunnel ls`), and read the log of its proxies".to_owned(),
            ),
        };
        steps.add("route", StepState::Blocked, found, Some(remedy));
    }

    /// Describes an agent that is connected to no proxy, with the remedy.
    fn absent(&self, agent: &NodeName) -> (String, String) {
        let remedy = "check that it runs, and read its log; `mesh doctor` on its host shows why it cannot connect".to_owned();
        if let Some(end) = self.agent(agent, false).and_then(|agent| agent.end) {
            let ago = humantime::format_duration(Duration::from_secs(end.ago_seconds as u64));
            let found = format!(
                "{agent} is gone: it was connected to {} until {ago} ago; {}",
                end.proxy, end.why
            );
            return (found, remedy);
        }
        let connections = self.directory.connections.all();
        let here = connections.iter().map(|connection| &connection.agent);
        let at_peers = self.directory.agent_routes.agents(None, COMPARED_MAX);
        let names: BTreeSet<&str> = here.chain(&at_peers).map(AgentName::as_str).collect();
        let similar = similar(agent.as_str(), names.into_iter());
        let found = format!("no proxy of the cluster holds an agent {agent}{similar}");
        (found, remedy)
    }
}

/// Closes the connection in order if the target cooperates, so that the service does not log a failure.
async fn close_stream(mut stream: Stream) {
    let closing = async {
        stream.shutdown().await?;
        let mut greeting = [0; 1024];
        while stream.read(&mut greeting).await? > 0 {}
        std::io::Result::Ok(())
    };
    // The result does not matter: the target was reached.
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, closing).await;
}

/// Suggests the most similar names, as the end of a sentence.
fn similar<'a>(name: &str, names: impl Iterator<Item = &'a str>) -> String {
    let mut similar: Vec<(f64, &str)> = names
        .take(COMPARED_MAX)
        .map(|other| (strsim::jaro_winkler(name, other), other))
        .filter(|(score, _)| *score >= SIMILARITY_MIN)
        .collect();
    similar.sort_by(|(a, one), (b, other)| b.total_cmp(a).then_with(|| one.cmp(other)));
    similar.truncate(SUGGESTIONS_MAX);
    let names: Vec<&str> = similar.into_iter().map(|(_, name)| name).collect();
    match names.is_empty() {
        true => String::new(),
        false => format!("; there is {}", names.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_names_are_suggested_most_similar_first() {
        let names = ["db-1", "db-2", "web", "dbb-1", "a-much-longer-name", "db"];
        assert_eq!(similar("db1", names.into_iter()), "; there is db-1, db");
        assert_eq!(similar("ftp", names.into_iter()), "");
    }
}
