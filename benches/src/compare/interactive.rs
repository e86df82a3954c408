//! One download beside the few small requests of a person who types.

use std::time::Duration;

use super::CompareArgs;
use super::phases::Bench;
use crate::loads::bulk::{Bulk, Direction};
use crate::loads::latency::{Latencies, Requests, Schedule};
use crate::subjects::Running;

/// The name of the load in the report.
pub(crate) const LOAD: &str = "interactive";

/// 25 requests per second.
const INTERVAL: Duration = Duration::from_millis(40);

/// The download is measured alone for this time both before and after the requests, because the machine's speed
/// drifts.
const ALONE: Duration = Duration::from_millis(700);

impl Bench {
    pub(super) async fn interactive(&mut self, args: &CompareArgs) -> anyhow::Result<()> {
        let tunnels = args.tunnels();
        let mut subjects = Vec::new();
        for subject in &tunnels {
            let running = Running::start(&**subject, &self.loopback()).await?;
            subjects.push((subject.name(), running, None::<Latencies>));
        }
        if subjects.is_empty() {
            return Ok(());
        }
        for round in 0..args.rounds.unwrap_or(self.times.rounds) {
            for (name, running, all) in &mut subjects {
                let measured = self.beside_typing(running).await;
                let (values, latencies) = running.explain(measured, name, LOAD)?;
                self.report.add(round, name, LOAD, &values);
                match all {
                    Some(all) => all.add(&latencies)?,
                    None => *all = Some(latencies),
                }
            }
            subjects.rotate_left(1);
            self.report.rounds = self.report.rounds.max(round + 1);
        }
        // One round has too few requests for a 99th percentile.
        for (name, _, all) in &subjects {
            let Some(all) = all else { continue };
            let values = [
                ("p50_ms", all.micros(0.5) / 1e3),
                ("p99_ms", all.micros(0.99) / 1e3),
                ("requests", all.count() as f64),
            ];
            self.report.add(0, name, LOAD, &values);
        }
        Ok(())
    }

    async fn beside_typing(
        &self,
        running: &Running,
    ) -> anyhow::Result<([(&'static str, f64); 3], Latencies)> {
        let schedule = Schedule {
            connections: 1,
            interval: INTERVAL,
            time: self.times.interactive,
        };
        let (entry, pids) = (running.entry(), running.pids());
        let requests = Requests::open(entry, schedule).await?;
        let mut bulk = Bulk::start(entry, Direction::Down, 1, self.service.counters()).await?;
        tokio::time::sleep(self.times.warm_up).await;
        let (before, ()) = bulk.during(&pids, tokio::time::sleep(ALONE)).await?;
        let (beside, latencies) = bulk.during(&pids, requests.run()).await?;
        tokio::time::sleep(self.times.warm_up).await;
        let (after, ()) = bulk.during(&pids, tokio::time::sleep(ALONE)).await?;
        bulk.end().await;
        let alone = f64::midpoint(before.gbit_per_s(), after.gbit_per_s());
        let values = [
            ("alone_gbit_per_s", alone),
            ("gbit_per_s", beside.gbit_per_s()),
            ("percent", beside.gbit_per_s() * 100.0 / alone),
        ];
        Ok((values, latencies?))
    }
}
