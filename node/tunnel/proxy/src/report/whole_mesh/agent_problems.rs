//! Makes one problem of the mesh from each kind of problem that agents report.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::admin_api::{MeshProblem, Problem, ProblemKind};
use mesh_api::agent_problems::{description, remedy};
use mesh_link::observe::problems::listed;
use mesh_proto::name::NodeName;
use mesh_proto::wire::problems::{AgentProblem, AgentProblems};

use super::add_name;
use crate::health::agent_problems::find;
use crate::report::ProxyReporter;

/// The most names that one proxy contributes for each kind.
const NAMES_MAX: usize = 1000;

/// The agents of one proxy, by the name of their problem.
pub(super) type AgentsByProblem = BTreeMap<String, Vec<NodeName>>;

impl ProxyReporter {
    /// The problems that the agents at this proxy report, and the lost agents. [`Self::problems`] omits both.
    pub fn agent_problems(&self) -> Vec<Problem> {
        let merged = merge(&[(self.settings.name.as_str(), &self.agents_by_problem())]);
        let all = merged.into_iter().chain(self.lost_agents());
        all.map(|entry| entry.problem).collect()
    }

    pub(super) fn agents_by_problem(&self) -> AgentsByProblem {
        let connections = self.directory.connections.all();
        group(&find(&connections, &self.directory, &self.settings))
    }
}

fn group(agents: &BTreeMap<NodeName, AgentProblems>) -> AgentsByProblem {
    let entry = |kind: AgentProblem| {
        let affected = agents
            .iter()
            .filter(|(_, problems)| problems.contains(kind));
        let names = Vec::from_iter(affected.map(|(name, _)| name.clone()).take(NAMES_MAX));
        (!names.is_empty()).then(|| (kind.as_str().to_owned(), names))
    };
    AgentProblem::ALL.into_iter().filter_map(entry).collect()
}

/// An agent counts once, whatever the number of its proxies.
pub(super) fn merge(parts: &[(&str, &AgentsByProblem)]) -> Vec<MeshProblem> {
    let problem = |kind: AgentProblem| {
        let mut agents = BTreeSet::new();
        let mut proxies = Vec::new();
        let mut is_cut = false;
        for (proxy, part) in parts {
            if let Some(names) = part.get(kind.as_str()) {
                agents.extend(names.iter().take(NAMES_MAX));
                add_name(&mut proxies, proxy);
                is_cut |= names.len() >= NAMES_MAX;
            }
        }
        let subject = match agents.len() {
            1 => "an agent reports".to_owned(),
            count if is_cut => format!("at least {count} agents report"),
            count => format!("{count} agents report"),
        };
        let names = listed(&Vec::from_iter(agents))?;
        let what = format!("{subject} {}: {names}", description(kind));
        let problem = Problem::new(ProblemKind::AgentProblems, what, remedy(kind));
        Some(MeshProblem { problem, proxies })
    };
    AgentProblem::ALL.into_iter().filter_map(problem).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(numbers: std::ops::Range<u32>) -> AgentsByProblem {
        let problems = AgentProblems::from_iter([AgentProblem::Config]);
        group(
            &numbers
                .map(|it| (format!("a{it}").parse().unwrap(), problems))
                .collect(),
        )
    }

    #[test]
    fn an_agent_at_two_proxies_is_named_once() {
        let parts = [
            ("p1", &part(1..3)),
            ("p2", &part(2..4)),
            ("p3", &part(0..0)),
        ];
        let [MeshProblem { problem, proxies }] = merge(&parts).try_into().unwrap();
        assert_eq!(proxies, ["p1", "p2"]);
        assert!(problem.what.starts_with("3 agents") && problem.what.ends_with(": a1, a2, a3"));
    }

    #[test]
    fn a_mistake_in_a_whole_fleet_is_one_short_problem() {
        let part = part(0..10_000);
        assert_eq!(part["config"].len(), NAMES_MAX);
        let [MeshProblem { problem, .. }] = merge(&[("p1", &part)]).try_into().unwrap();
        assert!(problem.what.starts_with("at least 1000 agents") && problem.what.len() < 300);
    }
}
