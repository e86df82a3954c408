//! Limits how often a repeated failure is logged or reported.

use std::time::Duration;

use tokio::time::Instant;

/// Decides which occurrences of one failure are reported: the first, one whose cause `C` differs from the previous
/// one, and a reminder after an interval.
#[derive(Debug, Clone)]
pub struct Throttle<C = ()> {
    interval: Duration,
    occurrences_min: u64,
    changes_max: u64,
    history: Option<History<C>>,
}

#[derive(Debug, Clone)]
struct History<C> {
    cause: C,
    reported_at: Instant,
    reports: u64,
    suppressed: u64,
}

impl<C: PartialEq> Throttle<C> {
    /// Reports an unchanged cause again after `interval`.
    pub const fn every(interval: Duration) -> Self {
        Self {
            interval,
            occurrences_min: 1,
            changes_max: u64::MAX,
            history: None,
        }
    }

    /// Never reports an unchanged cause again.
    pub const fn once() -> Self {
        Self::every(Duration::MAX)
    }

    /// Delays a reminder until the failure has also occurred `count` more times.
    pub fn occurrences_min(mut self, count: u64) -> Self {
        self.occurrences_min = count;
        self
    }

    /// Ignores changes of the cause after `count` reports, because a peer could send a different text each time.
    pub fn changes_max(mut self, count: u64) -> Self {
        self.changes_max = count;
        self
    }

    /// Records an occurrence. If it should be reported, returns how many were suppressed since the last report.
    pub fn record(&mut self, cause: C, now: Instant) -> Option<u64> {
        let Some(history) = &mut self.history else {
            self.history = Some(History {
                cause,
                reported_at: now,
                reports: 1,
                suppressed: 0,
            });
            return Some(0);
        };
        let has_changed = history.cause != cause && history.reports < self.changes_max;
        let is_due = now.duration_since(history.reported_at) >= self.interval
            && history.suppressed + 1 >= self.occurrences_min;
        history.cause = cause;
        if !has_changed && !is_due {
            history.suppressed += 1;
            return None;
        }
        history.reported_at = now;
        history.reports += 1;
        Some(std::mem::take(&mut history.suppressed))
    }

    /// Records an occurrence at the current time, and returns whether to report it.
    pub fn should_report(&mut self, cause: C) -> bool {
        self.record(cause, Instant::now()).is_some()
    }

    /// Returns the cause of the last occurrence.
    pub fn cause(&self) -> Option<&C> {
        self.history.as_ref().map(|history| &history.cause)
    }

    /// Records a success, so that the next failure is reported.
    pub fn reset(&mut self) {
        self.history = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_changed_and_due_occurrences_are_reported() {
        let every = |seconds| Throttle::every(Duration::from_secs(seconds));
        // One cause per second. A digit is a report with its number of suppressed occurrences.
        for (mut throttle, causes, expected) in [
            (Throttle::once(), "aaabbaa", "0--2-1-"),
            (every(3), "aaaaaaa", "0--2--2"),
            (every(3), "aabbbbb", "0-1--2-"),
            (every(2).occurrences_min(4), "aaaaaaa", "0---3--"),
            (every(4).changes_max(2), "abcdefg", "00---3-"),
        ] {
            for _ in 0..2 {
                let mut now = Instant::now();
                let reports = causes.chars().map(|cause| {
                    now += Duration::from_secs(1);
                    let report = throttle.record(cause, now);
                    report.map_or("-".into(), |count| count.to_string())
                });
                assert_eq!(reports.collect::<String>(), expected, "{causes}");
                assert_eq!(throttle.cause().copied(), causes.chars().last());
                throttle.reset();
            }
        }
    }
}
