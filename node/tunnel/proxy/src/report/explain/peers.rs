//! What the other proxies add to an explanation: their faults, refusals and request times. They never dial for it.

use std::collections::BTreeMap;

use mesh_api::admin_api::{
    AccessRequest, Coverage, ExplainRequest, MeshAccessDecision, MeshExplanation, PeerStep,
    SiteEntry, SiteState, SitesQuery, Step, StepState,
};
use mesh_config::AgentSelector;
use mesh_proto::actor::Actor;
use mesh_proto::grant::Permission;
use mesh_proto::target::{IpProtocol, Target};
use serde::{Deserialize, Serialize};

use super::query::{ExplainQuery, Subject};
use crate::report::explain_backend::SiteUrl;
use crate::report::steps::Steps;
use crate::report::whole_mesh::{AnswerError, Query, Reader, add_name};
use crate::report::{AccessQuery, ProxyReporter, View};

/// The most faulty sites and ports that a proxy reports.
const FAULTS_MAX: usize = 5;

/// The most steps that are taken from one proxy.
const STEPS_MAX: usize = 20;

#[derive(Debug, Serialize, Deserialize)]
pub(in crate::report) struct ExplainPart {
    steps: Vec<Step>,
    /// For a service without an agent: an agent of this proxy that offers it, and the target there.
    offer: Option<(String, String)>,
}

/// The parts of all peers.
struct Findings {
    steps: Vec<PeerStep>,
    offer: Option<(String, String)>,
    coverage: Coverage,
}

impl ProxyReporter {
    /// Like [`Self::explain`], with the findings of the peers. `query` is the parsed and authorized `request`.
    pub async fn mesh_explain(
        &self,
        reader: Reader<'_>,
        mut request: ExplainRequest,
        query: ExplainQuery,
    ) -> MeshExplanation {
        let actor = query.actor.clone();
        request.principal = actor.as_ref().map(Actor::to_list);
        let (own, findings) = tokio::join!(
            Box::pin(self.explain(query, reader.caller)),
            Box::pin(self.findings(reader, request.clone())),
        );
        let mut explanation = own.explanation;
        let lacks_agent = |step: &Step| step.step == "service" && step.state == StepState::Blocked;
        if explanation.steps.iter().any(lacks_agent)
            && let Some((agent, target)) = findings.offer
        {
            request.agent = agent;
            request.target.get_or_insert(target);
            if let Ok(query) = ExplainQuery::try_from(&request) {
                let query = ExplainQuery { actor, ..query };
                explanation = Box::pin(self.explain(query, reader.caller))
                    .await
                    .explanation;
            }
        }
        MeshExplanation {
            explanation,
            peer_steps: findings.steps,
            coverage: findings.coverage,
        }
    }

    /// Like [`Self::explain_access`], with the findings of the peers.
    pub async fn mesh_access(&self, reader: Reader<'_>, query: AccessQuery) -> MeshAccessDecision {
        let actor = self.explained_actor(query.actor.clone());
        let decision = self.explain_access(query);
        let request = ExplainRequest {
            agent: decision.agent.clone(),
            target: Some(decision.target.clone()),
            principal: Some(actor.to_list()),
        };
        let findings = self.findings(reader, request).await;
        MeshAccessDecision {
            decision,
            peer_steps: findings.steps,
            coverage: findings.coverage,
        }
    }

    async fn findings(&self, reader: Reader<'_>, request: ExplainRequest) -> Findings {
        let mut merged = BTreeMap::new();
        let mut offer = None::<(String, String)>;
        let add = |peer: &str, part: ExplainPart| {
            offer = offer.take().into_iter().chain(part.offer).min();
            for step in part.steps.into_iter().take(STEPS_MAX) {
                let key = (step.step.clone(), step.found.clone());
                let proxies = Vec::new();
                let known = merged.entry(key).or_insert(PeerStep { step, proxies });
                add_name(&mut known.proxies, peer);
            }
        };
        let coverage = self.gather(reader, Query::Explain(request), add).await;
        let mut steps: Vec<PeerStep> = merged.into_values().collect();
        steps.sort_by(|a, b| {
            let [first, second] = [a, b].map(|it| it.step.seconds.unwrap_or_default());
            let order = (a.step.state == StepState::Ok).cmp(&(b.step.state == StepState::Ok));
            order.then(second.total_cmp(&first))
        });
        Findings {
            steps,
            offer,
            coverage,
        }
    }

    /// This proxy's part of an explanation at a peer. `caller` is `None` for an admin listener.
    pub(in crate::report) async fn explain_part(
        &self,
        caller: Option<&Actor>,
        view: &View,
        request: &ExplainRequest,
    ) -> Result<ExplainPart, AnswerError> {
        let query = ExplainQuery::try_from(request).map_err(AnswerError::invalid)?;
        let (mut steps, mut offer) = (Steps::default(), None);
        match (&query.subject, view) {
            (Subject::Agents(AgentSelector::One(_)), View::Own(_)) => {}
            (_, View::Own(user)) => {
                return Err(AnswerError::NotAllowed(format!(
                    "{user} may check only one agent"
                )));
            }
            (Subject::Url(url), View::Everything) => self.explain_served(&mut steps, url).await,
            (Subject::Agents(agents), View::Everything) => {
                let (agents, target) = (agents.to_string(), request.target.as_ref());
                let list = self.site_list(&SitesQuery::default()).await;
                let entries = list.sites.iter().chain(&list.ports);
                let entries = entries.filter(|it| it.agent == agents);
                let entries = entries.filter(|it| target.is_none_or(|target| *target == it.target));
                steps
                    .list
                    .extend(entries.filter_map(fault).take(FAULTS_MAX));
            }
            (Subject::Service(service, written), View::Everything) => {
                let found = self.explain_service(&mut Steps::default(), service);
                if let Some((agent, announced)) = found {
                    let protocol = match *written == IpProtocol::Tcp {
                        true => announced,
                        false => *written,
                    };
                    let target = protocol.to(&Target::Service(service.clone()));
                    steps.ok("service", format!("{service} is offered by {agent}"));
                    offer = Some((agent.to_string(), target.to_string()));
                }
            }
        }
        if let Some(actor) = &query.actor {
            self.explain_principal(&mut steps, caller, actor, request);
        }
        steps.unblock();
        Ok(ExplainPart {
            steps: steps.list,
            offer,
        })
    }

    /// Reports why this proxy does not serve a URL, or the fault and the request times of its site.
    async fn explain_served(&self, steps: &mut Steps, url: &SiteUrl) {
        let mut all = Steps::default();
        let site = match self.explain_redirect(&mut all, url) {
            Some(_) => None,
            None => self.explain_site(&mut all, url, None),
        };
        if let Some(site) = site.map(|(served, ..)| served.site) {
            let name = Some(site.name.clone());
            let list = self.site_list(&SitesQuery { name }).await;
            let mut entries = list.sites.iter();
            let entry = entries.find(|it| it.path.as_ref() == Some(&site.path));
            steps.list.extend(entry.and_then(fault));
            self.explain_time(&mut all, &site);
        }
        let matters = |it: &Step| it.state == StepState::Blocked || it.seconds.is_some();
        steps.list.extend(all.list.into_iter().filter(matters));
    }

    /// Reports a missing grant, the deny entries and the refusals of `actor`, if the caller may see them.
    fn explain_principal(
        &self,
        steps: &mut Steps,
        caller: Option<&Actor>,
        actor: &Actor,
        request: &ExplainRequest,
    ) {
        if !caller.is_some_and(|user| user == actor || self.may(user, Permission::Admin)) {
            let found = format!("the grants and refusals of {actor} were not checked");
            let remedy = "at other proxies, that needs a login with the right `admin`";
            return steps.add("grant", StepState::Warning, found, Some(remedy.into()));
        }
        let access = request.target.clone().map(|target| AccessRequest {
            agent: request.agent.clone(),
            target,
            principal: request.principal.clone(),
        });
        match access.and_then(|access| AccessQuery::try_from(&access).ok()) {
            Some(query) => {
                let found = self.explain_access(query).steps.into_iter();
                steps
                    .list
                    .extend(found.filter(|it| it.state != StepState::Ok));
            }
            None => self.explain_refusals(steps, &actor.principal),
        }
    }
}

fn fault(entry: &SiteEntry) -> Option<Step> {
    let state = match entry.state {
        SiteState::Unavailable => "has no healthy agent",
        SiteState::Closed => "admits no client",
        SiteState::Failing => "fails for most clients",
        SiteState::NoCertificate => "has no valid certificate",
        SiteState::Degraded => "is degraded",
        SiteState::Ok | SiteState::Unknown => return None,
    };
    let (step, path) = match &entry.path {
        Some(path) => ("site", path.as_str()),
        None => ("ingress", ""),
    };
    let mut found = format!("{}{path} {state}", entry.name);
    let mut remedy = "see `mesh status`, or run this command at that proxy to dial from there";
    if let Some(mistake) = &entry.mistake {
        found = format!("{found}: {}", mistake.what);
        remedy = &mistake.remedy;
    }
    Some(Step {
        step: step.to_owned(),
        state: StepState::Warning,
        found,
        remedy: Some(remedy.into()),
        seconds: None,
    })
}
