//! Waits after failures: exponential backoff with full jitter.
//!
//! An agent's [pool](super) has one [`Cooldown`] for each known proxy, so that the failures of one proxy do not delay
//! the attempts to connect to another.
//!
//! Two more cooldowns apply to the addresses in the agent's config, all together. One follows a failed attempt. The
//! other follows an attempt that has reached an already connected proxy, which is normal behind a load balancer, so its
//! waits have shorter bounds.

use std::time::Duration;

use crate::backoff::Backoff;
use crate::time::Time;

/// A source of random durations. The pool has none of its own.
pub trait JitterSource {
    /// Returns a duration from zero to `bound`, uniformly distributed.
    fn up_to(&mut self, bound: Duration) -> Duration;
}

/// The first and the largest bound of a wait.
#[derive(Debug, Clone, Copy)]
pub(super) struct DelayBounds {
    pub(super) first: Duration,
    pub(super) max: Duration,
}

impl DelayBounds {
    /// Raises both bounds to at least twice `spread`, the time over which the proxies want a fleet's attempts to
    /// arrive.
    ///
    /// A wait from zero to a bound lasts half the bound on average, so each agent tries twice per bound. With a bound
    /// of twice the spread, it tries once per spread, which is the rate that the proxies asked for.
    pub(super) fn at_least_twice(self, spread: Duration) -> Self {
        let twice = spread.saturating_mul(2);
        Self {
            first: self.first.max(twice),
            max: self.max.max(twice),
        }
    }
}

/// The wait after failures of a proxy or of the configured addresses.
#[derive(Debug, Clone, Default)]
pub(super) struct Cooldown {
    failures: u32,
    until: Time,
}

impl Cooldown {
    /// When the wait ends.
    pub(super) fn until(&self) -> Time {
        self.until
    }

    /// Ends the wait, and resets the count of failures.
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Ends the wait, but keeps the count of failures. The pool calls this when an attempt has succeeded. The new
    /// connection may close again at once, and the next wait must then be longer.
    pub(super) fn lift(&mut self) {
        self.until = Time::ZERO;
    }

    /// Starts a wait without counting a failure, so that later waits do not grow.
    pub(super) fn wait_until(&mut self, until: Time) {
        self.until = until;
    }

    /// Starts a wait after a failure, drawn from zero to a bound that doubles with each failure.
    pub(super) fn fail(&mut self, now: Time, delays: DelayBounds, jitter: &mut dyn JitterSource) {
        let bound = Backoff::new(delays.first, delays.max).delay(self.failures);
        self.failures = self.failures.saturating_add(1);
        self.until = now + jitter.up_to(bound);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Always draws the bound.
    struct Longest;

    impl JitterSource for Longest {
        fn up_to(&mut self, bound: Duration) -> Duration {
            bound
        }
    }

    const DELAYS: DelayBounds = DelayBounds {
        first: Duration::from_millis(500),
        max: Duration::from_secs(30),
    };

    fn bounds(delays: DelayBounds, count: usize) -> Vec<u128> {
        let mut cooldown = Cooldown::default();
        std::iter::repeat_with(|| {
            cooldown.fail(Time::ZERO, delays, &mut Longest);
            cooldown.until().elapsed().as_millis()
        })
        .take(count)
        .collect()
    }

    #[test]
    fn bounds_double_up_to_the_cap() {
        assert_eq!(
            bounds(DELAYS, 9),
            [500, 1000, 2000, 4000, 8000, 16000, 30000, 30000, 30000]
        );
    }

    #[test]
    fn a_spread_raises_the_bounds() {
        let spread = Duration::from_secs(20);
        assert_eq!(bounds(DELAYS.at_least_twice(spread), 2), [40000, 40000]);
        assert_eq!(
            bounds(DELAYS.at_least_twice(Duration::from_secs(1)), 3),
            [2000, 4000, 8000]
        );
        assert_eq!(
            bounds(DELAYS.at_least_twice(Duration::ZERO), 2),
            [500, 1000]
        );
        assert!(bounds(DELAYS.at_least_twice(Duration::MAX), 1)[0] > 1 << 60);
    }

    #[test]
    fn the_count_of_failures_does_not_overflow() {
        let mut cooldown = Cooldown {
            failures: u32::MAX,
            until: Time::ZERO,
        };
        cooldown.fail(Time::ZERO, DELAYS, &mut Longest);
        assert_eq!(cooldown.until().elapsed(), DELAYS.max);
        cooldown.lift();
        assert_eq!(cooldown.until(), Time::ZERO);
        cooldown.fail(Time::ZERO, DELAYS, &mut Longest);
        assert_eq!(
            cooldown.until().elapsed(),
            DELAYS.max,
            "a lifted wait forgot the failures"
        );
        cooldown.reset();
        assert_eq!(cooldown.until(), Time::ZERO);
        cooldown.fail(Time::ZERO, DELAYS, &mut Longest);
        assert_eq!(cooldown.until().elapsed(), DELAYS.first);
    }
}
