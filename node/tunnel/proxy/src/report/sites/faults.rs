//! The faults of sites and ports as data: finds them, adds up those of several proxies, and words their problems.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use mesh_api::admin_api::{MeshProblem, Problem, ProblemKind, SiteMistake};
use mesh_link::observe::problems::listed;
use serde::{Deserialize, Serialize};

use crate::health::sites::{SiteHealth, StandbyFault};

/// The kinds of the problems of [`SiteFaults`].
pub(in crate::report) const KINDS: [ProblemKind; 6] = [
    ProblemKind::SitesUnavailable,
    ProblemKind::SitesFailing,
    ProblemKind::PortsUnavailable,
    ProblemKind::PortsFailing,
    ProblemKind::StandbyInUse,
    ProblemKind::StandbyMissing,
];

/// The most problems for one fault. With more sets of proxies than that, one problem names all their proxies.
const GROUPS_MAX: usize = 10;

/// The most remedies of mistakes in one problem. Their texts can come from peers.
const REMEDIES_MAX: usize = 4;

/// Peers exchange it, and reject a variant that they do not know. A further fault needs a field of its own.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Fault {
    Unavailable,
    Failing,
    StandbyInUse,
    StandbyMissing,
}

/// The sites, or the ports, that have one fault.
#[derive(Debug, Serialize, Deserialize)]
pub(in crate::report) struct SiteFaults {
    is_port: bool,
    fault: Fault,
    pub(in crate::report) affected: Vec<Affected>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::report) struct Affected {
    label: String,
    destination: Option<String>,
    /// The recent requests that have failed, and all recent ones.
    counts: Option<[u64; 2]>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mistake: Option<SiteMistake>,
}

impl fmt::Display for Affected {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.label)?;
        match (self.counts, &self.destination) {
            (Some([failed, all]), Some(to)) => write!(f, " ({failed} of {all}, to {to})"),
            (Some([failed, all]), None) => write!(f, " ({failed} of {all})"),
            (None, Some(to)) => match &self.mistake {
                Some(mistake) => write!(f, " ({to}: {})", mistake.what),
                None => write!(f, " ({to})"),
            },
            (None, None) => Ok(()),
        }
    }
}

impl Fault {
    const ALL: [Self; 4] = [
        Self::Unavailable,
        Self::Failing,
        Self::StandbyInUse,
        Self::StandbyMissing,
    ];

    /// A site without an agent is not also reported as failing.
    fn affects(self, site: &SiteHealth) -> bool {
        match self {
            Self::Unavailable => site.is_unavailable,
            Self::Failing => !site.is_unavailable && site.failing_for.is_some(),
            Self::StandbyInUse => site.standby_problem == Some(StandbyFault::InUse),
            Self::StandbyMissing => {
                !site.is_unavailable && site.standby_problem == Some(StandbyFault::Missing)
            }
        }
    }
}

pub(in crate::report) fn find(sites: &[SiteHealth], ports: &[SiteHealth]) -> Vec<SiteFaults> {
    let mut found = Vec::new();
    for (is_port, all) in [(false, sites), (true, ports)] {
        for fault in Fault::ALL {
            let is_counted = fault == Fault::Failing;
            let describe = |site: &SiteHealth| Affected {
                label: site.label.clone(),
                destination: (is_port || !is_counted).then(|| site.destination.clone()),
                counts: is_counted.then(|| [site.recent.failed, site.recent.requests()]),
                mistake: site.mistake.clone().filter(|_| !is_counted),
            };
            let affected = Vec::from_iter(all.iter().filter(|it| fault.affects(it)).map(describe));
            if !affected.is_empty() {
                found.push(SiteFaults {
                    is_port,
                    fault,
                    affected,
                });
            }
        }
    }
    found
}

/// Names each site once for a fault, with the sum of its counts. Sites that have it at the same proxies share a problem.
pub(in crate::report) fn merge(reports: &[(&str, &SiteFaults)]) -> Vec<MeshProblem> {
    let mut merged = Vec::new();
    for (is_port, fault) in
        BTreeSet::from_iter(reports.iter().map(|(_, it)| (it.is_port, it.fault)))
    {
        let same = reports
            .iter()
            .filter(|(_, it)| (it.is_port, it.fault) == (is_port, fault));
        let mut sites = BTreeMap::new();
        for (proxy, faults) in same.clone() {
            for site in &faults.affected {
                let (sum, proxies) = sites
                    .entry((&site.label, &site.destination))
                    .or_insert_with(|| {
                        (
                            Affected {
                                counts: None,
                                ..site.clone()
                            },
                            BTreeSet::new(),
                        )
                    });
                let before = sum.counts.unwrap_or_default();
                sum.counts = site
                    .counts
                    .map(|more| [0, 1].map(|at| before[at].saturating_add(more[at])));
                sum.mistake = sum.mistake.take().or_else(|| site.mistake.clone());
                proxies.insert(*proxy);
            }
        }
        let is_scattered =
            BTreeSet::from_iter(sites.values().map(|(_, proxies)| proxies)).len() > GROUPS_MAX;
        let all = BTreeSet::from_iter(same.map(|(proxy, _)| *proxy));
        let mut groups = BTreeMap::<_, Vec<Affected>>::new();
        for (site, proxies) in sites.values() {
            let proxies = if is_scattered { &all } else { proxies };
            groups.entry(proxies).or_default().push(site.clone());
        }
        merged.extend(groups.into_iter().map(|(proxies, affected)| {
            MeshProblem {
                problem: SiteFaults {
                    is_port,
                    fault,
                    affected,
                }
                .problem(),
                proxies: proxies.iter().map(ToString::to_string).collect(),
            }
        }));
    }
    merged
}

/// The words in which the problems of sites and of ports differ.
struct Wording {
    noun: &'static str,
    uses: &'static str,
    /// The arguments of `mesh explain`.
    explain: &'static str,
    logged: &'static str,
    unavailable: ProblemKind,
    failing: ProblemKind,
}

const OF_SITES: Wording = Wording {
    noun: "site",
    uses: "requests",
    explain: "URL",
    logged: "the status and reason of each request",
    unavailable: ProblemKind::SitesUnavailable,
    failing: ProblemKind::SitesFailing,
};

const OF_PORTS: Wording = Wording {
    noun: "port",
    uses: "connections",
    explain: "AGENT TARGET",
    logged: "the result of each dial",
    unavailable: ProblemKind::PortsUnavailable,
    failing: ProblemKind::PortsFailing,
};

impl SiteFaults {
    pub(in crate::report) fn problem(&self) -> Problem {
        let Wording {
            noun,
            uses,
            explain,
            logged,
            unavailable,
            failing,
        } = if self.is_port { OF_PORTS } else { OF_SITES };
        let count = self.affected.len();
        let (kind, one, several, remedy) = match self.fault {
            Fault::Unavailable => (
                unavailable,
                format!("a {noun} has no healthy agent"),
                format!("{count} {noun}s have no healthy agent"),
                format!("check that the agents run, offer the service and pass its health check; `mesh explain {explain}` shows which step fails"),
            ),
            Fault::Failing => (
                failing,
                format!("a {noun} fails most of its {uses}"),
                format!("{count} {noun}s fail most of their {uses}"),
                format!("run `mesh explain {explain}`; if it reaches the target, read the target's log; the access log has {logged}"),
            ),
            Fault::StandbyInUse => (
                ProblemKind::StandbyInUse,
                format!("a {noun} uses its standby, because no main agent is healthy"),
                format!("{count} {noun}s use their standby, because no main agent is healthy"),
                format!("repair the main agents or their target, and the {uses} return; `mesh explain AGENT TARGET` shows which step fails"),
            ),
            Fault::StandbyMissing => (
                ProblemKind::StandbyMissing,
                format!("the standby of a {noun} is missing or unhealthy"),
                format!("the standby of {count} {noun}s is missing or unhealthy"),
                "check that the standby agents run, offer the service and pass its health check; `mesh sites` names them".into(),
            ),
        };
        let what = if count == 1 { one } else { several };
        let names = listed(&self.affected).unwrap_or_default();
        Problem::new(kind, format!("{what}: {names}"), self.remedies(&remedy))
    }

    /// Returns the remedies of the known mistakes, each once, and `general` if an entry has none.
    fn remedies(&self, general: &str) -> String {
        let mistakes = self.affected.iter().map(|site| site.mistake.as_ref());
        let known: BTreeSet<&str> = mistakes
            .clone()
            .filter_map(|mistake| Some(mistake?.remedy.as_str()))
            .collect();
        let mut remedies: Vec<&str> = known.into_iter().take(REMEDIES_MAX).collect();
        if mistakes.clone().any(|mistake| mistake.is_none()) {
            remedies.push(general);
        }
        remedies.join("; ")
    }
}
