//! The whole mesh on the page.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_api::admin_api::{
    Coverage, MeshProblem, ProxySummary, RefusedDials, TrafficGroup, TrafficQuery, TrafficTable,
};
use serde::{Deserialize, Serialize};

use super::status::{StatusPart, merge_problems, summaries};
use super::traffic::Totals;
use super::{Query, Reader};
use crate::clients::administer::Caller;
use crate::report::traffic::PAGE_ROWS;
use crate::report::{ProxyReporter, SitesReport, View};

/// The limit for a round. The page would take a longer pause between its events for a lost connection.
pub(super) const DEADLINE: Duration = Duration::from_secs(3);

/// The rows that a proxy contributes to each table of the busiest names.
const PART_ROWS: usize = 20;

/// The refusals that a peer contributes, and those of the whole mesh.
const PART_REFUSALS_MAX: usize = 20;
const REFUSALS_MAX: usize = 100;

const GROUPS: [TrafficGroup; 4] = [
    TrafficGroup::Agent,
    TrafficGroup::Site,
    TrafficGroup::Ingress,
    TrafficGroup::User,
];

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct OverviewPart {
    status: StatusPart,
    sites: SitesReport,
    ports: SitesReport,
    /// In the order of [`GROUPS`].
    busiest: [TrafficTable; 4],
    refusals: Vec<RefusedDials>,
}

/// The answers of one round, which several snapshots of the page can use.
#[derive(Debug)]
pub struct PeerOverviews {
    parts: BTreeMap<String, OverviewPart>,
    coverage: Coverage,
}

/// What the page shows of all proxies together.
#[derive(Debug, Serialize)]
pub struct MeshOverview {
    coverage: Coverage,
    problems: Vec<MeshProblem>,
    proxies: Vec<ProxySummary>,
    sites: SitesReport,
    ports: SitesReport,
    usage: Busiest,
    refusals: Vec<ProxyRefusal>,
}

#[derive(Debug, Serialize)]
struct Busiest {
    agents: BusiestTable,
    sites: BusiestTable,
    ingresses: BusiestTable,
    users: BusiestTable,
}

#[derive(Debug, Serialize)]
struct BusiestTable {
    #[serde(flatten)]
    table: TrafficTable,
    /// The sums may be too low, because a proxy has more than [`PART_ROWS`] names with traffic.
    is_cut: bool,
}

#[derive(Debug, Serialize)]
struct ProxyRefusal {
    proxy: String,
    #[serde(flatten)]
    dials: RefusedDials,
}

impl PeerOverviews {
    /// Whether this proxy was the whole mesh.
    pub fn is_single_proxy(&self) -> bool {
        self.coverage.is_single_proxy()
    }
}

impl ProxyReporter {
    /// Reads the overviews of all peers, for the viewers at the admin listener.
    pub async fn peer_overviews(&self) -> PeerOverviews {
        let (caller, view) = (Caller::Operator(String::new()), View::Everything);
        let reader = Reader {
            caller: &caller,
            view: &view,
        };
        let mut parts = BTreeMap::new();
        let add = |peer: &str, part: OverviewPart| drop(parts.insert(peer.to_owned(), part));
        let (coverage, ()) = tokio::join!(
            biased;
            self.gather(reader, Query::Overview, add),
            self.learn_reasons(),
        );
        PeerOverviews { parts, coverage }
    }

    /// Combines the current state of this proxy with that of its peers.
    pub fn mesh_overview(&self, peers: &PeerOverviews) -> MeshOverview {
        let mut own = self.overview_part();
        own.refusals = self.refusals();
        let mut parts = vec![(self.settings.name.as_str(), &own)];
        parts.extend(peers.parts.iter().map(|(name, it)| (name.as_str(), it)));
        let mut overview = MeshOverview::of(&parts, peers.coverage.clone());
        overview.problems.extend(self.lost_agents());
        overview
    }

    pub(super) fn overview_part(&self) -> OverviewPart {
        let limit = Some(PART_ROWS);
        let mut refusals = self.refusals();
        refusals.truncate(PART_REFUSALS_MAX);
        OverviewPart {
            status: self.status_part(&self.status()),
            sites: self.sites(),
            ports: self.ports(),
            busiest: GROUPS.map(|by| self.traffic_part(&TrafficQuery { by, limit })),
            refusals,
        }
    }
}

impl MeshOverview {
    fn of(parts: &[(&str, &OverviewPart)], coverage: Coverage) -> Self {
        let statuses = Vec::from_iter(parts.iter().map(|(name, it)| (*name, &it.status)));
        let [agents, sites, ingresses, users] = [0, 1, 2, 3].map(|group| {
            let mut totals = Totals::default();
            for (proxy, part) in parts {
                totals.add(proxy, &part.busiest[group]);
            }
            BusiestTable {
                is_cut: !totals.cut.is_empty(),
                table: totals.busiest(PAGE_ROWS),
            }
        });
        let mut refusals = Vec::new();
        for (proxy, part) in parts {
            refusals.extend(part.refusals.iter().map(|dials| ProxyRefusal {
                proxy: (*proxy).to_owned(),
                dials: dials.clone(),
            }));
        }
        refusals.sort_by(|a, b| a.dials.ago_seconds.total_cmp(&b.dials.ago_seconds));
        refusals.truncate(REFUSALS_MAX);
        Self {
            coverage,
            problems: merge_problems(&statuses),
            proxies: summaries(&statuses),
            sites: SitesReport::merge(parts.iter().map(|(name, it)| (*name, &it.sites))),
            ports: SitesReport::merge(parts.iter().map(|(name, it)| (*name, &it.ports))),
            usage: Busiest {
                agents,
                sites,
                ingresses,
                users,
            },
            refusals,
        }
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    peer_overview,
    [
        r#"{"status":{"problems":[{"kind":"sites_failing","what":"a/ (3 of 4)","remedy":""}],
         "site_faults":[{"is_port":false,"fault":"failing","affected":[{"label":"a/","counts":[3,4]}]}],
         "summary":{"name":"p1","state":"serving","version":"1","uptime_seconds":1,"problems":1,
          "agents":0,"streams":0,"sent_bytes_per_second":0,"received_bytes_per_second":0}},
        "sites":{"count":1,"sites":[{"site":"a/","destination":"b","state":"ok","requests":4,
         "failed":3,"mean_seconds":1,"access":{"level":"public","protected_by":[]}}]},
        "ports":{"count":0,"sites":[]},
        "busiest":[{"count":0,"rows":[]},{"count":0,"rows":[]},{"count":0,"rows":[]},
         {"count":2,"rows":[{"name":"a","open":1,"dials":1,"failures":1,"sent_bytes":1,
          "received_bytes":1,"sent_bytes_per_second":1,"received_bytes_per_second":1}]}],
        "refusals":[{"agent":"a","target":"b","principal":"c","reason":"d","message":"e",
         "count":1,"ago_seconds":1}]}"#
    ],
    |json: &[u8]| {
        let Ok(part) = serde_json::from_slice::<OverviewPart>(json) else {
            return;
        };
        let merged = MeshOverview::of(&[("p3", &part), ("p2", &part)], Coverage::default());
        assert!(merged.proxies.iter().map(|it| &it.name).eq(["p2", "p3"]));
        let at = |name: &str| {
            merged
                .problems
                .iter()
                .filter(|it| it.proxies.contains(&name.to_owned()))
                .count()
        };
        assert_eq!(at("p2"), at("p3"));
        assert!(merged.refusals.len() <= REFUSALS_MAX);
        assert!(merged.usage.users.table.rows.len() <= PAGE_ROWS);
    }
);
