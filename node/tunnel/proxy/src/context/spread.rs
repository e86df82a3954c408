//! The times that grow with the number of a proxy's agents: for their reconnects, for a drain, and for a notification.

use std::time::Duration;

use mesh_io::clock::whole_ms;

/// The longest default deadline of a drain. The Helm chart's `proxy.terminationGracePeriodSeconds` must exceed it.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(600);

/// Up to this many agents are notified of a change at once.
const NOTIFIED_AT_ONCE_MAX: u64 = 500;

/// Returns the time in milliseconds over which `agents` must spread their dials, so that at most `budget` arrive
/// in any second.
///
/// Each agent draws its moment independently, so that the number per second varies: for a mean m, the standard
/// deviation is the square root of m. The mean is chosen so that the budget is six deviations above it.
pub(crate) fn spread_ms(agents: u64, budget: u32) -> u64 {
    const DEVIATIONS: f64 = 6.0;
    let budget = f64::from(budget.max(1));
    let root = ((DEVIATIONS * DEVIATIONS + 4.0 * budget).sqrt() - DEVIATIONS) / 2.0;
    let agents = f64::from(u32::try_from(agents).unwrap_or(u32::MAX));
    let spread = Duration::try_from_secs_f64(agents / (root * root)).unwrap_or(Duration::MAX);
    whole_ms(spread)
}

/// Returns the time that a drain needs after its `notice` has begun, if `agents` move at the rate of `budget`.
///
/// Any one proxy may receive all of them, so they need a whole spread. An agent begins its move within half of the
/// remaining time, and keeps the other half for further attempts and for its open streams.
pub(crate) fn drain_time(notice: Duration, agents: u64, budget: u32) -> Duration {
    let moves = Duration::from_millis(spread_ms(agents, budget).saturating_mul(2));
    notice.saturating_add(moves).min(DRAIN_TIME_MAX)
}

/// Returns the time over which a proxy notifies its `agents` of a change of the mesh: about a millisecond for each.
///
/// Thousands of frames at once, and their acknowledgements, would fill the socket's buffer and delay dials.
pub(crate) fn notification_time(agents: u64) -> Duration {
    Duration::from_millis(agents.saturating_sub(NOTIFIED_AT_ONCE_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_drain_and_a_notification_grow_with_the_fleet() {
        let notice = Duration::from_secs(5);
        for (agents, budget, drain_seconds, notification_ms) in [
            (0, 200, 5, 0),
            (500, 200, 12, 0),
            (1600, 200, 29, 1100),
            (10_000, 200, 157, 9500),
            (20_000, 200, 309, 19_500),
            (10_000, 1000, 29, 9500),
            (10_000, 1, 600, 9500),
        ] {
            assert_eq!(drain_time(notice, agents, budget).as_secs(), drain_seconds);
            assert_eq!(notification_time(agents).as_millis(), notification_ms);
        }
    }

    #[test]
    fn the_budget_lies_well_above_the_mean() {
        assert_eq!(spread_ms(0, 200), 0);
        // 131 a second, whose deviation is 11.5.
        assert_eq!(spread_ms(10_000, 200), 76_185);
        // 16 a second, whose deviation is 4.
        assert_eq!(spread_ms(1000, 40), 62_500);
        assert!(spread_ms(u64::MAX, 0) > 1 << 36);
        for budget in [1, 10, 100, 1_000_000] {
            let mean = 1e9 / spread_ms(1_000_000, budget) as f64;
            let bound = mean + 6.0 * mean.sqrt();
            assert!(bound <= f64::from(budget) * 1.001, "{budget}: {mean}");
        }
    }
}
