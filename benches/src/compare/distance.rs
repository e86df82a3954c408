//! Downloads or uploads over a long, fast link.

use std::time::Duration;

use anyhow::ensure;
use mesh_harness::sim::Link;

use super::CompareArgs;
use super::phases::Bench;
use crate::link::health::LinkReading;
use crate::link::tun::TunLink;
use crate::loads::bulk::{Bulk, Direction};
use crate::loads::latency::{Requests, Schedule};
use crate::loads::over_link::between;
use crate::subjects::{Running, Subject};

pub(crate) const FAR_DOWN: Case = Case::new("far-down", Direction::Down, 150, 300, 0);

pub(crate) const CASES: [Case; 7] = [
    FAR_DOWN,
    Case::new("far-up", Direction::Up, 150, 300, 0),
    Case::new("fast-down", Direction::Down, 50, 500, 0),
    Case::new("fast-up", Direction::Up, 50, 500, 0),
    Case::new("lossy-down", Direction::Down, 50, 200, 1),
    Case::new("lossy-up", Direction::Up, 50, 200, 1),
    Case {
        streams: 4,
        ..Case::new("four-down", Direction::Down, 110, 400, 0)
    },
];

/// Several transfers begin this long after a single one was cut, so that the tunnel already knows the link.
const PAUSE: Duration = Duration::from_millis(1500);

/// The number of connections for small requests.
const CONNECTIONS: u32 = 8;

/// The round trips between two requests of a connection. A full queue makes a request take two.
const ROUND_TRIPS: u32 = 3;

/// A link and the transfers over it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Case {
    pub(crate) name: &'static str,
    direction: Direction,
    rtt_ms: u32,
    mbit_per_s: u32,
    loss_percent: u32,
    streams: usize,
}

impl Case {
    const fn new(
        name: &'static str,
        direction: Direction,
        rtt_ms: u32,
        mbit_per_s: u32,
        loss_percent: u32,
    ) -> Self {
        Self {
            name,
            direction,
            rtt_ms,
            mbit_per_s,
            loss_percent,
            streams: 1,
        }
    }

    pub(crate) fn title(&self) -> String {
        let transfers = match (self.direction, self.streams) {
            (Direction::Down, 1) => "Download".into(),
            (Direction::Up, 1) => "Upload".into(),
            (Direction::Down, streams) => format!("{streams} downloads"),
            (Direction::Up, streams) => format!("{streams} uploads"),
        };
        let title = format!(
            "{transfers}, {} ms, {} Mbit/s",
            self.rtt_ms, self.mbit_per_s
        );
        match self.loss_percent {
            0 => title,
            percent => format!("{title}, {percent} % loss"),
        }
    }

    fn rtt(&self) -> Duration {
        Duration::from_millis(self.rtt_ms.into())
    }

    pub(crate) fn link(&self) -> Link {
        link(self.rtt_ms, self.mbit_per_s).lossy(f64::from(self.loss_percent) / 100.0)
    }
}

/// A link whose queue holds the data of one round trip, so that a sender can halve its window and keep it full.
pub(crate) fn link(rtt_ms: u32, mbit_per_s: u32) -> Link {
    let bits_per_s = u64::from(mbit_per_s) * 1_000_000;
    let queue_bytes = bits_per_s / 8 * u64::from(rtt_ms) / 1_000;
    Link::latency(Duration::from_millis(rtt_ms.into()) / 2)
        .limited(bits_per_s, queue_bytes as usize)
}

pub(super) fn requirements() -> anyhow::Result<()> {
    ensure!(
        TunLink::is_possible(),
        "the load `distance` needs network namespaces and /dev/net/tun: run it as root"
    );
    Ok(())
}

impl Bench {
    /// Without `--rounds`, measures each case once, because the link limits the rate, not the machine.
    pub(super) async fn distance(&mut self, args: &CompareArgs) {
        for case in CASES.iter().filter(|case| args.wants_case(case.name)) {
            for round in 0..args.rounds.unwrap_or(1) {
                for subject in args.tunnels() {
                    if self.report.is_aborted(subject.name(), case.name) {
                        continue;
                    }
                    match self.transfer(case, &*subject).await {
                        Ok(values) => self.report.add(round, subject.name(), case.name, &values),
                        Err(error) => self.report.abort(subject.name(), case.name, error),
                    }
                }
                self.report.rounds = self.report.rounds.max(round + 1);
            }
        }
    }

    async fn transfer(
        &mut self,
        case: &Case,
        subject: &dyn Subject,
    ) -> anyhow::Result<Vec<(&'static str, f64)>> {
        let link = TunLink::new(case.link(), "bbr")?;
        let running = Running::start(subject, &between(&link, &self.service)?).await?;
        let schedule = Schedule {
            connections: CONNECTIONS,
            interval: case.rtt() * ROUND_TRIPS,
            time: self.times.distance,
        };
        let requests = Requests::open(running.entry(), schedule).await?;
        let counters = self.service.counters();
        if case.streams > 1 {
            let single = Bulk::start(running.entry(), case.direction, 1, counters).await?;
            tokio::time::sleep(self.times.distance_warm_up).await;
            drop(single);
            tokio::time::sleep(PAUSE).await;
        }
        let mut bulk = Bulk::start(running.entry(), case.direction, case.streams, counters).await?;
        let pids = running.pids();
        // A loss during the warm-up lowers the rate for seconds.
        let before = LinkReading::new(&link, &pids)?;
        tokio::time::sleep(self.times.distance_warm_up).await;
        // Late responses must not extend the time for which the rate is measured.
        let window = async {
            tokio::time::sleep(schedule.time).await;
            LinkReading::new(&link, &pids)
        };
        let ((moved, after), latencies) =
            tokio::try_join!(bulk.during(&pids, window), requests.run())?;
        // Without the tunnel, the stream ends at once instead of after its buffers have crossed the link.
        drop(running);
        bulk.end().await;
        let health = after?.since(&before);
        if let Some(note) = health.disturbance(&format!("{}, {}", subject.name(), case.name)) {
            self.report.note(note);
        }
        let mbit_per_s = moved.gbit_per_s() * 1e3;
        let mut values = vec![
            ("mbit_per_s", mbit_per_s),
            ("percent", mbit_per_s * 100.0 / f64::from(case.mbit_per_s)),
            ("p50_ms", latencies.micros(0.5) / 1e3),
            ("p99_ms", latencies.micros(0.99) / 1e3),
            ("cores", moved.cpu.div_duration_f64(moved.time)),
        ];
        values.extend(health.values());
        Ok(values)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_queue_holds_one_round_trip() {
        let link = Link::latency(Duration::from_millis(75)).limited(300_000_000, 5_625_000);
        assert_eq!(CASES[0].link(), link);
        assert_eq!(CASES[5].link().loss, 0.01);
        assert_eq!(CASES[5].title(), "Upload, 50 ms, 200 Mbit/s, 1 % loss");
        assert_eq!(CASES[6].title(), "4 downloads, 110 ms, 400 Mbit/s");
    }
}
