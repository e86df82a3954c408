//! The loss and the rate that operators see. Unlike a controller's model, they expire, and ignore light traffic.

use std::time::{Duration, Instant};

use mesh_proto::wire::measured::LinkQuality;

/// A measurement counts for one to two periods.
const PERIOD: Duration = Duration::from_secs(60);

/// The fewest acknowledged packets for a figure of loss.
const PACKETS_MIN: u64 = 20;

/// The least time and size of a sample of the rate, because acknowledgements arrive in bursts.
const SAMPLE_TIME_MIN: Duration = Duration::from_millis(200);
const SAMPLE_BYTES_MIN: u64 = 12_000;

/// A sample of this size needs no least time.
const SAMPLE_BYTES_MAX: u64 = 8 << 20;

/// Measures the direction in which this node sends.
#[derive(Debug, Clone, Copy)]
pub(super) struct QualityMeter {
    since: Instant,
    /// The current period, and the previous one.
    periods: [PeriodCounts; 2],
    /// The start of the current sample, and its bytes.
    sample: Option<(Instant, u64)>,
}

#[derive(Debug, Clone, Copy, Default)]
struct PeriodCounts {
    packets: u64,
    delivered_bytes: u64,
    lost_bytes: u64,
    bytes_per_second: Option<u32>,
}

impl QualityMeter {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            since: now,
            periods: Default::default(),
            sample: None,
        }
    }

    pub(super) fn acknowledged(&mut self, bytes: u64) {
        self.periods[0].packets += 1;
        self.periods[0].delivered_bytes += bytes;
        if let Some((_, sampled)) = &mut self.sample {
            *sampled += bytes;
        }
    }

    pub(super) fn lost(&mut self, bytes: u64) {
        self.periods[0].lost_bytes += bytes;
    }

    /// Ends an ACK frame. A sample begins while data waits for the link, and is discarded when the link runs empty.
    pub(super) fn end_acks(&mut self, now: Instant, in_flight: u64, is_app_limited: bool) {
        self.expire(now);
        if let Some((began, bytes)) = self.sample {
            let time = now.saturating_duration_since(began);
            if bytes >= SAMPLE_BYTES_MAX || (time >= SAMPLE_TIME_MIN && bytes >= SAMPLE_BYTES_MIN) {
                let rate = (u128::from(bytes) * 1_000_000).checked_div(time.as_micros());
                let fastest = &mut self.periods[0].bytes_per_second;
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

    pub(super) fn read(mut self, now: Instant) -> LinkQuality {
        self.expire(now);
        let [current, previous] = self.periods;
        let lost = current.lost_bytes + previous.lost_bytes;
        let sent = lost + current.delivered_bytes + previous.delivered_bytes;
        let loss = lost.saturating_mul(1_000_000) / sent.max(1);
        let has_enough = current.packets + previous.packets >= PACKETS_MIN;
        LinkQuality {
            loss_per_million: u32::try_from(loss).ok().filter(|_| has_enough),
            bytes_per_second: current.bytes_per_second.max(previous.bytes_per_second),
        }
    }

    fn expire(&mut self, now: Instant) {
        let age = now.saturating_duration_since(self.since);
        if age >= 2 * PERIOD {
            *self = Self::new(now);
        } else if age >= PERIOD {
            self.periods = [PeriodCounts::default(), self.periods[0]];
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
