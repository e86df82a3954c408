//! The load of each shard, and the choice of a shard for a connection.
//!
//! A load is the part of its time in which a thread works, for QUIC and for users. Active connections measure it once
//! in a period, so an idle proxy needs no timer. Each choice adjusts the estimates at once; otherwise all connections
//! of a period would choose the same shard.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicI32, AtomicU64};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::PerShard;

const PERIOD_MS: u64 = 50;

/// The unit of loads is a millionth of a thread.
const PERCENT: i32 = 10_000;
const FULL: i32 = 100 * PERCENT;

/// The load above which a shard passes connections to others. Below it, requests rarely wait for each other.
const BUSY: i32 = 30 * PERCENT;

/// Added to [`BUSY`] if the proxy has one active connection, and divided among more: few clients rarely meet.
const BUSY_ALONE: i32 = 50 * PERCENT;

/// The smallest difference that is worth a move, because loads vary from period to period.
const MARGIN: i32 = 8 * PERCENT;

/// The load of a new connection in its first period, mostly for a TLS handshake.
const NEW_CONNECTION: i32 = PERCENT / 2;

/// The counters of a runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Activity {
    busy: Duration,
    /// Odd while the thread waits.
    parks_and_unparks: u64,
}

impl Activity {
    pub(super) fn of(runtime: &Handle) -> Self {
        let metrics = runtime.metrics();
        let workers = metrics.num_workers();
        let busy = (0..workers).map(|worker| metrics.worker_total_busy_duration(worker));
        Self {
            busy: busy.sum::<Duration>() / u32::try_from(workers).unwrap_or(1),
            parks_and_unparks: metrics.worker_park_unpark_count(0),
        }
    }

    fn load_since(self, before: Self, elapsed: Duration) -> i32 {
        // A runtime updates its counters only between tasks, so one long task would look like none.
        if self == before && self.parks_and_unparks.is_multiple_of(2) {
            return FULL;
        }
        let part = self
            .busy
            .saturating_sub(before.busy)
            .div_duration_f64(elapsed);
        (part.min(1.0) * f64::from(FULL)) as i32
    }
}

#[derive(Debug)]
struct Estimate {
    load: AtomicI32,
    /// The number of connections that were active in the last period, and can move.
    connections: AtomicI32,
}

/// The loads of all shards.
#[derive(Debug)]
pub(super) struct Loads {
    started: Instant,
    period: AtomicU64,
    measured: Mutex<(Instant, Vec<Activity>)>,
    estimates: Box<[Estimate]>,
    /// The sum of their connections.
    connections: AtomicI32,
    /// The number of connections that were active in this period so far.
    active: PerShard<AtomicI32>,
}

impl Loads {
    pub(super) fn new(activities: impl Iterator<Item = Activity>, now: Instant) -> Self {
        let activities: Vec<_> = activities.collect();
        let idle = |_| Estimate {
            load: AtomicI32::new(0),
            connections: AtomicI32::new(0),
        };
        Self {
            started: now,
            period: AtomicU64::new(0),
            estimates: activities.iter().map(idle).collect(),
            connections: AtomicI32::new(0),
            active: PerShard::new(activities.len(), AtomicI32::default),
            measured: Mutex::new((now, activities)),
        }
    }

    /// Returns the number of the current period. The first caller in a period measures the loads.
    pub(super) fn period(&self, now: Instant, activities: impl Iterator<Item = Activity>) -> u64 {
        let due = now.duration_since(self.started).as_millis() as u64 / PERIOD_MS;
        let period = self.period.load(Relaxed);
        if due <= period {
            return period;
        }
        let Some(mut measured) = self.measured.try_lock() else {
            return period;
        };
        let elapsed = now.duration_since(measured.0);

        // Less than half a period shows too little.
        if elapsed < Duration::from_millis(PERIOD_MS / 2) {
            return period;
        }
        measured.0 = now;
        for (shard, (activity, before)) in activities.zip(&mut measured.1).enumerate() {
            let load = activity.load_since(std::mem::replace(before, activity), elapsed);
            let estimate = &self.estimates[shard];
            // The weight of the previous estimate halves with each period.
            let previous = self.load(shard).clamp(0, FULL);
            let kept = (previous - load) >> (due - period).min(30);
            estimate.load.store(load + kept, Relaxed);
            let connections = self.active.get(shard).swap(0, Relaxed);
            estimate.connections.store(connections, Relaxed);
        }
        let connections = (0..self.estimates.len()).map(|shard| self.connections(shard));
        self.connections.store(connections.sum(), Relaxed);
        self.period.store(due, Relaxed);
        due
    }

    /// Counts a connection as active in this period.
    pub(super) fn count_connection(&self, shard: usize) {
        self.active.get(shard).fetch_add(1, Relaxed);
    }

    /// Whether `shard` can serve a further connection without delay.
    pub(super) fn has_time(&self, shard: usize) -> bool {
        self.load(shard) < self.busy_limit()
    }

    /// Chooses the shard of a new connection.
    pub(super) fn place(&self, preferred: usize) -> usize {
        let shard = if self.has_time(preferred) {
            preferred
        } else {
            self.least_loaded(Some(preferred))
        };
        self.add(shard, NEW_CONNECTION, 1);
        self.connections.fetch_add(1, Relaxed);
        shard
    }

    /// Returns the shard to which an active connection of `shard` must move, if any.
    pub(super) fn rebalance(&self, shard: usize, home: Option<usize>) -> Option<usize> {
        let load = self.load(shard);
        // At home, a part of the load is that of QUIC, which stays.
        let parts = self.connections(shard).max(1) + i32::from(home == Some(shard));
        let own = load.max(0) / parts;
        let fits = |home: &usize| self.load(*home) + own + MARGIN < self.busy_limit();
        let to = match home.filter(|home| *home != shard).filter(fits) {
            Some(home) => home,
            None if self.has_time(shard) => return None,
            None => Some(self.least_loaded(home))
                .filter(|to| load - self.load(*to) > MARGIN.max(own + own / 8))?,
        };
        self.add(shard, -own, -1);
        self.add(to, own, 1);
        Some(to)
    }

    /// Among shards of about the same load, returns `preferred`.
    fn least_loaded(&self, preferred: Option<usize>) -> usize {
        let bonus = |shard| MARGIN * i32::from(Some(shard) == preferred);
        let shards = 0..self.estimates.len();
        let least = shards.min_by_key(|shard| self.load(*shard) - bonus(*shard));
        least.unwrap_or(0)
    }

    fn busy_limit(&self) -> i32 {
        BUSY + BUSY_ALONE / self.connections.load(Relaxed).max(1)
    }

    fn load(&self, shard: usize) -> i32 {
        self.estimates[shard].load.load(Relaxed)
    }

    fn connections(&self, shard: usize) -> i32 {
        self.estimates[shard].connections.load(Relaxed)
    }

    fn add(&self, shard: usize, load: i32, connections: i32) {
        let estimate = &self.estimates[shard];
        estimate.load.fetch_add(load, Relaxed);
        estimate.connections.fetch_add(connections, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Connections of equal cost, whose home is the first shard.
    struct Model {
        loads: Loads,
        now: Instant,
        activities: Vec<Activity>,
        /// The shard of each connection.
        connections: Vec<usize>,
    }

    impl Model {
        fn new(shards: usize, connections: usize) -> Self {
            let idle = Activity {
                busy: Duration::ZERO,
                parks_and_unparks: 1,
            };
            let (now, activities) = (Instant::now(), vec![idle; shards]);
            let loads = Loads::new(activities.iter().copied(), now);
            Self {
                connections: (0..connections).map(|_| loads.place(0)).collect(),
                loads,
                now,
                activities,
            }
        }

        /// Runs for a second in which QUIC and all connections need these parts of a thread. Returns the part of each
        /// shard, and the number of moves.
        fn run(&mut self, quic: f64, connections: f64) -> (Vec<f64>, usize) {
            let period = Duration::from_millis(PERIOD_MS);
            let (mut parts, mut moves) = (Vec::new(), 0);
            for _ in 0..1000 / PERIOD_MS {
                parts = vec![0.0; self.activities.len()];
                parts[0] = quic;
                for shard in &self.connections {
                    parts[*shard] += connections / self.connections.len() as f64;
                }
                for (activity, part) in self.activities.iter_mut().zip(&parts) {
                    activity.busy += period.mul_f64(part.min(1.0));
                }
                self.now += period;
                self.loads.period(self.now, self.activities.iter().copied());
                for shard in &mut self.connections {
                    self.loads.count_connection(*shard);
                    if let Some(to) = self.loads.rebalance(*shard, Some(0)) {
                        (*shard, moves) = (to, moves + 1);
                    }
                }
            }
            (parts, moves)
        }
    }

    #[test]
    fn two_shards_share_the_work_for_one_agent() {
        for connections in [1, 2, 4, 8, 64, 5000] {
            for quic in [0.4, 0.5] {
                let mut model = Model::new(2, connections);
                model.run(quic, 1.0 - quic);
                let (parts, moves) = model.run(quic, 1.0 - quic);
                let is_even = parts.iter().all(|part| *part < 0.65);
                let has_settled = moves <= connections.div_ceil(10);
                assert!(is_even && has_settled, "{connections}: {parts:?}, {moves}");
            }
        }
    }

    #[test]
    fn many_shards_share_the_work() {
        let mut model = Model::new(64, 640);
        model.run(0.5, 40.0);
        let (parts, _) = model.run(0.5, 40.0);
        assert!(parts.iter().all(|part| *part < 0.85), "{parts:?}");
    }

    #[test]
    fn connections_return_home_when_the_load_ends() {
        let mut model = Model::new(4, 16);
        model.run(0.5, 2.0);
        assert!(model.connections.contains(&3));
        model.run(0.05, 0.1);
        assert_eq!(model.connections, [0; 16]);
    }

    #[test]
    fn one_client_with_one_request_at_a_time_stays_at_home() {
        assert_eq!(Model::new(2, 1).run(0.2, 0.3).1, 0);
    }

    #[test]
    fn a_burst_of_connections_spreads_before_it_is_measured() {
        let model = Model::new(4, 1000);
        for shard in 0..4 {
            let count = model.connections.iter().filter(|at| **at == shard).count();
            assert!((200..300).contains(&count), "{shard}: {count}");
        }
    }

    #[test]
    fn a_shard_in_a_long_task_gets_no_connections() {
        let mut model = Model::new(2, 0);
        model.activities[0].parks_and_unparks = 2;
        model.run(0.0, 0.0);
        assert_eq!(model.loads.place(0), 1);
    }
}
