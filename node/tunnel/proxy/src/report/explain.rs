//! `mesh explain`: makes a test dial and reports the result of each step.

mod dial;
mod login;
mod peers;
mod query;
mod refusals;
mod speed;
mod suggestions;
mod tls;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use mesh_api::admin_api::{DetailedExplanation, Explanation, StepState};
use mesh_config::{AgentSelector, Backend, Site, SiteScheme};
use mesh_proto::actor::Actor;
use mesh_proto::name::{AgentRef, ServiceName};
use mesh_proto::principal::Principal;
use mesh_proto::target::{DialTarget, IpProtocol, Target};
use tokio::time::Instant;

pub(crate) use self::query::BadRequest;
pub use self::query::ExplainQuery;
use self::query::Subject;
use self::suggestions::similar;
use super::ProxyReporter;
use super::explain_backend::ServedSite;
use super::steps::Steps;
use crate::clients::administer::Caller;
use crate::context::lifecycle::Phase;
use crate::router::{Destination, DialRequest, Journal};

/// The longest deadline of a test dial, even if `proxy.dial_deadline` is higher, because a user waits for the
/// answer.
const DEADLINE_MAX: Duration = Duration::from_secs(10);

/// The target of a test dial without a target. No agent offers this service, but its refusal proves that it
/// answers.
const NO_SERVICE: &str = "service:mesh-explain";

/// A test dial.
struct Probe<'a> {
    backend: &'a Backend,
    protocol: IpProtocol,
    actor: &'a Actor,
    served: Option<&'a ServedSite>,
    /// The caller, whom each node on the path logs.
    requester: Arc<str>,
}

impl ProxyReporter {
    /// Makes a test dial and reports its steps. Closes the stream as soon as it is connected.
    pub async fn explain(&self, query: ExplainQuery, caller: &Caller) -> DetailedExplanation {
        let mut steps = Steps::default();
        let subject = query.subject();
        let mut actor = self.explained_actor(query.actor.clone());
        self.explain_phase(&mut steps);
        let mut served = None;
        let mut site_backend = None;
        let redirect = match &query.subject {
            Subject::Url(url) => self.explain_redirect(&mut steps, url),
            Subject::Agents(_) | Subject::Service(..) => None,
        };
        let is_redirected = matches!(redirect, Some(Some(_)));
        let (agents, target) = match query.subject {
            Subject::Url(_) if redirect.is_some() => {
                actor = redirect.flatten().unwrap_or(actor);
                (None, None)
            }
            Subject::Agents(agents) => (Some(agents), query.target),
            Subject::Url(url) => match self.explain_site(&mut steps, &url, query.actor) {
                Some((found, backend, of_site)) => {
                    served = Some(Box::new(found));
                    actor = of_site;
                    let backend: &Backend = site_backend.insert(backend);
                    let target = IpProtocol::Tcp.to(&backend.target);
                    (Some(backend.agents.clone()), Some(target))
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
            principal: actor.to_string(),
            proxy: self.settings.name.to_string(),
            reachable: is_redirected,
            trace: String::new(),
            steps: Vec::new(),
        };
        if let (Some(agents), Some(target)) = (agents, target.or_else(|| NO_SERVICE.parse().ok())) {
            let DialTarget { protocol, target } = target;
            let backend = site_backend.unwrap_or_else(|| Backend::chosen_by_client(agents, target));
            let probe = Probe {
                backend: &backend,
                protocol,
                actor: served.as_ref().map_or(&actor, |it| &it.dialer),
                served: served.as_deref(),
                requester: caller.to_string().into(),
            };
            self.explain_attempts(&mut steps, &mut explanation, probe)
                .await;
        }
        if let Some(served) = served {
            self.explain_mistake(&mut steps, &served.site);
            if explanation.reachable {
                self.explain_time(&mut steps, &served.site);
            }
        }
        self.explain_refusals(&mut steps, &actor.principal);
        explanation.steps = steps.list;
        DetailedExplanation {
            explanation,
            facts: steps.facts,
        }
    }

    /// Tries the agents as an ingress would, and stores the last one and its result in `explanation`.
    async fn explain_attempts(
        &self,
        steps: &mut Steps,
        explanation: &mut Explanation,
        probe: Probe<'_>,
    ) {
        let Probe {
            backend,
            protocol,
            actor,
            served,
            requester,
        } = probe;
        let https = served.filter(|it| it.site.scheme == SiteScheme::Https);
        let names_target = explanation.target.is_some();
        let choice = backend.choice();
        let attempts = self.router.balancer.attempts(backend, actor);
        let mut attempts = attempts.with_protocol(protocol).probing(DEADLINE_MAX);
        let mut attempt = match attempts.next_attempt() {
            Ok(attempt) => attempt,
            Err(error) => {
                return steps.add_diagnosis("agent", StepState::Blocked, &error.diagnosis);
            }
        };
        if choice.only_agent().is_none() {
            self.explain_candidates(steps, choice, &attempt.request, names_target);
        }
        loop {
            let journal = Arc::new(Journal::default());
            attempt.request.journal = Some(journal.clone());
            attempt.request.extensions.requester = Some(requester.clone());
            let request = &attempt.request;
            explanation.agent = request.agent.to_string();
            let Some(destination) = self.explain_name(steps, request, names_target) else {
                return self.explain_alias(steps, request, false);
            };
            explanation.trace = request.trace.id().to_string();
            let until = Instant::now() + request.deadline;
            let dial = self.explain_dial(steps, request, &journal, &destination, names_target);
            let result = match (dial.await, https) {
                (Ok(()), Some(https)) => {
                    Box::pin(self.explain_tls(steps, request, https, until)).await
                }
                (result, _) => result,
            };
            let Err(error) = result else {
                explanation.reachable = true;
                return;
            };
            attempts.failed(attempt, error);
            let Ok(next) = attempts.next_attempt() else {
                return;
            };
            attempt = next;
            steps.unblock();
            steps.ok("agent", format!("{} is tried next", attempt.request.agent));
        }
    }

    /// Returns the client that a query is about: the `named` one, or else one of the first ingress.
    pub(super) fn explained_actor(&self, named: Option<Actor>) -> Actor {
        let addresses = self.ingress_addrs.now();
        let actor = named.unwrap_or_else(|| {
            let first = addresses.first();
            Principal::Ingress(first.map_or_else(|| "admin".to_owned(), ToString::to_string)).into()
        });
        let config = self.settings.config();
        let mut ingresses = addresses.iter().zip(&config.ingresses);
        let is_at_gateway = ingresses.any(|(address, ingress)| {
            ingress.is_gateway() && address.to_string() == actor.principal.name()
        });
        actor.choosing_target(is_at_gateway)
    }

    /// Adds the mistake of the site's latest sample. The remedy of an agent's refusal is meant for users who dial.
    fn explain_mistake(&self, steps: &mut Steps, site: &Site) {
        let samples = self.sites.now();
        let sample = samples.iter().find(|sample| sample.label == site.label);
        if let Some(mistake) = sample.and_then(|sample| sample.mistake.clone()) {
            steps.add(
                "site",
                StepState::Warning,
                mistake.what,
                Some(mistake.remedy.into()),
            );
        }
    }

    fn explain_phase(&self, steps: &mut Steps) {
        let own = &self.settings.name;
        let (state, found, remedy) = match self.lifecycle.phase() {
            Phase::Serving => return steps.ok("proxy", format!("{own} serves")),
            Phase::Joining if self.lifecycle.closure().is_some() => (
                StepState::Blocked,
                format!("{own} admits no one, because its shared config may be outdated"),
                "run `mesh status` on its host, or query another proxy",
            ),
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
        steps.add("proxy", state, found, Some(remedy.into()));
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
                let offered = services.iter().find(|it| it.is_named(service))?;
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
                Some("see the [[service]] sections of the agents' configs; \
                    for an agent that is connected elsewhere, name it: `mesh explain AGENT service:NAME`".into()),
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
        let destination = self.router.access.resolve(agent);
        let description = match &destination {
            None => {
                steps.add(
                    "name",
                    StepState::Blocked,
                    format!("{agent} is neither an agent of {own} nor of a cluster that is trusted here"),
                    Some(format!("write AGENT, AGENT.CLUSTER or CLUSTER; another cluster than {own} needs a [[trust]] in the config of every proxy").into()),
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
}
