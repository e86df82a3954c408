//! Measures the loss and the rate of a connection for operators.
//!
//! A congestion controller's model does not suit this purpose. Unlike that model, these figures expire, and they ignore
//! light traffic. The [`Governor`](super::Governor), which wraps each controller, feeds the meter, and
//! [`link_quality`](super::link_quality) reads it. The figures do not affect sending.

use std::time::{Duration, Instant};

use mesh_proto::wire::measured::LinkQuality;

/// The figures cover the current and the previous period, so a measurement expires after one to two periods.
const PERIOD: Duration = Duration::from_secs(60);

/// Loss is reported only if at least this many packets were acknowledged.
const PACKETS_MIN: u64 = 20;

/// The minimum duration and size of a sample of the rate. Acknowledgements arrive in bursts, which would distort a
/// smaller sample.
const SAMPLE_TIME_MIN: Duration = Duration::from_millis(200);
const SAMPLE_BYTES_MIN: u64 = 12_000;

/// A sample of this size is complete even before [`SAMPLE_TIME_MIN`].
const SAMPLE_BYTES_MAX: u64 = 8 << 20;

/// Measures the direction in which this node sends.
///
/// For each ACK frame, call [`Self::acknowledged`] for each of its packets, and then [`Self::end_acks`]. The loss is
/// the share of lost bytes in the current and the previous period. The rate is that of the fastest *sample* in these
/// periods: a stretch of time in which the link had data to carry.
#[derive(Debug, Clone, Copy)]
pub(super) struct QualityMeter {
    /// When the current period began.
    since: Instant,
    current: PeriodCounts,
    previous: PeriodCounts,
    /// When the current sample began, and the bytes that were acknowledged since.
    sample: Option<(Instant, u64)>,
}

/// The measurements of one [`PERIOD`].
#[derive(Debug, Clone, Copy, Default)]
struct PeriodCounts {
    /// The number of acknowledged packets.
    packets: u64,
    delivered_bytes: u64,
    lost_bytes: u64,
    /// The rate of the fastest sample.
    bytes_per_second: Option<u32>,
}

impl QualityMeter {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: now,
            current: PeriodCounts::default(),
            previous: PeriodCounts::default(),
            sample: None,
        }
    }

    /// Records one acknowledged packet of this size.
    pub(super) fn acknowledged(&mut self, bytes: u64) {
        self.current.packets += 1;
        self.current.delivered_bytes += bytes;
        if let Some((_, sampled)) = &mut self.sample {
            *sampled += bytes;
        }
    }

    pub(super) fn lost(&mut self, bytes: u64) {
        self.current.lost_bytes += bytes;
    }

    /// Records the end of an ACK frame, and completes the sample if it is large enough.
    ///
    /// A sample begins while data waits for the link. It is discarded if the application has no more data and nothing
    /// is in flight, because it would then measure the application.
    pub(super) fn end_acks(&mut self, now: Instant, in_flight: u64, is_app_limited: bool) {
        self.expire(now);

        if let Some((began, bytes)) = self.sample {
            let time = now.saturating_duration_since(began);
            if bytes >= SAMPLE_BYTES_MAX || (time >= SAMPLE_TIME_MIN && bytes >= SAMPLE_BYTES_MIN) {
                let rate = (u128::from(bytes) * 1_000_000).checked_div(time.as_micros());
                let fastest = &mut self.current.bytes_per_second;
                *fastest = rate.and_then(|rate| u32::try_from(rate).ok()).max(*fastest);
                self.sample = None;
            }
        }

        if !is_app_limited {
            self.sample.get_or_insert((now, 0));
        } else if in_flight == 0 {
            self.sample = None;
        }
    }

    /// Returns the figures of the current and the previous period.
    pub(super) fn read(mut self, now: Instant) -> LinkQuality {
        self.expire(now);

        let current = self.current;
        let previous = self.previous;
        let lost = current.lost_bytes + previous.lost_bytes;
        let sent = lost + current.delivered_bytes + previous.delivered_bytes;
        let loss = lost.saturating_mul(1_000_000) / sent.max(1);
        let has_enough = current.packets + previous.packets >= PACKETS_MIN;
        LinkQuality {
            loss_per_million: u32::try_from(loss).ok().filter(|_| has_enough),
            bytes_per_second: current.bytes_per_second.max(previous.bytes_per_second),
        }
    }

    /// Begins a new period if the current one is over, and drops the measurements that no longer count.
    fn expire(&mut self, now: Instant) {
        let age = now.saturating_duration_since(self.since);
        if age >= 2 * PERIOD {
            *self = Self::new(now);
        } else if age >= PERIOD {
            self.previous = std::mem::take(&mut self.current);
            self.since += PERIOD;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_busy_link_has_a_rate_and_figures_expire() {
        for (is_app_limited, rate) in [(true, None), (false, Some(100_000))] {
            let mut now = tokio::time::Instant::now().into_std();
            let mut meter = QualityMeter::new(now);
            meter.lost(5000);
            assert_eq!(meter.read(now), LinkQuality::default());
            for _ in 0..95 {
                now += Duration::from_millis(10);
                meter.acknowledged(1000);
                meter.end_acks(now, 1000, is_app_limited);
            }
            let quality = meter.read(now + PERIOD);
            assert_eq!(quality.loss_ratio(), Some(0.05));
            assert_eq!(quality.bytes_per_second, rate);
            assert_eq!(meter.read(now + 2 * PERIOD), LinkQuality::default());
        }
    }
}
