//! Links between hosts: latency, jitter, loss, reordering, bandwidth. The benchmarks apply them to real packets.

use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::trace::Action;

/// The size of the IP and UDP headers, which also use bandwidth, in bytes.
pub const HEADER_BYTES: usize = 28;

/// The delay until a lost TCP segment is sent again.
const RETRANSMISSION: Duration = Duration::from_millis(200);

/// A burst of losses ends after this time without a datagram. Otherwise it would last many seconds on a quiet link.
const BURST_GAP: Duration = Duration::from_millis(100);

/// The properties of the link between two hosts, in one direction.
///
/// Only [`Link::reorder`] and [`Link::second_line_delay`] change the order of packets.
/// Jitter also delays the packets behind a late one.
#[derive(Debug, Clone, PartialEq)]
pub struct Link {
    /// The one-way latency.
    pub latency: Duration,
    /// The maximum of a random delay that is added to the latency of each packet.
    pub jitter: Duration,
    /// The maximum of the random time for which a radio collects datagrams, before it delivers them together.
    pub batch_delay: Duration,
    /// The fraction of lost packets, from 0 to 1.
    pub loss: f64,
    /// The mean number of datagrams that are lost in a row. With 1, losses are independent.
    pub loss_burst: u32,
    /// The fraction of packets that later ones may overtake, from 0 to 1.
    pub reorder: f64,
    /// The maximum of the random delay of these packets.
    pub reorder_delay: Duration,
    /// The further delay of every second datagram, as on two bonded lines.
    pub second_line_delay: Duration,
    /// The fraction of datagrams that arrive twice, from 0 to 1.
    pub duplicate: f64,
    /// The maximum UDP payload, in bytes. Larger datagrams are lost.
    pub datagram_bytes_max: usize,
    /// The bandwidth; unlimited if `None`.
    pub bandwidth: Option<Bandwidth>,
}

/// The bandwidth of a link, and its queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bandwidth {
    /// Bits per second, including headers.
    pub bits_per_second: u64,
    /// The size of the queue, in bytes. Datagrams are lost while it is full.
    pub queue_bytes: usize,
    /// A policer has a token bucket of `queue_bytes` instead of a queue: it drops the same packets, but delays none.
    pub is_policer: bool,
}

impl Default for Link {
    fn default() -> Self {
        Self {
            latency: Duration::from_millis(10),
            jitter: Duration::ZERO,
            batch_delay: Duration::ZERO,
            loss: 0.0,
            loss_burst: 1,
            reorder: 0.0,
            reorder_delay: Duration::from_millis(20),
            second_line_delay: Duration::ZERO,
            duplicate: 0.0,
            // An Ethernet frame's 1,500 bytes, less the headers of IPv4 and UDP.
            datagram_bytes_max: 1472,
            bandwidth: None,
        }
    }
}

impl Link {
    /// Returns the link between two sockets of the same host.
    pub(super) fn local() -> Self {
        Self {
            latency: Duration::ZERO,
            datagram_bytes_max: 65_507,
            ..Self::default()
        }
    }

    /// Returns a link with this latency, and without loss.
    #[must_use]
    pub fn latency(latency: Duration) -> Self {
        Self {
            latency,
            ..Self::default()
        }
    }

    /// Sets the fraction of lost packets.
    #[must_use]
    pub fn lossy(self, loss: f64) -> Self {
        Self { loss, ..self }
    }

    /// Sets the mean number of datagrams that are lost in a row.
    #[must_use]
    pub fn in_bursts(self, loss_burst: u32) -> Self {
        Self { loss_burst, ..self }
    }

    /// Sets the longest time for which datagrams are collected.
    #[must_use]
    pub fn batching(self, batch_delay: Duration) -> Self {
        Self {
            batch_delay,
            ..self
        }
    }

    /// Sets the jitter.
    #[must_use]
    pub fn jittery(self, jitter: Duration) -> Self {
        Self { jitter, ..self }
    }

    /// Sets the fraction of reordered packets.
    #[must_use]
    pub fn reordering(self, reorder: f64) -> Self {
        Self { reorder, ..self }
    }

    /// Sets the maximum delay of reordered packets.
    #[must_use]
    pub fn late_by(self, reorder_delay: Duration) -> Self {
        Self {
            reorder_delay,
            ..self
        }
    }

    /// Sends datagrams alternately over two lines, of which the second takes longer by this time.
    #[must_use]
    pub fn bonded(self, second_line_delay: Duration) -> Self {
        Self {
            second_line_delay,
            ..self
        }
    }

    /// Sets the fraction of datagrams that arrive twice.
    #[must_use]
    pub fn duplicating(self, duplicate: f64) -> Self {
        Self { duplicate, ..self }
    }

    /// Sets the bandwidth.
    #[must_use]
    pub fn limited(self, bits_per_second: u64, queue_bytes: usize) -> Self {
        let bandwidth = Some(Bandwidth {
            bits_per_second,
            queue_bytes,
            is_policer: false,
        });
        Self { bandwidth, ..self }
    }

    /// Sets the bandwidth, which a policer enforces.
    #[must_use]
    pub fn policed(self, bits_per_second: u64, bucket_bytes: usize) -> Self {
        let bandwidth = Some(Bandwidth {
            bits_per_second,
            queue_bytes: bucket_bytes,
            is_policer: true,
        });
        Self { bandwidth, ..self }
    }

    /// Sets the maximum UDP payload, in bytes.
    #[must_use]
    pub fn narrow(self, datagram_bytes_max: usize) -> Self {
        Self {
            datagram_bytes_max,
            ..self
        }
    }
}

/// The arrival of a datagram and of its duplicate, in nanoseconds of virtual time.
pub type Arrivals = (u64, Option<u64>);

/// The state of a link. Each link has its own random numbers, so that they do not depend on the order in which two
/// hosts send at the same virtual time.
#[derive(Debug)]
pub struct LinkState {
    rng: StdRng,
    next: u64,
    /// The arrival of the last packet that was not reordered.
    last_arrival: u64,
    /// The time at which the queue will be empty.
    busy_until: u64,
    /// The time at which the current batch leaves.
    batch_until: u64,
    /// Whether the last datagram was lost at random.
    is_losing: bool,
    /// The time at which the last datagram was sent.
    last_sent: u64,
    /// Whether the last datagram took the second of two bonded lines.
    is_second_line: bool,
}

impl LinkState {
    /// Returns the state of an unused link between the hosts with these numbers.
    #[must_use]
    pub fn new(seed: u64, from: u64, to: u64) -> Self {
        let mut key = [0; 32];
        key[..8].copy_from_slice(&seed.to_le_bytes());
        key[8..16].copy_from_slice(&from.to_le_bytes());
        key[16..24].copy_from_slice(&to.to_le_bytes());
        Self {
            rng: StdRng::from_seed(key),
            next: 0,
            last_arrival: 0,
            busy_until: 0,
            batch_until: 0,
            is_losing: false,
            last_sent: 0,
            is_second_line: false,
        }
    }

    /// Returns the number for the next event of this link.
    pub(super) fn number(&mut self) -> u64 {
        self.next += 1;
        self.next
    }

    /// Returns when a datagram with `bytes` bytes of payload arrives.
    ///
    /// # Errors
    /// Returns why the datagram is lost.
    pub fn datagram(&mut self, link: &Link, now: u64, bytes: usize) -> Result<Arrivals, Action> {
        if bytes > link.datagram_bytes_max {
            return Err(Action::TooBig);
        }
        if self.loses(link, now) {
            return Err(Action::Lost);
        }
        let left = self.queue(link, now, bytes).ok_or(Action::QueueFull)?;
        let mut arrival = self.batch(link, left) + nanos(link.latency) + self.draw(link.jitter);
        if self.chance(link.reorder) {
            arrival += self.draw(link.reorder_delay);
        } else {
            arrival = arrival.max(self.last_arrival);
            self.last_arrival = arrival;
        }
        self.is_second_line = !self.is_second_line;
        if self.is_second_line {
            arrival += nanos(link.second_line_delay);
        }
        let duplicate = self
            .chance(link.duplicate)
            .then(|| arrival + self.draw(link.latency));
        Ok((arrival, duplicate))
    }

    /// Returns when a TCP segment arrives. Losses and a full queue only delay it.
    pub(super) fn segment(&mut self, link: &Link, now: u64, bytes: usize) -> u64 {
        let mut start = now;
        while self.chance(link.loss.min(0.9)) {
            start += nanos(RETRANSMISSION);
        }
        let left = self
            .queue(link, start, bytes)
            .unwrap_or(self.busy_until.max(start));
        let jitter = self.draw(link.jitter);
        let late = if self.chance(link.reorder) {
            self.draw(link.reorder_delay)
        } else {
            0
        };
        left + nanos(link.latency) + jitter + late
    }

    /// Returns when the last byte of a packet leaves the queue; `None` if the queue is full.
    fn queue(&mut self, link: &Link, now: u64, bytes: usize) -> Option<u64> {
        let Some(bandwidth) = link.bandwidth else {
            return Some(now);
        };
        let rate = u128::from(bandwidth.bits_per_second.max(1));
        let start = self.busy_until.max(now);
        let waiting = u128::from(start - now) * rate / 8 / 1_000_000_000;
        if waiting > bandwidth.queue_bytes as u128 {
            return None;
        }
        let bits = (bytes + HEADER_BYTES) as u128 * 8;
        let takes = u64::try_from(bits * 1_000_000_000 / rate).unwrap_or(u64::MAX / 4);
        self.busy_until = start.saturating_add(takes);
        Some(if bandwidth.is_policer {
            now
        } else {
            self.busy_until
        })
    }

    /// Returns when a datagram leaves with its batch. It opens one if none is open.
    fn batch(&mut self, link: &Link, now: u64) -> u64 {
        if link.batch_delay.is_zero() {
            return now;
        }
        if now > self.batch_until {
            self.batch_until = now + self.draw(link.batch_delay);
        }
        self.batch_until
    }

    /// Decides whether a datagram is lost, by Gilbert's model of two states.
    fn loses(&mut self, link: &Link, now: u64) -> bool {
        self.is_losing &= now < self.last_sent + nanos(BURST_GAP);
        self.last_sent = now;
        let burst = f64::from(link.loss_burst);
        self.is_losing = self.chance(if link.loss_burst <= 1 {
            link.loss
        } else if self.is_losing {
            1.0 - 1.0 / burst
        } else {
            link.loss / (1.0 - link.loss) / burst
        });
        self.is_losing
    }

    fn chance(&mut self, share: f64) -> bool {
        share > 0.0 && self.rng.random_bool(share.min(1.0))
    }

    fn draw(&mut self, bound: Duration) -> u64 {
        if bound.is_zero() {
            return 0;
        }
        self.rng.random_range(0..=nanos(bound))
    }
}

pub(super) fn nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Sends datagrams that take 1,000 bytes of the link, and returns their arrivals in microseconds.
    fn arrivals(link: &Link, count: u64, interval_micros: u64) -> Vec<Option<u64>> {
        let mut state = LinkState::new(1, 0, 1);
        let send =
            |index| state.datagram(link, index * interval_micros * 1000, 1000 - HEADER_BYTES);
        let sent = (0..count).map(send);
        sent.map(|sent| Some(sent.ok()?.0 / 1000)).collect()
    }

    #[test]
    fn a_queue_delays_what_a_policer_passes() {
        let line = || Link::latency(25 * MS);
        let queued = arrivals(&line().limited(8_000_000, 2_000), 4, 0);
        assert_eq!(queued, [Some(26_000), Some(27_000), Some(28_000), None]);
        let policed = arrivals(&line().policed(8_000_000, 2_000), 4, 0);
        assert_eq!(policed, [Some(25_000), Some(25_000), Some(25_000), None]);
    }

    #[test]
    fn bonded_lines_take_turns() {
        let link = Link::latency(15 * MS).bonded(10 * MS);
        let expected = [25_000, 16_000, 27_000, 18_000].map(Some);
        assert_eq!(arrivals(&link, 4, 1_000), expected);
    }

    #[test]
    fn bursts_keep_the_share_of_losses() {
        for burst in [1, 10] {
            let link = Link::default().lossy(0.02).in_bursts(burst);
            let arrivals = arrivals(&link, 200_000, 1);
            let runs = arrivals
                .split(Option::is_some)
                .filter(|run| !run.is_empty());
            let (runs, lost) = runs.fold((0, 0), |(runs, lost), run| (runs + 1, lost + run.len()));
            assert!((3_400..4_600).contains(&lost), "{burst}: {lost}");
            assert_eq!((lost + runs / 2) / runs, burst as usize);
        }
    }

    #[test]
    fn a_pause_ends_a_burst() {
        let link = Link::default().lossy(0.02).in_bursts(10);
        let arrivals = arrivals(&link, 20_000, 100_000);
        let longest = arrivals.split(Option::is_some).map(<[_]>::len).max();
        assert!(matches!(longest, Some(1..=2)), "{longest:?}");
    }

    #[test]
    fn batches_keep_the_order() {
        let link = Link::latency(Duration::ZERO).batching(30 * MS);
        let mut arrivals = Vec::from_iter(arrivals(&link, 15_000, 1_000).into_iter().flatten());
        assert!(arrivals.is_sorted());
        let mut delays = (0..).zip(&arrivals).map(|(index, at)| at - index * 1_000);
        assert!(delays.all(|micros| micros <= 30_000));
        arrivals.dedup();
        assert!((900..1_100).contains(&arrivals.len()), "{}", arrivals.len());
    }
}
