//! `/api/v1/mesh/status`: the problems and the main figures of all proxies.

use std::collections::BTreeMap;

use mesh_api::admin_api::{MeshProblem, MeshStatus, Problem, ProblemKind, ProxySummary, Status};
use serde::{Deserialize, Serialize};

use super::agent_problems::{self, AgentsByProblem};
use super::{Query, Reader, add_name};
use crate::report::ProxyReporter;
use crate::report::sites::faults::{self, SiteFaults};

/// The most problems that one proxy contributes.
const PROBLEMS_MAX: usize = 100;

/// The most faults of sites and ports that one proxy contributes as data. The page requests them every other second.
const AFFECTED_MAX: usize = 1000;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StatusPart {
    summary: ProxySummary,
    problems: Vec<Problem>,
    /// Replaces the problems of sites and ports. `None` beyond [`AFFECTED_MAX`].
    site_faults: Option<Vec<SiteFaults>>,
    #[serde(default)]
    agent_problems: AgentsByProblem,
}

impl ProxyReporter {
    /// The problems and the figures of all proxies.
    pub async fn mesh_status(&self, reader: Reader<'_>) -> MeshStatus {
        let mut peers = BTreeMap::new();
        let add = |peer: &str, part: StatusPart| drop(peers.insert(peer.to_owned(), part));
        let (coverage, ()) = tokio::join!(
            biased;
            self.gather(reader, Query::Status, add),
            self.learn_reasons(),
        );
        let node = self.status();
        let own = self.status_part(&node);
        let mut parts = vec![(node.name.as_str(), &own)];
        parts.extend(peers.iter().map(|(name, part)| (name.as_str(), part)));
        let mut problems = merge_problems(&parts);
        problems.extend(self.lost_agents());
        let proxies = summaries(&parts);
        MeshStatus {
            node,
            problems,
            proxies,
            coverage,
        }
    }

    pub(super) fn status_part(&self, status: &Status) -> StatusPart {
        let (streams, [sent, received]) = self.env.metrics.traffic.arrived();
        let mut problems = Vec::from_iter(status.problems.iter().take(PROBLEMS_MAX).cloned());
        if let more @ 1.. = status.problems.len() - problems.len() {
            problems.push(Problem::new(
                ProblemKind::Other,
                format!("{more} more problems are not listed"),
                "run `mesh status --scope node` at that proxy",
            ));
        }
        let found = faults::find(&self.sites.now(), &self.ports.now());
        let affected: usize = found.iter().map(|it| it.affected.len()).sum();
        StatusPart {
            summary: ProxySummary {
                name: status.name.clone(),
                state: status.state.clone(),
                state_seconds: status.state_seconds,
                version: status.version.clone(),
                config_digest: status.config_digest.clone(),
                uptime_seconds: status.uptime_seconds,
                problems: status.problems.len(),
                agents: status.proxy.as_ref().map_or(0, |proxy| proxy.agents),
                streams,
                sent_bytes_per_second: sent,
                received_bytes_per_second: received,
            },
            problems,
            site_faults: (affected <= AFFECTED_MAX).then_some(found),
            agent_problems: self.agents_by_problem(),
        }
    }
}

/// Returns the figures of the proxies, sorted by name.
pub(super) fn summaries(parts: &[(&str, &StatusPart)]) -> Vec<ProxySummary> {
    let sorted: BTreeMap<&str, &StatusPart> = parts.iter().copied().collect();
    let named = sorted.into_iter().map(|(name, part)| ProxySummary {
        name: name.to_owned(),
        ..part.summary.clone()
    });
    named.collect()
}

/// Makes one entry of equal problems, and adds up the faults of sites and ports. The problems of agents come last.
pub(super) fn merge_problems(parts: &[(&str, &StatusPart)]) -> Vec<MeshProblem> {
    let mut merged: Vec<MeshProblem> = Vec::new();
    let mut positions = BTreeMap::new();
    let (mut reports, mut place_of_sites) = (Vec::new(), None);
    for (proxy, part) in parts {
        reports.extend(part.site_faults.iter().flatten().map(|it| (*proxy, it)));
        for problem in part.problems.iter().take(PROBLEMS_MAX + 1) {
            let kind = problem.kind_name();
            if part.site_faults.is_some() && faults::KINDS.iter().any(|kind| problem.is(*kind)) {
                place_of_sites.get_or_insert(merged.len());
                continue;
            }
            // A text with counts holds only for its own proxy.
            let has_counts =
                problem.is(ProblemKind::SitesFailing) || problem.is(ProblemKind::PortsFailing);
            let owner = has_counts.then_some(*proxy);
            let key = (kind, &problem.what, problem.remedy.to_string(), owner);
            let position = *positions.entry(key).or_insert(merged.len());
            match merged.get_mut(position) {
                Some(known) => add_name(&mut known.proxies, proxy),
                None => merged.push(MeshProblem {
                    problem: problem.clone(),
                    proxies: vec![(*proxy).to_owned()],
                }),
            }
        }
    }
    let place = place_of_sites.unwrap_or(merged.len());
    merged.splice(place..place, faults::merge(&reports));
    let of_agents = parts
        .iter()
        .map(|(proxy, part)| (*proxy, &part.agent_problems));
    merged.extend(agent_problems::merge(&Vec::from_iter(of_agents)));
    merged
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::health::sites::SiteHealth;

    /// Without failed requests, the site has no agent.
    fn broken(label: &str, failed: u64) -> SiteHealth {
        let mut site = SiteHealth {
            label: label.into(),
            destination: "a1".into(),
            is_unavailable: failed == 0,
            failing_for: Some(Duration::ZERO),
            ..SiteHealth::default()
        };
        site.recent.failed = failed;
        site
    }

    fn part(sites: &[SiteHealth], ports: &[SiteHealth], has_too_many: bool) -> StatusPart {
        let found = faults::find(sites, ports);
        let summary = json!({
            "name": "", "state": "serving", "version": "1", "uptime_seconds": 1, "problems": 2, "agents": 0,
            "streams": 0, "sent_bytes_per_second": 0, "received_bytes_per_second": 0,
        });
        let problems = Vec::from_iter(found.iter().map(SiteFaults::problem));
        let mut part = json!({"summary": summary, "problems": problems});
        if !has_too_many {
            part["site_faults"] = json!(found);
        }
        serde_json::from_value(part).unwrap()
    }

    fn merged(parts: &[StatusPart]) -> Vec<String> {
        let parts = Vec::from_iter(["p1", "p2", "p3", "p4"].into_iter().zip(parts));
        let texts = merge_problems(&parts).into_iter().map(|it| {
            let (_, names) = it.problem.what.split_once(": ").unwrap();
            format!("{}: {names}", it.proxies.join(","))
        });
        texts.collect()
    }

    #[test]
    fn a_site_is_named_once_whatever_else_fails_beside_it() {
        let first = [
            broken("shop/", 3),
            broken("wiki/", 5),
            broken("x/", 0),
            broken("y/", 0),
        ];
        let second = [broken("shop/", 40), broken("x/", 0)];
        let ports = [broken(":22", 4)];
        assert_eq!(
            merged(&[part(&first, &ports, false), part(&second, &ports, false)]),
            [
                "p1: y/ (a1)",
                "p1,p2: x/ (a1)",
                "p1: wiki/ (5 of 5)",
                "p1,p2: shop/ (43 of 43)",
                "p1,p2: :22 (8 of 8, to a1)"
            ]
        );
    }

    #[test]
    fn the_counts_of_proxies_with_too_many_faults_stay_apart() {
        let parts =
            [false, true, true].map(|has_too_many| part(&[broken("a/", 3)], &[], has_too_many));
        assert_eq!(
            merged(&parts),
            ["p1: a/ (3 of 3)", "p2: a/ (3 of 3)", "p3: a/ (3 of 3)"]
        );
    }

    #[test]
    fn scattered_failures_are_one_problem() {
        let parts = [1, 2, 4, 8].map(|bit| {
            let numbers = (1..16).filter(|number| number & bit != 0);
            part(
                &Vec::from_iter(numbers.map(|it| broken(&format!("s{it:02}/"), 1))),
                &[],
                false,
            )
        });
        let [text] = merged(&parts).try_into().unwrap();
        assert!(
            text.starts_with("p1,p2,p3,p4: s01/ (1 of 1), s02/ (1 of 1), s03/ (2 of 2)"),
            "{text}"
        );
    }
}
