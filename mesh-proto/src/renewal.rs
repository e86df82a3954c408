//! When a node renews its certificate. All times are Unix seconds, like those of certificates.

use std::time::Duration;

use crate::backoff::Backoff;
use crate::name::NodeName;
use crate::rng::mix;

const RETRY_MAX: Duration = Duration::from_secs(3600);

/// The attempts to renew one certificate.
///
/// Jitter shortens each wait by up to 20 %. It follows from the name and the certificate, so a restart does not move
/// the first attempt.
#[derive(Debug, Clone)]
pub struct Schedule {
    seed: u64,
    due: i64,
    backoff: Backoff,
    /// The start and the end of the wait after the last attempt.
    wait: Option<(i64, i64)>,
}

impl Schedule {
    /// Schedules the first attempt after two thirds of the time from `issued` to `not_after`.
    #[must_use]
    pub fn new(name: &NodeName, issued: i64, not_after: i64) -> Self {
        let bytes = name.as_str().bytes();
        let seed = bytes.fold(mix(issued.cast_unsigned()), |seed, byte| {
            mix(seed ^ u64::from(byte))
        });
        let life_secs = u64::try_from(not_after.saturating_sub(issued)).unwrap_or(0);
        Self {
            seed,
            due: issued.saturating_add_unsigned(jitter(life_secs / 3 * 2, seed)),
            backoff: Backoff::new(Duration::from_secs(60), RETRY_MAX),
            wait: None,
        }
    }

    /// The time of the first attempt.
    #[must_use]
    pub fn due(&self) -> i64 {
        self.due
    }

    /// The time of the next attempt. A wait does not apply if the clock was set back to before its start.
    #[must_use]
    pub fn next_attempt(&self, now: i64) -> i64 {
        let wait = self.wait.filter(|(start, _)| *start <= now);
        wait.map_or(self.due, |(_, end)| end.max(self.due))
    }

    /// Schedules another attempt: after a minute, doubling to an hour.
    pub fn handle_failure(&mut self, now: i64) {
        let delay = self.backoff.next_delay();
        self.delay(now, delay);
    }

    /// Records that a renewal has brought this certificate. It may be due already, if a clock is wrong or the authority
    /// is about to expire, so the next attempt waits for an hour.
    pub fn handle_renewed(&mut self, now: i64) {
        self.delay(now, RETRY_MAX);
    }

    fn delay(&mut self, now: i64, delay: Duration) {
        let secs = jitter(delay.as_secs(), mix(self.seed ^ now.cast_unsigned()));
        self.wait = Some((now, now.saturating_add_unsigned(secs)));
    }
}

fn jitter(secs: u64, random: u64) -> u64 {
    secs - random % (secs / 5 + 1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const DAY: i64 = 86_400;

    fn schedule(name: &str) -> Schedule {
        Schedule::new(&name.parse().unwrap(), 0, 30 * DAY)
    }

    #[test]
    fn renewals_of_a_fleet_spread_over_days_16_to_20() {
        let mut days = [0; 30];
        for agent in 0..1000 {
            days[usize::try_from(schedule(&format!("a{agent}")).due() / DAY).unwrap()] += 1;
        }
        assert_eq!(days[16..20].iter().sum::<u32>(), 1000);
        assert!(days[16..20].iter().all(|count| *count > 200), "{days:?}");
    }

    #[test]
    fn retries_double_from_a_minute_to_an_hour() {
        let mut schedule = schedule("a1");
        let mut now = schedule.due();
        for secs in [60, 120, 240, 480, 960, 1920, 3600, 3600] {
            schedule.handle_failure(now);
            let wait = schedule.next_attempt(now) - now;
            assert!((secs * 4 / 5..=secs).contains(&wait), "{wait} for {secs}");
            now += wait;
        }
    }

    #[test]
    fn wrong_clocks_cause_neither_a_loop_nor_a_long_wait() {
        let mut schedule = schedule("a1");
        schedule.handle_renewed(29 * DAY);
        assert!(schedule.next_attempt(29 * DAY) >= 29 * DAY + 2880);
        assert_eq!(schedule.next_attempt(DAY), schedule.due());
    }
}
