//! `/api/v1/mesh/status`: the problems and the main figures of all proxies.

use std::fmt::Write as _;

use mesh_core::api::admin_api::{
    MeshProblem, MeshStatus, PORTS_FAILING, Problem, ProblemKind, ProxySummary, SITES_FAILING,
    Status,
};
use mesh_proto::sorted::SortedMap;
use serde::{Deserialize, Serialize};

use super::{Query, Reader, add_name};
use crate::report::Observer;

/// The most problems that one proxy contributes.
const PROBLEMS_MAX: usize = 100;

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct StatusPart {
    summary: ProxySummary,
    problems: Vec<Problem>,
}

impl Observer {
    /// The problems and the figures of all proxies.
    pub async fn mesh_status(&self, reader: Reader<'_>) -> MeshStatus {
        let mut peers = SortedMap::new();
        let add = |peer: &str, part: StatusPart| drop(peers.insert(peer.to_owned(), part));
        let coverage = self.gather(reader, Query::Status, add).await;
        let node = self.status();
        let own = self.status_part(&node);
        let mut parts = vec![(node.name.as_str(), &own)];
        parts.extend(peers.iter().map(|(name, part)| (name.as_str(), part)));
        let (problems, proxies) = (merge_problems(&parts), summaries(&parts));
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
                "run `mesh status --scope node` at that proxy".into(),
            ));
        }
        StatusPart {
            summary: ProxySummary {
                name: status.name.clone(),
                state: status.state.clone(),
                version: status.version.clone(),
                uptime_seconds: status.uptime_seconds,
                problems: status.problems.len(),
                agents: status.proxy.as_ref().map_or(0, |proxy| proxy.agents),
                streams,
                sent_bytes_per_second: sent,
                received_bytes_per_second: received,
            },
            problems,
        }
    }
}

/// Returns the figures of the proxies, sorted by name.
pub(super) fn summaries(parts: &[(&str, &StatusPart)]) -> Vec<ProxySummary> {
    let sorted: SortedMap<&str, &StatusPart> = parts.iter().copied().collect();
    let named = sorted.into_iter().map(|(name, part)| ProxySummary {
        name: name.to_owned(),
        ..part.summary.clone()
    });
    named.collect()
}

/// Makes one entry of problems that are equal, or differ only in their counts of failed requests.
pub(super) fn merge_problems(parts: &[(&str, &StatusPart)]) -> Vec<MeshProblem> {
    let mut merged: Vec<MeshProblem> = Vec::new();
    let mut positions = SortedMap::new();
    for (proxy, part) in parts {
        for problem in part.problems.iter().take(PROBLEMS_MAX + 1) {
            let mut counts = Vec::new();
            let what = match problem.kind_name() {
                SITES_FAILING | PORTS_FAILING => replace_counts(&problem.what, &mut |found| {
                    counts.push(found);
                    [0, 0]
                }),
                _ => problem.what.clone(),
            };
            let key = (problem.kind_name(), what, problem.remedy.as_str());
            let position = *positions.entry(key).or_insert(merged.len());
            let Some(known) = merged.get_mut(position) else {
                merged.push(MeshProblem {
                    problem: problem.clone(),
                    proxies: vec![(*proxy).to_owned()],
                });
                continue;
            };
            add_name(&mut known.proxies, proxy);
            let mut counts = counts.into_iter();
            known.problem.what = replace_counts(&known.problem.what, &mut |[failed, all]| {
                let more = counts.next().unwrap_or_default();
                [failed.saturating_add(more[0]), all.saturating_add(more[1])]
            });
        }
    }
    merged
}

/// Replaces each pair of counts in a text such as `shop.test/ (3 of 4), 0.0.0.0:22 (5 of 5, to …)`.
fn replace_counts(what: &str, replace: &mut dyn FnMut([u64; 2]) -> [u64; 2]) -> String {
    let mut parts = what.split(" (");
    let mut text = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let (head, rest) = part.split_at(part.find([',', ')']).unwrap_or(part.len()));
        let counts = head.split_once(" of ");
        let counts =
            counts.and_then(|(failed, all)| Some([failed.parse().ok()?, all.parse().ok()?]));
        let _ = match counts.map(&mut *replace) {
            Some([failed, all]) => write!(text, " ({failed} of {all}{rest}"),
            None => write!(text, " ({part}"),
        };
    }
    text
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    problem_counts,
    ["a/ (3 of 4), b (5 of 5, to x of y) (é"],
    |text: &str| {
        let zeroed = replace_counts(text, &mut |_| [0, 0]);
        assert!(zeroed.len() <= text.len());
        assert_eq!(replace_counts(&zeroed, &mut |same| same), zeroed);
    }
);

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::health::sites::SiteHealth;
    use crate::report::sites::{port_problems, site_problems};

    fn failing(label: &str, failed: u64) -> StatusPart {
        let mut site = SiteHealth {
            label: label.into(),
            destination: "service:web of a1".into(),
            failing_for: Some(Duration::ZERO),
            ..SiteHealth::default()
        };
        site.recent.failed = failed;
        let sites = [site];
        let summary = json!({
            "name": "", "state": "serving", "version": "1", "uptime_seconds": 1, "problems": 2, "agents": 0,
            "streams": 0, "sent_bytes_per_second": 0, "received_bytes_per_second": 0,
        });
        StatusPart {
            summary: serde_json::from_value(summary).unwrap(),
            problems: site_problems(&sites).chain(port_problems(&sites)).collect(),
        }
    }

    #[test]
    fn a_site_that_fails_at_many_proxies_is_one_problem() {
        let (few, many, other) = (failing("a1/", 3), failing("a1/", 40), failing("a2/", 3));
        let merged = merge_problems(&[("p2", &few), ("p1", &many), ("p3", &other)]);
        let texts = merged.iter().map(|it| {
            let (_, names) = it.problem.what.split_once(": ").unwrap();
            format!("{}: {names}", it.proxies.join(","))
        });
        assert_eq!(
            Vec::from_iter(texts),
            [
                "p1,p2: a1/ (43 of 43)",
                "p1,p2: a1/ (43 of 43, to service:web of a1)",
                "p3: a2/ (3 of 3)",
                "p3: a2/ (3 of 3, to service:web of a1)",
            ]
        );
    }
}
