//! The results of a site's requests, and the rule by which a site counts as failing.

use std::collections::VecDeque;
use std::iter::Sum;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mesh_proto::refusal::Reason;
use tokio::time::Instant;

use super::request_times::LatestTimes;

/// The recent requests are those of this time, and older ones until there are [`REQUESTS_MIN`].
const WINDOW: Duration = Duration::from_secs(60);

const REQUESTS_MIN: u64 = 10;

/// Older requests are forgotten, however few remain.
const AGE_MAX: Duration = Duration::from_secs(3600);

/// The maximum number of stored samples. Only frequent reloads reach it.
const SAMPLES_MAX: usize = 32;

/// The fewest failures of a failing site, and the number of consecutive successes after which it has recovered.
const EVIDENCE_MIN: u64 = 3;

/// The number of consecutive failures after which the earlier successes of a site no longer count.
const OUTAGE_FAILURES: u64 = 5;

/// What the result of a request shows about its site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Served,
    Failed,
    /// The agent or the target does not exist or is not allowed. This is the client's error if it chose them.
    NoDestination,
    /// The target lacks HTTP/2. This is the client's error if its request chose that.
    Unsupported,
}

impl Outcome {
    /// Classifies a response; `None` if it depends only on the client. `is_dialled`: an agent was chosen.
    /// `is_anonymous`: the grants of the ingress apply, which are the same for all clients.
    pub fn of(
        status: u16,
        reason: Option<Reason>,
        is_dialled: bool,
        is_anonymous: bool,
    ) -> Option<Self> {
        match (reason, status) {
            (Some(Reason::NoAgent), _) => Some(Self::NoDestination),
            (Some(Reason::BadTarget), _) => is_dialled.then_some(Self::NoDestination),
            (Some(Reason::NotAllowed), _) => {
                (is_dialled && is_anonymous).then_some(Self::NoDestination)
            }
            (Some(Reason::Unsupported), _) => Some(Self::Unsupported),
            // The answer to an unknown method or transfer coding.
            (_, 501) => None,
            (_, 500..) => Some(Self::Failed),
            _ => is_dialled.then_some(Self::Served),
        }
    }
}

/// Counts the outcomes of a site between two samples.
#[derive(Debug, Default)]
pub struct OutcomeCounters {
    /// Indexed by [`Outcome`].
    counts: [AtomicU64; 4],
    served_micros: AtomicU64,
    /// The latest successes in a row, or else the other outcomes since the last success. Indexed like `counts`, but a
    /// sample does not reset it.
    streak: [AtomicU64; 4],
    /// Not sampled, so that `mesh explain` shows a request at once.
    pub times: LatestTimes,
}

impl OutcomeCounters {
    pub fn record(&self, outcome: Outcome, duration: Duration) {
        self.counts[outcome as usize].fetch_add(1, Ordering::Relaxed);
        self.streak[outcome as usize].fetch_add(1, Ordering::Relaxed);
        let [served, others @ ..] = &self.streak;
        if outcome == Outcome::Served {
            for counter in others {
                counter.store(0, Ordering::Relaxed);
            }
            let micros = u64::try_from(duration.as_micros()).unwrap_or(0);
            self.served_micros.fetch_add(micros, Ordering::Relaxed);
        } else {
            served.store(0, Ordering::Relaxed);
        }
    }

    /// Returns the requests since the last call. `is_templated`: clients choose the agent or the target.
    /// `needs_http2`: the site always uses it.
    pub(crate) fn take(&self, is_templated: bool, needs_http2: bool) -> Sample {
        let take = |counter: &AtomicU64| counter.swap(0, Ordering::Relaxed);
        let load = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
        let failures = |[_, failed, no_destination, unsupported]: [u64; 4]| {
            failed
                + if is_templated { 0 } else { no_destination }
                + if needs_http2 { unsupported } else { 0 }
        };
        let counts = self.counts.each_ref().map(take);
        let streak = self.streak.each_ref().map(load);
        Sample {
            tally: Tally {
                served: counts[Outcome::Served as usize],
                failed: failures(counts),
                served_time: Duration::from_micros(take(&self.served_micros)),
            },
            failed_in_a_row: failures(streak),
            works_again: streak[Outcome::Served as usize] >= EVIDENCE_MIN,
        }
    }

    /// Like [`Self::take`]. A port works again after one success, because one connection can last for days.
    pub(crate) fn take_of_port(&self) -> Sample {
        Sample {
            works_again: self.streak[Outcome::Served as usize].load(Ordering::Relaxed) > 0,
            ..self.take(false, true)
        }
    }
}

/// The requests since the previous sample, and how the latest ones have ended, in whichever samples those were.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Sample {
    tally: Tally,
    /// The failures since the last success.
    failed_in_a_row: u64,
    /// Enough requests have succeeded since the last failure.
    works_again: bool,
}

/// A number of requests.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Tally {
    pub(crate) served: u64,
    pub(crate) failed: u64,
    /// The sum of the times to the heads of the served responses.
    pub(crate) served_time: Duration,
}

impl Tally {
    pub(crate) fn requests(self) -> u64 {
        self.served + self.failed
    }

    pub(crate) fn mostly_fails(self) -> bool {
        self.failed >= EVIDENCE_MIN && self.failed > self.served
    }
}

impl Sum for Tally {
    fn sum<I: Iterator<Item = Self>>(tallies: I) -> Self {
        tallies.fold(Self::default(), |sum, tally| Self {
            served: sum.served + tally.served,
            failed: sum.failed + tally.failed,
            served_time: sum.served_time + tally.served_time,
        })
    }
}

/// The recent requests of a site.
#[derive(Debug, Default)]
pub(crate) struct History {
    /// The samples with requests, oldest first.
    samples: VecDeque<(Instant, Tally)>,
    /// The first and the latest failure, while most requests fail.
    failures: Option<(Instant, Instant)>,
}

impl History {
    /// Adds the requests since the previous sample.
    ///
    /// A row of equal outcomes overrules the earlier ones only once a whole sample has not contradicted it. At a busy
    /// site with mixed outcomes, a sample can end with any short row by chance.
    pub(crate) fn add(&mut self, sample: Sample, now: Instant) {
        let tally = sample.tally;
        if tally.failed == 0 && sample.works_again && self.recent().mostly_fails() {
            self.samples.clear();
        }
        if tally.requests() > 0 {
            self.samples.push_back((now, tally));
        }
        if tally.served == 0 && sample.failed_in_a_row >= OUTAGE_FAILURES {
            self.keep_only_failures(sample.failed_in_a_row);
        }
        while let Some(&(at, oldest)) = self.samples.front() {
            let age = now.duration_since(at);
            let is_needed =
                age < WINDOW || self.recent().requests() - oldest.requests() < REQUESTS_MIN;
            if is_needed && age < AGE_MAX && self.samples.len() <= SAMPLES_MAX {
                break;
            }
            self.samples.pop_front();
        }
        // After a recovery, one further failure must not continue the earlier ones.
        if let Some(last) = self.samples.iter().rposition(|(_, tally)| tally.failed > 0)
            && self
                .samples
                .range(last + 1..)
                .map(|(_, tally)| tally.served)
                .sum::<u64>()
                >= EVIDENCE_MIN
        {
            self.samples.drain(..=last);
        }
        let failed = self.samples.iter().filter(|(_, tally)| tally.failed > 0);
        let mut times = failed.map(|(at, _)| *at);
        self.failures = times
            .next()
            .filter(|_| self.recent().mostly_fails())
            .map(|oldest| {
                let first = self.failures.map_or(oldest, |(first, _)| first);
                (first, times.next_back().unwrap_or(oldest))
            });
    }

    /// Forgets all but the latest `count` requests, which have failed.
    fn keep_only_failures(&mut self, mut count: u64) {
        for (_, tally) in self.samples.iter_mut().rev() {
            *tally = Tally {
                failed: tally.failed.min(count),
                ..Tally::default()
            };
            count -= tally.failed;
        }
        self.samples.retain(|(_, tally)| tally.failed > 0);
    }

    pub(crate) fn recent(&self) -> Tally {
        self.samples.iter().map(|(_, tally)| *tally).sum()
    }

    /// The time from the first to the latest failure, while most requests fail. It does not grow without requests,
    /// so a short outage before a quiet night causes no alert.
    pub(crate) fn failing_for(&self) -> Option<Duration> {
        let (first, latest) = self.failures?;
        Some(latest - first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_of_clients_are_not_failures() {
        use Outcome::{Failed, NoDestination, Served};
        let not_allowed = Some(Reason::NotAllowed);
        for (status, reason, is_dialled, is_anonymous, outcome) in [
            (200, None, true, true, Some(Served)),
            (404, None, true, true, Some(Served)),
            (500, None, true, true, Some(Failed)),
            (502, Some(Reason::Refused), true, false, Some(Failed)),
            // The login service is down.
            (503, None, false, true, Some(Failed)),
            (502, Some(Reason::NoAgent), false, true, Some(NoDestination)),
            (
                400,
                Some(Reason::BadTarget),
                true,
                false,
                Some(NoDestination),
            ),
            (403, not_allowed, true, true, Some(NoDestination)),
            (403, not_allowed, true, false, None),
            (403, not_allowed, false, true, None),
            (401, None, false, false, None),
            (501, None, true, true, None),
            (
                502,
                Some(Reason::Unsupported),
                true,
                true,
                Some(Outcome::Unsupported),
            ),
        ] {
            let found = Outcome::of(status, reason, is_dialled, is_anonymous);
            assert_eq!(found, outcome, "{status} {reason:?}");
        }
    }

    #[test]
    fn names_that_clients_invent_are_not_failures() {
        let counters = OutcomeCounters::default();
        for (is_templated, failed) in [(false, 3), (true, 1)] {
            for outcome in [
                Outcome::Served,
                Outcome::Failed,
                Outcome::NoDestination,
                Outcome::Unsupported,
            ] {
                counters.record(outcome, Duration::from_millis(7));
            }
            let expected = Tally {
                served: 1,
                failed,
                served_time: Duration::from_millis(7),
            };
            assert_eq!(counters.take(is_templated, !is_templated).tally, expected);
        }
    }

    /// Returns whether a site or a port is failing after each sample. In those, `+` is a success, and `-` a failure.
    fn failing(samples: &[&str], take: fn(&OutcomeCounters) -> Sample) -> Vec<bool> {
        let counters = OutcomeCounters::default();
        let mut history = History::default();
        let mut now = Instant::now();
        let mut states = Vec::new();
        for sample in samples {
            for sign in sample.chars() {
                let outcome = if sign == '+' {
                    Outcome::Served
                } else {
                    Outcome::Failed
                };
                counters.record(outcome, Duration::ZERO);
            }
            now += Duration::from_secs(5);
            history.add(take(&counters), now);
            states.push(history.failing_for().is_some());
        }
        states
    }

    #[test]
    fn the_latest_row_of_outcomes_overrules_the_earlier_ones() {
        for (samples, expected) in [
            (["------", "", "++", "+"], [true, true, true, false]),
            (["++++++++++", "----", "-", ""], [false, false, true, true]),
            (
                ["++++++++++------", "", "+++", ""],
                [false, true, false, false],
            ),
            (["------+++", "", "-", ""], [true, false, false, false]),
            (["------+++"; 4], [true; 4]),
            (["++++++-----"; 4], [false; 4]),
        ] {
            let found = failing(&samples, |counters| counters.take(false, false));
            assert_eq!(found, expected, "{samples:?}");
        }
    }

    #[test]
    fn a_port_recovers_only_when_its_failures_end() {
        let found = failing(&["--+", "--+", "--+", ""], OutcomeCounters::take_of_port);
        assert_eq!(found, [false, true, true, false]);
    }

    #[tokio::test]
    async fn a_site_fails_while_most_recent_requests_fail() {
        // Each phase has a number of samples, the seconds before each, and its served and failed requests.
        type Phase = (u32, u64, u64, u64);
        let cases: [(&str, &[Phase], Option<u64>); 13] = [
            ("no traffic", &[(100, 5, 0, 0)], None),
            ("only errors", &[(61, 5, 0, 100)], Some(300)),
            ("most fail", &[(61, 5, 40, 60)], Some(300)),
            ("half fail", &[(61, 5, 50, 50)], None),
            ("one burst", &[(1, 5, 0, 100), (60, 5, 0, 0)], Some(0)),
            (
                "short, then quiet",
                &[(3, 5, 0, 9), (600, 5, 0, 0)],
                Some(10),
            ),
            ("forgotten", &[(3, 5, 0, 9), (720, 5, 0, 0)], None),
            ("two rare requests", &[(2, 600, 0, 1)], None),
            ("three rare requests", &[(3, 600, 0, 1)], Some(1200)),
            (
                "busy, then rare",
                &[(12, 5, 100, 0), (10, 60, 0, 1)],
                Some(540),
            ),
            ("one success", &[(61, 5, 0, 100), (1, 5, 1, 0)], Some(300)),
            (
                "one error after a recovery",
                &[(2, 5, 0, 6), (1, 5, 6, 0), (1, 300, 0, 1)],
                None,
            ),
            ("recovered", &[(61, 5, 0, 100), (3, 5, 1, 0)], None),
        ];
        for (name, phases, seconds) in cases {
            let counters = OutcomeCounters::default();
            let mut history = History::default();
            let mut now = Instant::now();
            for &(samples, pause, served, failed) in phases {
                for _ in 0..samples {
                    now += Duration::from_secs(pause);
                    for (outcome, count) in [(Outcome::Served, served), (Outcome::Failed, failed)] {
                        for _ in 0..count {
                            counters.record(outcome, Duration::ZERO);
                        }
                    }
                    history.add(counters.take(false, false), now);
                }
            }
            let expected = seconds.map(Duration::from_secs);
            assert_eq!(history.failing_for(), expected, "{name}");
        }
    }
}
