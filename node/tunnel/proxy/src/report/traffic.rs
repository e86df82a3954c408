//! `/api/v1/traffic`, and the traffic on the page.

use mesh_api::admin_api::{TrafficGroup, TrafficQuery, TrafficTable};
use serde::Serialize;

use super::ProxyReporter;
use crate::context::metrics::traffic::{StreamSelection, TrafficSample};

const ROWS_DEFAULT: usize = 100;
const ROWS_MAX: usize = 100_000;

/// The rows of each table on the page.
pub(super) const PAGE_ROWS: usize = 5;

/// The traffic of the last minutes, and its busiest sources.
#[derive(Debug, Serialize)]
pub struct UsageReport {
    history: Vec<TrafficSample>,
    agents: TrafficTable,
    sites: TrafficTable,
    ingresses: TrafficTable,
    users: TrafficTable,
}

impl ProxyReporter {
    pub fn traffic_table(&self, query: &TrafficQuery) -> TrafficTable {
        let ledger = &self.env.metrics.traffic;
        ledger.table(query.by, limit(query), StreamSelection::All)
    }

    pub fn usage(&self) -> UsageReport {
        let ledger = &self.env.metrics.traffic;
        let table = |group| ledger.table(group, PAGE_ROWS, StreamSelection::All);
        UsageReport {
            history: ledger.history(),
            agents: table(TrafficGroup::Agent),
            sites: table(TrafficGroup::Site),
            ingresses: table(TrafficGroup::Ingress),
            users: table(TrafficGroup::User),
        }
    }
}

pub(super) fn limit(query: &TrafficQuery) -> usize {
    query.limit.unwrap_or(ROWS_DEFAULT).clamp(1, ROWS_MAX)
}
