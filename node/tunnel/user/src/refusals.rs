//! Limits the reports of refused connections to one for each reason and period.

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_io::throttle::Throttle;
use tokio::time::Instant;

/// The least time between two reports with the same reason.
pub(super) const REPORT_INTERVAL: Duration = Duration::from_secs(30);

/// The last report of each reason. The size is bounded, because the reasons are a closed set.
#[derive(Debug, Default)]
pub(super) struct RefusalThrottle(BTreeMap<&'static str, Throttle>);

impl RefusalThrottle {
    /// Counts a refused connection. If it should be reported, returns the number of refusals since the last report.
    pub(super) fn count(&mut self, reason: &'static str, now: Instant) -> Option<u64> {
        let throttle = self
            .0
            .entry(reason)
            .or_insert(Throttle::every(REPORT_INTERVAL));
        throttle.record((), now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_reason_is_reported_once_per_period() {
        let mut refusals = RefusalThrottle::default();
        let now = Instant::now();
        assert_eq!(refusals.count("no_agent", now), Some(0));
        for _ in 0..1000 {
            assert_eq!(refusals.count("no_agent", now), None);
        }
        assert_eq!(refusals.count("refused", now), Some(0));
        let later = now + REPORT_INTERVAL;
        assert_eq!(refusals.count("no_agent", later), Some(1000));
        assert_eq!(refusals.count("no_agent", later), None);
        assert_eq!(refusals.count("refused", later), Some(0));
    }
}
