//! Limits the warnings about repeated failures, so that a proxy that fails for a day does not fill the log. This also
//! holds if the cause changes with each failure.
//!
//! The pool records each failure in [`Failures`] (through `PoolState::should_warn`), and logs it as the result
//! requests:
//!
//! | failure of one address and kind | is a warning |
//! |---|---|
//! | the first | always, unless [`FAILING_MAX`] others are tracked |
//! | with another cause than before | within the limit of [`CHANGES_MAX`] |
//! | a repetition | after both [`REPEAT_FAILURES`] failures and [`REPEAT_AFTER`] |

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_io::throttle::Throttle;
use mesh_proto::pool::Ignored;
use tokio::time::Instant;

/// The least number of failures between repeated warnings.
const REPEAT_FAILURES: u64 = 20;

/// The least time between repeated warnings.
const REPEAT_AFTER: Duration = Duration::from_secs(300);

/// The most warnings about a changed cause until a connection has worked again.
const CHANGES_MAX: u64 = 4;

/// The most failures that are tracked at one time.
const FAILING_MAX: usize = 64;

/// The time after which a failure that did not repeat is removed. It is longer than the waits between attempts.
const FORGET_AFTER: Duration = Duration::from_secs(900);

/// The kinds of failures of a proxy or a configured address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FailureKind {
    /// An attempt to connect failed.
    Connect,
    /// The connection was lost.
    Disconnect,
    /// The name has more addresses than one attempt tries.
    TooManyAddresses,
    /// The proxy reported members that were ignored.
    IgnoredMembers(Ignored),
}

/// How to log a failure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LogDecision {
    /// As a warning.
    Warn,
    /// At level debug, because a warning was logged before: about this failure, or that there are too many to track.
    Repeated,
    /// As a warning that there are too many failures to track.
    TooMany,
}

/// The repeated failure of one address and kind.
#[derive(Debug)]
struct Failing {
    /// Holds the cause, and decides which repetitions are warnings.
    throttle: Throttle<String>,
    /// The time of the last failure.
    failed_at: Instant,
}

/// The current failures, by kind and by configured address or name of a proxy.
///
/// There are at most [`FAILING_MAX`] entries. One is removed when it has not repeated for [`FORGET_AFTER`], or by
/// [`Self::worked`].
#[derive(Debug, Default)]
pub(super) struct Failures {
    failing: BTreeMap<(String, FailureKind), Failing>,
    /// Whether the last new failure found no room. Only the first of a series of those causes a warning.
    is_full: bool,
}

impl Failures {
    /// Records a failure. `cause` must be equal for all failures with the same cause.
    pub(super) fn failed(
        &mut self,
        now: Instant,
        address: &str,
        kind: FailureKind,
        cause: String,
    ) -> LogDecision {
        let key = (address.to_owned(), kind);
        self.failing
            .retain(|_, failing| now < failing.failed_at + FORGET_AFTER);

        if !self.failing.contains_key(&key) {
            let was_full = std::mem::replace(&mut self.is_full, self.failing.len() >= FAILING_MAX);
            match (self.is_full, was_full) {
                (true, true) => return LogDecision::Repeated,
                (true, false) => return LogDecision::TooMany,
                (false, _) => {}
            }
        }

        debug_assert!(self.failing.len() < FAILING_MAX || self.failing.contains_key(&key));
        let failing = self.failing.entry(key).or_insert_with(|| Failing {
            throttle: Throttle::every(REPEAT_AFTER)
                .occurrences_min(REPEAT_FAILURES)
                .changes_max(CHANGES_MAX),
            failed_at: now,
        });
        failing.failed_at = now;
        match failing.throttle.record(cause, now) {
            Some(_) => LogDecision::Warn,
            None => LogDecision::Repeated,
        }
    }

    /// Removes the failures to connect and the lost connections of `address`, after a connection has worked for a
    /// while. The other two kinds remain, because they also occur while a connection works.
    pub(super) fn worked(&mut self, address: &str) {
        for kind in [FailureKind::Connect, FailureKind::Disconnect] {
            self.failing.remove(&(address.to_owned(), kind));
        }
    }

    /// Returns one failed attempt or lost connection, with its cause. The agent's status shows it as the reason why
    /// connections are missing. It is the last one in the order of the addresses, which need not be the latest.
    pub(super) fn example(&self) -> Option<String> {
        let is_connecting = |kind| matches!(kind, FailureKind::Connect | FailureKind::Disconnect);
        let mut failing = self.failing.iter().rev();
        let ((address, _), failing) = failing.find(|((_, kind), _)| is_connecting(*kind))?;
        Some(format!("{address}: {}", failing.throttle.cause()?))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::LazyLock;

    use super::*;

    fn at(seconds: u64) -> Instant {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        *START + Duration::from_secs(seconds)
    }

    /// Returns the number of warnings for `count` failures, one every `pause` seconds.
    fn warnings(
        failures: &mut Failures,
        count: u64,
        pause: u64,
        cause: impl Fn(u64) -> String,
    ) -> usize {
        let is_warning = |index: &u64| {
            let decision =
                failures.failed(at(index * pause), "a", FailureKind::Connect, cause(*index));
            decision == LogDecision::Warn
        };
        (0..count).filter(is_warning).count()
    }

    #[test]
    fn repeated_failures_are_rarely_logged() {
        let same = |_| "x".to_owned();
        // Warns of every 20th failure, but not within a moment. Warns of each failure if they are rare.
        for (count, pause, expected) in [(101, 30, 6), (10_000, 0, 1), (5, 900, 5), (5, 899, 1)] {
            let mut failures = Failures::default();
            assert_eq!(
                warnings(&mut failures, count, pause, same),
                expected,
                "{pause}"
            );
        }
        let mut failures = Failures::default();
        assert_eq!(warnings(&mut failures, 1, 0, same), 1);
        assert_eq!(warnings(&mut failures, 1, 0, same), 0);
        // Each kind of failure is tracked separately.
        let stay = failures.failed(at(0), "a", FailureKind::Disconnect, "y".into());
        assert_eq!(stay, LogDecision::Warn);
        assert_eq!(failures.example().as_deref(), Some("a: y"));
        failures.worked("a");
        assert_eq!(failures.example(), None);
        assert_eq!(warnings(&mut failures, 1, 0, same), 1);
    }

    #[test]
    fn warnings_about_changed_causes_are_limited() {
        let change = |index| ["x", "y", "x", "z"][usize::try_from(index).unwrap()].to_owned();
        assert_eq!(warnings(&mut Failures::default(), 4, 1, change), 4);
        let ever_new = |index: u64| index.to_string();
        assert_eq!(warnings(&mut Failures::default(), 200, 1, ever_new), 4);
        // The failures last 3,000 s, which allows four repeated warnings.
        assert_eq!(warnings(&mut Failures::default(), 100, 30, ever_new), 4 + 4);
    }

    #[test]
    fn warnings_about_many_addresses_are_limited() {
        let mut failures = Failures::default();
        let mut decisions = BTreeMap::<_, usize>::new();
        for index in 0..10_000u64 {
            let address = format!("proxy-{index}");
            let decision =
                failures.failed(at(index / 100), &address, FailureKind::Connect, "x".into());
            *decisions.entry(format!("{decision:?}")).or_default() += 1;
        }
        assert_eq!(decisions["Warn"], FAILING_MAX);
        assert_eq!(decisions["TooMany"], 1);
        // Failures that do not repeat are removed.
        let later = failures.failed(at(2_000), "late", FailureKind::Connect, "x".into());
        assert_eq!(later, LogDecision::Warn);
    }
}
