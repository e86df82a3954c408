//! Amounts of traffic, and their rates.

use std::ops::AddAssign;
use std::time::Duration;

use mesh_link::observe::metrics::StreamTotals;
use serde::Serialize;

/// An amount of traffic. Bytes are sent to targets, and received from them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize)]
pub(super) struct Counts {
    pub(super) sent_bytes: u64,
    pub(super) received_bytes: u64,
    pub(super) dials: u64,
    pub(super) failures: u64,
}

impl Counts {
    pub(super) const FAILURE: Self = Self {
        sent_bytes: 0,
        received_bytes: 0,
        dials: 0,
        failures: 1,
    };
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.sent_bytes += other.sent_bytes;
        self.received_bytes += other.received_bytes;
        self.dials += other.dials;
        self.failures += other.failures;
    }
}

/// The number of the current sample, and the length of the one before.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct SampleClock {
    number: u64,
    last_length: Duration,
}

impl SampleClock {
    pub(super) fn advance(&mut self, length: Duration) {
        self.number += 1;
        self.last_length = length;
    }
}

/// Totals that also know their bytes of the last sample. They need no update while they do not grow.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SampledCounts {
    pub(super) total: Counts,
    /// The sample of the last addition.
    pub(super) sample: u64,
    /// The bytes sent and received in that sample.
    latest: [u64; 2],
    /// The same for the sample before it.
    previous: [u64; 2],
}

impl SampledCounts {
    pub(super) fn add(&mut self, counts: Counts, clock: SampleClock) {
        if self.sample != clock.number {
            self.previous = self.last_sample(clock);
            (self.sample, self.latest) = (clock.number, [0; 2]);
        }
        self.total += counts;
        self.latest[0] += counts.sent_bytes;
        self.latest[1] += counts.received_bytes;
    }

    /// The bytes of a stream that were not added yet. A sample can bring older totals than the stream's end has.
    pub(super) fn missing_from(&self, totals: &StreamTotals) -> Counts {
        Counts {
            sent_bytes: totals.sent_bytes.saturating_sub(self.total.sent_bytes),
            received_bytes: totals
                .received_bytes
                .saturating_sub(self.total.received_bytes),
            ..Counts::default()
        }
    }

    /// The bytes sent and received per second, in the last complete sample.
    pub(super) fn rates(&self, clock: SampleClock) -> [u64; 2] {
        let millis = mesh_io::clock::whole_ms(clock.last_length).max(1);
        self.last_sample(clock).map(|bytes| bytes * 1000 / millis)
    }

    fn last_sample(&self, clock: SampleClock) -> [u64; 2] {
        match clock.number - self.sample {
            0 => self.previous,
            1 => self.latest,
            _ => [0; 2],
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_rate_is_that_of_the_last_complete_sample() {
        let (mut counts, mut clock) = (SampledCounts::default(), SampleClock::default());
        let mut last_rate = 0;
        for additions in [&[10, 30][..], &[6], &[], &[8], &[], &[], &[2]] {
            for &sent_bytes in additions {
                counts.add(
                    Counts {
                        sent_bytes,
                        ..Counts::default()
                    },
                    clock,
                );
                assert_eq!(counts.rates(clock), [last_rate, 0]);
            }
            clock.advance(Duration::from_secs(2));
            last_rate = additions.iter().sum::<u64>() / 2;
            assert_eq!(counts.rates(clock), [last_rate, 0]);
        }
        assert_eq!(counts.total.sent_bytes, 56);
    }
}
