//! `/api/v1/services`: the services of the agents at this proxy, and the results of their health checks.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::admin_api::{CheckedServices, Problem, ServiceSummary, ServicesQuery, StepState};
use mesh_api::sso;
use mesh_link::observe::problems::failing_checks;
use mesh_proto::grant::{AgentPattern, DialScope};
use mesh_proto::name::{AgentName, AgentRef};
use mesh_proto::target::DialTarget;

use super::steps::Steps;
use super::{InvalidQuery, ProxyReporter, View, parse};
use crate::router::{Condition, Destination};

/// The maximum number of agent names in one list. An agent counts once for each of its services.
const NAMES_MAX: usize = 10_000;

const CHECK_REMEDY: &str = "find the error with `mesh status` at the agent, or in its log; repair the service, or correct its `check`";

/// The names of agents, by the name and protocol of a service.
type Offers = BTreeMap<(String, String), BTreeSet<String>>;

impl ProxyReporter {
    /// The services of the agents that are connected here, ordered by name.
    pub fn services(
        &self,
        view: &View,
        query: &ServicesQuery,
    ) -> Result<CheckedServices, InvalidQuery> {
        let own = &self.settings.cluster;
        let pattern: Option<AgentPattern> =
            parse(query.agent.as_ref()).map_err(InvalidQuery::Agent)?;
        let mut agents = self.directory.connections.names();
        agents.retain(|name| {
            pattern
                .as_ref()
                .is_none_or(|pattern| pattern.covers(DialScope::Agent(name), own))
                && self.shows_agent(view, name)
        });
        let (mut offers, mut failing) = (Offers::new(), Offers::new());
        for name in agents {
            let connections = self.directory.connections.of(&AgentName::from(&name));
            // Dials go to the newest connection.
            let Some(connection) = connections.first() else {
                continue;
            };
            for service in connection.services() {
                let is_requested = |requested: &String| *requested == service.name.as_str();
                if query.name.as_ref().is_none_or(is_requested) {
                    let add_to = |offers: &mut Offers| {
                        let key = (service.name.to_string(), service.protocol.to_string());
                        offers.entry(key).or_default().insert(name.to_string());
                    };
                    add_to(&mut offers);
                    if connection.fails_check(&service.name) {
                        add_to(&mut failing);
                    }
                }
            }
        }
        Ok(CheckedServices {
            services: summaries(offers),
            failing: summaries(failing),
        })
    }

    /// Returns the problem if services of the agents here fail their health checks.
    pub(super) fn health_checks_problem(&self) -> Option<Problem> {
        let signer = self
            .settings
            .config()
            .renewal
            .signer
            .as_ref()
            .map(AgentName::from);
        let mut failing = BTreeSet::new();
        for connection in self.directory.connections.all() {
            if !connection.is_leaving() {
                let services = connection.failing().into_iter();
                failing.extend(services.map(|name| {
                    let agent = &connection.agent;
                    if name.as_str() == sso::SERVICE && signer.as_ref() == Some(agent) {
                        format!("{name} of {agent} ({})", sso::CLIENT_REJECTED)
                    } else {
                        format!("{name} of {agent}")
                    }
                }));
            }
        }
        let failing: Vec<String> = failing.into_iter().collect();
        failing_checks(&failing, CHECK_REMEDY)
    }

    /// Warns if `target` fails its health check at `agent`, because the test dial can succeed nevertheless.
    pub(super) fn explain_check(&self, steps: &mut Steps, agent: &AgentRef, target: &DialTarget) {
        if let Some(Destination::Agent(name)) = self.router.access.resolve(agent)
            && self.router.balancer.reported_condition(&name, target) == Condition::FailsCheck
        {
            let found = format!("{target} of {name} fails its health check");
            steps.add(
                "check",
                StepState::Warning,
                found,
                Some(CHECK_REMEDY.into()),
            );
        }
    }
}

fn summaries(offers: Offers) -> Vec<ServiceSummary> {
    let mut room = NAMES_MAX;
    offers
        .into_iter()
        .map(|((name, protocol), agents)| {
            let count = agents.len();
            let agents: Vec<String> = agents.into_iter().take(room).collect();
            room -= agents.len();
            ServiceSummary {
                name,
                protocol,
                count,
                agents,
            }
        })
        .collect()
}
