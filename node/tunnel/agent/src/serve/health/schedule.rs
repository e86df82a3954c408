//! Decides when the health check of each service runs. The parent module runs the checks.
//!
//! An agent can have a thousand services, so their checks are spread evenly over [`INTERVAL`], and only a limited
//! number run at once. Services that hang could fill that limit and delay all others. Those whose last check was
//! [`SLOW`] therefore have a queue and a limit of their own.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mesh_proto::name::ServiceName;
use tokio::time::Instant;

/// The interval between checks of a service.
const INTERVAL: Duration = Duration::from_secs(10);

/// The time between the first checks of two consecutive services, after the start or a reload.
const FIRST_SPACING: Duration = Duration::from_millis(2);

/// The least time from the end of a check to the next regular one of the same service.
const PAUSE_MIN: Duration = Duration::from_secs(1);

/// A check that takes this long is slow.
const SLOW: Duration = Duration::from_secs(1);

/// The most running checks of one queue. It suffices for 1,024 services that are not [`SLOW`].
const RUNNING_MAX: usize = 128;

/// The index of the queue of the quick services in `Schedule::queues`.
const QUICK: usize = 0;

/// The times of the next checks. It does no I/O, and reads no clock.
///
/// The owner calls [`Self::set_services`] at the start and after each reload. It sleeps until [`Self::next_due`],
/// starts the checks that [`Self::start_due`] returns, and reports the end of each one with [`Self::finish`] or
/// [`Self::repeat`].
///
/// Each service is either waiting or running, in exactly one queue, so it never has two checks at once. A service that
/// a reload has removed stays among the running ones until the end of its check is reported.
#[derive(Debug)]
pub(super) struct Schedule {
    /// The start of the first interval.
    origin: Instant,
    /// The time of each service's check within an interval.
    offsets: BTreeMap<ServiceName, Duration>,
    /// The queue of the quick services at index 0, where new services begin, and that of the slow ones at index 1.
    queues: [Queue; 2],
}

#[derive(Debug, Default)]
struct Queue {
    /// The services that wait for their next check, ordered by the time at which it is due.
    waiting: BTreeSet<(Instant, ServiceName)>,
    /// The services whose check is running, with the time at which it started.
    running: BTreeMap<ServiceName, Instant>,
}

impl Queue {
    /// Returns when the first waiting check is due, or `None` if there is none or the queue is at its limit.
    fn next_due(&self) -> Option<Instant> {
        let (due, _) = self.waiting.first()?;
        (self.running.len() < RUNNING_MAX).then_some(*due)
    }
}

impl Schedule {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            origin: now,
            offsets: BTreeMap::new(),
            queues: Default::default(),
        }
    }

    /// Replaces the services. `names` must be distinct.
    ///
    /// Each service whose check is not running becomes due soon. None becomes due later than it was before, so that
    /// frequent reloads starve no service.
    pub(super) fn set_services<'a>(
        &mut self,
        names: impl Iterator<Item = &'a ServiceName> + Clone,
        now: Instant,
    ) {
        // Each waiting service keeps its queue and its due time here, while the queues are rebuilt.
        let mut before = BTreeMap::new();
        for (index, queue) in self.queues.iter_mut().enumerate() {
            let waiting = std::mem::take(&mut queue.waiting).into_iter();
            before.extend(waiting.map(|(due, name)| (name, (index, due))));
        }

        let count = u32::try_from(names.clone().count()).unwrap_or(u32::MAX);
        self.offsets.clear();
        for (position, name) in (0..count).zip(names) {
            self.offsets
                .insert(name.clone(), INTERVAL * position / count);
            if self
                .queues
                .iter()
                .any(|queue| queue.running.contains_key(name))
            {
                continue;
            }
            let soon = now + FIRST_SPACING * position;
            let (index, due) = before.remove(name).unwrap_or((QUICK, soon));
            self.queues[index]
                .waiting
                .insert((due.min(soon), name.clone()));
        }
        self.assert_invariants();
    }

    /// Returns when the next check can start, unless a running one must end first.
    pub(super) fn next_due(&self) -> Option<Instant> {
        self.queues.iter().filter_map(Queue::next_due).min()
    }

    /// Returns a service whose check must start now. The caller reports its end with [`Self::finish`] or
    /// [`Self::repeat`].
    pub(super) fn start_due(&mut self, now: Instant) -> Option<ServiceName> {
        let mut queues = self.queues.iter_mut();
        let queue = queues.find(|queue| queue.next_due().is_some_and(|due| due <= now))?;
        let (_, name) = queue.waiting.pop_first()?;
        queue.running.insert(name.clone(), now);
        self.assert_invariants();
        Some(name)
    }

    /// Ends a check, and schedules the next regular one.
    pub(super) fn finish(&mut self, name: &ServiceName, now: Instant) {
        // A service without an offset was removed by a reload, and gets no further check.
        let (Some(started), Some(offset)) = (self.stop(name), self.offsets.get(name)) else {
            return;
        };

        // The regular times of a service are `first` plus whole intervals. Take the next one from `earliest` on.
        let first = self.origin + *offset;
        let earliest = now + PAUSE_MIN;
        let elapsed = earliest.saturating_duration_since(first);
        let intervals = elapsed.as_nanos().div_ceil(INTERVAL.as_nanos());
        let due = first + INTERVAL * u32::try_from(intervals).unwrap_or(u32::MAX);

        let is_slow = now - started >= SLOW;
        self.queues[usize::from(is_slow)]
            .waiting
            .insert((due, name.clone()));
        self.assert_invariants();
    }

    /// Ends a check whose result is outdated because of a reload. The next check is due now, unless the reload has
    /// removed the service.
    pub(super) fn repeat(&mut self, name: &ServiceName, now: Instant) {
        if self.stop(name).is_some() && self.offsets.contains_key(name) {
            self.queues[QUICK].waiting.insert((now, name.clone()));
        }
        self.assert_invariants();
    }

    /// Removes a service from the running ones, and returns when its check started.
    fn stop(&mut self, name: &ServiceName) -> Option<Instant> {
        self.queues
            .iter_mut()
            .find_map(|queue| queue.running.remove(name))
    }

    fn assert_invariants(&self) {
        let [quick, slow] = &self.queues;
        debug_assert!(quick.running.len() <= RUNNING_MAX);
        debug_assert!(slow.running.len() <= RUNNING_MAX);

        let waiting = quick.waiting.len() + slow.waiting.len();
        let running = quick.running.len() + slow.running.len();
        debug_assert!(
            waiting <= self.offsets.len(),
            "only current services wait, each once"
        );
        debug_assert!(
            waiting + running >= self.offsets.len(),
            "each service is waiting or running"
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Returns for each of 1,024 services the milliseconds at which its checks start within two minutes, and the most
    /// checks that ran at once. The first `hanging` services take 5 s, the others 200 ms.
    fn simulate(hanging: usize, reload_ms: u32) -> (Vec<Vec<u32>>, usize) {
        let names: Vec<ServiceName> = (0..1024)
            .map(|index| format!("s{index:04}").parse().expect("a name"))
            .collect();
        let origin = Instant::now();
        let mut schedule = Schedule::new(origin);
        let (mut starts, mut running_max) = (vec![Vec::new(); names.len()], 0);
        let mut running = BTreeSet::<(u32, usize)>::new();
        for ms in 0..120_000 {
            let now = origin + MS * ms;
            if ms % reload_ms == 0 {
                schedule.set_services(names.iter(), now);
            }
            while let Some(&(_, index)) = running.first().filter(|(end, _)| *end == ms) {
                running.pop_first();
                schedule.finish(&names[index], now);
            }
            while let Some(name) = schedule.start_due(now) {
                let index = names.binary_search(&name).expect("a service");
                starts[index].push(ms);
                running.insert((ms + if index < hanging { 5_000 } else { 200 }, index));
            }
            running_max = running_max.max(running.len());
        }
        (starts, running_max)
    }

    #[test]
    fn checks_begin_soon_and_then_spread() {
        let (starts, running_max) = simulate(0, u32::MAX);
        assert!(running_max <= RUNNING_MAX);
        let mut per_second = [0; 120];
        for starts in starts {
            assert!(starts[0] < 3_000, "{starts:?}");
            assert!(
                starts[1..]
                    .windows(2)
                    .all(|pair| pair[1] - pair[0] == 10_000)
            );
            for ms in starts {
                per_second[ms as usize / 1000] += 1;
            }
        }
        assert!(
            per_second[15..]
                .iter()
                .all(|count| (102..=103).contains(count)),
            "{per_second:?}"
        );
    }

    #[test]
    fn hanging_services_delay_others_only_once() {
        for reload_ms in [u32::MAX, 700] {
            let (starts, running_max) = simulate(1000, reload_ms);
            assert!(running_max <= 2 * RUNNING_MAX);
            assert!(starts.iter().all(|starts| starts.len() >= 2));
            for starts in &starts[1000..] {
                assert!(starts[0] <= 40_000 && starts.len() >= 8, "{starts:?}");
                assert!(
                    starts.windows(2).all(|pair| pair[1] - pair[0] <= 11_200),
                    "{starts:?}"
                );
            }
        }
    }

    #[test]
    fn a_reload_during_a_check_starts_no_second_one() {
        let now = Instant::now();
        let names: [ServiceName; 1] = ["web".parse().expect("a name")];
        let mut schedule = Schedule::new(now);
        schedule.set_services(names.iter(), now);
        for remaining in [&names[..], &[]] {
            assert_eq!(schedule.start_due(now).as_ref(), names.first());
            schedule.set_services(remaining.iter(), now);
            assert_eq!(schedule.next_due(), None);
            schedule.repeat(&names[0], now);
        }
        assert_eq!(schedule.next_due(), None);
    }
}
