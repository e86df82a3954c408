//! `/api/v1/traffic`, and the traffic on the page.

use mesh_core::api::admin_api::{TrafficGroup, TrafficQuery, TrafficTable};
use serde::Serialize;

use super::Observer;
use crate::context::metrics::traffic::TrafficSample;

const ROWS_DEFAULT: usize = 100;
const ROWS_MAX: usize = 100_000;

/// The rows of each table on the page.
const PAGE_ROWS: usize = 5;

/// The traffic of the last minutes, and its busiest sources.
#[derive(Debug, Serialize)]
pub struct UsageReport {
    history: Vec<TrafficSample>,
    agents: TrafficTable,
    sites: TrafficTable,
    ingresses: TrafficTable,
    users: TrafficTable,
}

impl Observer {
    pub fn traffic_table(&self, query: &TrafficQuery) -> TrafficTable {
        let rows_max = query.limit.unwrap_or(ROWS_DEFAULT).clamp(1, ROWS_MAX);
        self.env.metrics.traffic.table(query.by, rows_max)
    }

    pub fn usage(&self) -> UsageReport {
        let ledger = &self.env.metrics.traffic;
        UsageReport {
            history: ledger.history(),
            agents: ledger.table(TrafficGroup::Agent, PAGE_ROWS),
            sites: ledger.table(TrafficGroup::Site, PAGE_ROWS),
            ingresses: ledger.table(TrafficGroup::Ingress, PAGE_ROWS),
            users: ledger.table(TrafficGroup::User, PAGE_ROWS),
        }
    }
}
