//! The step `grant` of `mesh explain`, and the explanation of a decision without a dial.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_api::admin_api::{AccessDecision, AccessRequest, StepState};
use mesh_config::AliasRule;
use mesh_proto::actor::Actor;
use mesh_proto::grant::GrantReview;
use mesh_proto::name::AgentRef;
use mesh_proto::principal::Principal;
use mesh_proto::remedy::Remedy;
use mesh_proto::target::DialTarget;

use super::ProxyReporter;
use super::explain::BadRequest;
use super::steps::Steps;
use crate::router::{AllowedBy, Destination, DialRequest};

/// The most further grants that an explanation lists.
const LISTED_MAX: usize = 8;

/// The parsed request.
#[derive(Debug)]
pub struct AccessQuery {
    agent: AgentRef,
    target: DialTarget,
    pub actor: Option<Actor>,
}

impl TryFrom<&AccessRequest> for AccessQuery {
    type Error = BadRequest;

    fn try_from(request: &AccessRequest) -> Result<Self, BadRequest> {
        if request.agent.contains(['*', '@']) {
            return Err(BadRequest::SeveralAgents);
        }
        Ok(Self {
            agent: request.agent.parse()?,
            target: request.target.parse()?,
            actor: request
                .principal
                .as_deref()
                .map(Actor::from_list)
                .transpose()?,
        })
    }
}

impl ProxyReporter {
    /// Decides on a dial as the router does, without making it.
    pub fn explain_access(&self, query: AccessQuery) -> AccessDecision {
        let actor = self.explained_actor(query.actor);
        let trace = self.router.traces.begin();
        let target = query.target.target.clone();
        let mut request = DialRequest::of_actor(
            query.agent,
            target,
            AliasRule::Allow,
            actor,
            Duration::ZERO,
            trace,
        );
        request.protocol = query.target.protocol;
        let mut steps = Steps::default();
        let allowed = self.explain_name(&mut steps, &request, true).is_some();
        self.explain_alias(&mut steps, &request, allowed);
        self.explain_other_grants(&mut steps, &request);
        self.explain_refusals(&mut steps, &request.principal);
        AccessDecision {
            agent: request.agent.to_string(),
            target: query.target.to_string(),
            principal: request.principal.to_string(),
            proxy: self.settings.name.to_string(),
            allowed,
            steps: steps.list,
        }
    }

    /// Reports the rule that allows the dial, or the refusal. Returns whether the dial is allowed.
    pub(super) fn explain_grant(
        &self,
        steps: &mut Steps,
        request: &DialRequest,
        names_target: bool,
    ) -> bool {
        let (principal, agent, target) = (&request.principal, &request.agent, &request.target);
        let (destination, rule) = match self.router.access.check_access_and_alias(request) {
            Ok(allowed) => allowed,
            Err(refusal) => {
                steps.add_diagnosis("grant", StepState::Blocked, &refusal.diagnosis);
                // The suggested grant would cover only the placeholder target of the test dial.
                if !names_target
                    && refusal.diagnosis.remedy().is_some_and(Remedy::has_tables)
                    && let Some(step) = steps.list.last_mut()
                {
                    step.remedy = Some(
                        Remedy::from("a [[grant]] may cover only some targets: name one, as in ")
                            .command_with("explain", &[&agent, &"127.0.0.1:22"]),
                    );
                }
                self.explain_missing_groups(steps, request);
                return false;
            }
        };
        let why = match rule {
            AllowedBy::Default => {
                "by default if a site or port leads there, because no grant of \"dial\" names an ingress".to_owned()
            }
            AllowedBy::Trust => "if the `allow` of its [[trust]] covers the target".to_owned(),
            AllowedBy::Renewal => "because renewals need no grant".to_owned(),
            AllowedBy::Grant(policy, position) => {
                let review = policy.of(principal, &request.attributes).review(
                    position,
                    destination.scope(agent),
                    request.protocol,
                    target,
                );
                let name = review.map(|review| self.describe_grant(&review));
                format!("by {}", name.as_deref().unwrap_or("a grant"))
            }
        };
        let what = if names_target {
            format!("{} of {agent}", request.protocol.to(target))
        } else {
            agent.to_string()
        };
        let who = request.attributes.describe(principal);
        steps.ok("grant", format!("{who} may dial {what} {why}"));
        true
    }

    /// Reports the other name of the requested service, if the principal may dial that. If the requested name is not
    /// allowed, this is a warning.
    pub(super) fn explain_alias(&self, steps: &mut Steps, request: &DialRequest, is_allowed: bool) {
        let Some(Destination::Agent(agent)) = self.router.access.resolve(&request.agent) else {
            return;
        };
        let requested = request.protocol.to(&request.target);
        let services = self.directory.connections.aliased_services(&agent);
        // Each connection of the agent announces its services.
        let mut reported = BTreeSet::new();
        for service in services.into_iter().flatten() {
            let (other, relation) = if service.name == requested {
                (service.alias, "its alias")
            } else if service.alias == requested {
                (service.name, "its main name")
            } else {
                continue;
            };
            let mut other_request = request.clone();
            other_request.target = other.target.clone();
            if self
                .router
                .access
                .check_access_and_alias(&other_request)
                .is_err()
                || !reported.insert(other.to_string())
            {
                continue;
            }
            let who = request.attributes.describe(&request.principal);
            let found = format!("{who} can reach {requested} of {agent} under {relation}, {other}");
            if is_allowed {
                steps.ok("alias", found);
            } else {
                let remedy = Remedy::from("if that is not intended, narrow the grant that ")
                    .command_with("explain", &[&format!("{agent}/{other}")])
                    .then(" names for this principal");
                steps.add("alias", StepState::Warning, found, Some(remedy));
            }
        }
    }

    /// The groups of a user are only in the certificate, so a caller who checks another user must name them.
    fn explain_missing_groups(&self, steps: &mut Steps, request: &DialRequest) {
        let user = &request.principal;
        if matches!(user, Principal::User(_))
            && request.attributes.groups().is_empty()
            && self.settings.policy().has_dial_grants_for_groups()
        {
            let found = format!("grants name groups, and {user} was checked without any");
            let remedy = format!("if the certificate has some, check with --as {user},group:NAME");
            steps.add("also", StepState::Warning, found, Some(remedy.into()));
        }
    }

    /// Lists the further grants that allow the dial; after a refusal, the principal's grants that do not cover it.
    fn explain_other_grants(&self, steps: &mut Steps, request: &DialRequest) {
        let deciding = match self.router.access.check_access_and_alias(request) {
            Ok((_, AllowedBy::Grant(_, position))) => Some(position),
            Ok(_) => return,
            Err(_) => None,
        };
        let Some(destination) = self.router.access.resolve(&request.agent) else {
            return;
        };
        let (policy, scope) = (self.settings.policy(), destination.scope(&request.agent));
        let permissions = policy.of(&request.principal, &request.attributes);
        let positions = permissions.dial_grants().into_iter();
        let mut reviews = positions
            .filter(|position| Some(*position) != deciding)
            .filter_map(|position| {
                permissions.review(position, scope, request.protocol, &request.target)
            })
            .filter(|review| (review.covers_agent && review.covers_target) == deciding.is_some());
        for review in reviews.by_ref().take(LISTED_MAX) {
            let (state, result) = match (review.covers_agent, review.covers_target) {
                (true, true) => (StepState::Ok, "allows it too"),
                (true, false) => (StepState::Warning, "does not cover the target"),
                (false, true) => (StepState::Warning, "does not cover the agent"),
                (false, false) => (
                    StepState::Warning,
                    "covers neither the agent nor the target",
                ),
            };
            let found = format!("{} {result}", self.describe_grant(&review));
            steps.add("also", state, found, None);
        }
        if reviews.next().is_some() {
            let found = format!("only the first {LISTED_MAX} of these grants are listed");
            steps.add("also", StepState::Warning, found, None);
        }
    }

    /// Names a grant by its place and its matching entries. The others may name other principals.
    fn describe_grant(&self, review: &GrantReview<'_>) -> String {
        let config = self.settings.config();
        let place = match config.grant_origins.of(review.position, review.grant) {
            Some(origin) => format!("the grant at {origin}"),
            None => format!("grant[{}]", review.position),
        };
        match &review.agent {
            Some(agent) => format!("{place} (who: {}, agents: {agent})", review.who),
            None => format!("{place} (who: {})", review.who),
        }
    }
}
