//! Exponential backoff.

use std::time::Duration;

/// A delay that doubles with each attempt, up to a maximum.
///
/// If many nodes may fail at the same time, each should wait a random time from zero to the delay (full jitter).
#[derive(Debug, Clone)]
pub struct Backoff {
    first: Duration,
    max: Duration,
    attempts: u32,
}

impl Backoff {
    /// Creates a backoff whose delays grow from `first` to `max`.
    #[must_use]
    pub const fn new(first: Duration, max: Duration) -> Self {
        Self {
            first,
            max,
            attempts: 0,
        }
    }

    /// Counts an attempt, and returns the delay before the next one.
    pub fn next_delay(&mut self) -> Duration {
        let delay = self.delay(self.attempts);
        self.attempts = self.attempts.saturating_add(1);
        delay
    }

    /// Returns the delay that follows `attempts` earlier ones, for callers that count the attempts themselves.
    #[must_use]
    pub fn delay(&self, attempts: u32) -> Duration {
        let factor = 2u32.saturating_pow(attempts);
        self.first.saturating_mul(factor).min(self.max)
    }

    /// Returns the number of attempts since the last reset.
    #[must_use]
    pub const fn attempts(&self) -> u32 {
        self.attempts
    }

    /// Starts again with the first delay.
    pub fn reset(&mut self) {
        self.attempts = 0;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delays_double_up_to_the_maximum() {
        for (first, max, expected) in [
            (1, 100, [1, 2, 4, 8]),
            (3, 10, [3, 6, 10, 10]),
            (7, 5, [5; 4]),
            (u64::MAX, u64::MAX, [u64::MAX; 4]),
        ] {
            let mut backoff = Backoff::new(Duration::from_secs(first), Duration::from_secs(max));
            for _ in 0..2 {
                assert_eq!([(); 4].map(|()| backoff.next_delay().as_secs()), expected);
                assert_eq!(backoff.attempts(), 4);
                backoff.reset();
            }
            assert_eq!(backoff.delay(u32::MAX).as_secs(), max);
        }
    }
}
