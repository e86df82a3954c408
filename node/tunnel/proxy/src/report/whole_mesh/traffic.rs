//! `/api/v1/mesh/streams` and `/api/v1/mesh/traffic`. A stream that passes through two proxies counts only at the first.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use mesh_api::admin_api::{
    MeshStreams, MeshTraffic, StreamOrder, Streams, StreamsQuery, TrafficQuery, TrafficRow,
    TrafficTable,
};

use super::{Query, Reader, add_name};
use crate::context::metrics::traffic::StreamSelection;
use crate::peers::reads::ReadError;
use crate::report::{InvalidQuery, ProxyReporter, streams, traffic};

/// The rows that all proxies together contribute to a table, unless the request needs more. A name can be among the
/// busiest of the mesh without being among those of one proxy.
const MERGED_ROWS: usize = 200_000;

/// The most rows of one proxy, which fit into its answer.
const PART_ROWS_MAX: usize = 50_000;

impl ProxyReporter {
    /// The open streams of all proxies.
    pub async fn mesh_streams(
        &self,
        reader: Reader<'_>,
        query: &StreamsQuery,
    ) -> Result<MeshStreams, InvalidQuery> {
        let mut list = self.select_streams(reader.view, query, StreamSelection::Arrived)?;
        name_streams(&mut list, self.settings.name.as_str());
        let add = |peer: &str, mut part: Streams| {
            name_streams(&mut part, peer);
            list.open = list.open.saturating_add(part.open);
            list.fitting = list.fitting.saturating_add(part.fitting);
            list.streams.append(&mut part.streams);
            list.streams.sort_by(|a, b| {
                let order = match query.sort.unwrap_or_default() {
                    StreamOrder::Bytes => (b.sent_bytes.saturating_add(b.received_bytes))
                        .cmp(&a.sent_bytes.saturating_add(a.received_bytes)),
                    StreamOrder::Oldest => b.age_seconds.total_cmp(&a.age_seconds),
                    StreamOrder::Newest => a.age_seconds.total_cmp(&b.age_seconds),
                };
                order.then_with(|| (&a.proxy, a.id).cmp(&(&b.proxy, b.id)))
            });
            list.streams.truncate(streams::limit(query));
        };
        let coverage = self
            .gather(reader, Query::Streams(query.clone()), add)
            .await;
        Ok(MeshStreams { list, coverage })
    }

    /// The traffic of all proxies.
    pub async fn mesh_traffic(&self, reader: Reader<'_>, query: &TrafficQuery) -> MeshTraffic {
        let limit = traffic::limit(query);
        let share = MERGED_ROWS / (self.links.all().len() + 1);
        let rows_max = share.max(limit).min(PART_ROWS_MAX);
        let part_query = |rows_max| TrafficQuery {
            by: query.by,
            limit: Some(rows_max),
        };
        let mut totals = Totals::default();
        let own = self.traffic_part(&part_query(usize::MAX));
        totals.add(self.settings.name.as_str(), &own);
        let add = |peer: &str, part: TrafficTable| totals.add(peer, &part);
        let query = Query::Traffic(part_query(rows_max));
        let mut coverage = self.gather(reader, query, add).await;
        for proxy in &totals.cut {
            coverage.add_missing(ReadError::TooLarge.at(proxy));
        }
        MeshTraffic {
            table: totals.busiest(limit),
            coverage,
        }
    }

    pub(super) fn traffic_part(&self, query: &TrafficQuery) -> TrafficTable {
        let ledger = &self.env.metrics.traffic;
        ledger.table(query.by, traffic::limit(query), StreamSelection::Arrived)
    }
}

fn name_streams(list: &mut Streams, proxy: &str) {
    for stream in &mut list.streams {
        stream.proxy = Some(proxy.to_owned());
    }
}

fn has_traffic(row: &TrafficRow) -> bool {
    row.open | row.dials | row.failures | row.sent_bytes | row.received_bytes != 0
}

/// The sums of the tables of several proxies.
#[derive(Default)]
pub(super) struct Totals {
    rows: BTreeMap<String, TrafficRow>,
    /// The highest count of one table.
    count: usize,
    /// The proxies whose tables may have left out rows with traffic.
    pub(super) cut: Vec<String>,
}

impl Totals {
    pub(super) fn add(&mut self, proxy: &str, table: &TrafficTable) {
        self.count = self.count.max(table.count);
        if table.count > table.rows.len() && table.rows.last().is_some_and(has_traffic) {
            self.cut.push(proxy.to_owned());
        }
        for row in &table.rows {
            let sum = self.rows.entry(row.name.clone()).or_default();
            for (total, more) in [
                (&mut sum.open, row.open),
                (&mut sum.dials, row.dials),
                (&mut sum.failures, row.failures),
                (&mut sum.sent_bytes, row.sent_bytes),
                (&mut sum.received_bytes, row.received_bytes),
                (&mut sum.sent_bytes_per_second, row.sent_bytes_per_second),
                (
                    &mut sum.received_bytes_per_second,
                    row.received_bytes_per_second,
                ),
            ] {
                *total = total.saturating_add(more);
            }
            if has_traffic(row) {
                add_name(&mut sum.proxies, proxy);
            }
        }
    }

    pub(super) fn busiest(self, rows_max: usize) -> TrafficTable {
        let count = self.count.max(self.rows.len());
        let named = self.rows.into_iter();
        let mut rows = Vec::from_iter(named.map(|(name, row)| TrafficRow { name, ..row }));
        rows.sort_by_key(|row| {
            let rate = (row.sent_bytes_per_second).saturating_add(row.received_bytes_per_second);
            let bytes = row.sent_bytes.saturating_add(row.received_bytes);
            Reverse((rate, bytes, has_traffic(row)))
        });
        rows.truncate(rows_max);
        TrafficTable { count, rows }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_busiest_of_the_mesh_need_not_be_the_busiest_of_a_proxy() {
        let mut totals = Totals::default();
        for (proxy, local, shared) in [("p2", "a", 4), ("p1", "b", 4), ("p3", "c", 0)] {
            let rows = [(local, 5), ("shared", shared)].map(|(name, sent_bytes)| TrafficRow {
                name: name.into(),
                sent_bytes,
                ..TrafficRow::default()
            });
            let rows = rows.into();
            totals.add(proxy, &TrafficTable { count: 3, rows });
        }
        assert_eq!(totals.cut, ["p2", "p1"]);
        let TrafficTable { count, rows } = totals.busiest(1);
        assert_eq!((count, rows.len(), rows[0].sent_bytes), (4, 1, 8));
        assert_eq!(rows[0].proxies, ["p1", "p2"]);
    }
}
