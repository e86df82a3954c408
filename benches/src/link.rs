//! A link of the simulator, applied to real packets.
//!
//! [`Wire`] holds the packets of one direction. [`tun`] has two of them between two network namespaces, and [`udp`]
//! between two sockets. [`frames`] is a link of the kernel instead.

pub(crate) mod frames;
pub(crate) mod health;
pub(crate) mod namespace;
pub(crate) mod timer;
pub(crate) mod tun;
pub(crate) mod udp;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use mesh_harness::sim::{Action, HEADER_BYTES, Link, LinkState};

/// A packet is late if it leaves the emulator this long after its time. Coarse timers have a resolution of a millisecond.
const LATE: Duration = Duration::from_millis(5);

/// The packets of a [`Wire`] so far.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(crate) struct WireCounts {
    /// The bytes of all packets that were sent, whether they arrived or not.
    pub(crate) sent_bytes: u64,
    /// Packets that the queue or the policer has dropped.
    pub(crate) queue_drops: u64,
    /// Packets that have left the wire, and those of them that were [`LATE`].
    pub(crate) delivered: u64,
    pub(crate) late: u64,
    /// Packets that the receiving device did not accept.
    pub(crate) refused: u64,
}

/// One direction of a link. It does not read the clock; times are passed as arguments.
#[derive(Debug)]
pub(crate) struct Wire {
    state: LinkState,
    /// When the first packet was sent.
    began: Option<Instant>,
    in_transit: VecDeque<(Instant, Vec<u8>)>,
    pub(crate) counts: WireCounts,
}

impl Wire {
    pub(crate) fn new(seed: u64) -> Self {
        Self {
            state: LinkState::new(seed, 0, 1),
            began: None,
            in_transit: VecDeque::new(),
            counts: WireCounts::default(),
        }
    }

    /// Sends a packet over `link`, which may lose it. Its length counts as that of a whole IP packet.
    pub(crate) fn push(&mut self, link: &Link, now: Instant, packet: &[u8]) {
        let began = *self.began.get_or_insert(now);
        let nanos = (now - began).as_nanos() as u64;
        let bytes = packet.len().saturating_sub(HEADER_BYTES);
        self.counts.sent_bytes += packet.len() as u64;
        let arrival = match self.state.datagram(link, nanos, bytes) {
            Ok((arrival, _)) => arrival,
            Err(action) => {
                self.counts.queue_drops += u64::from(matches!(action, Action::QueueFull));
                return;
            }
        };
        let arrives_at = began + Duration::from_nanos(arrival);
        // Packets are usually appended. Late ones are inserted where they arrive.
        let ahead = self.in_transit.iter().rev();
        let passed = ahead.take_while(|(at, _)| *at > arrives_at).count();
        let place = self.in_transit.len() - passed;
        self.in_transit.insert(place, (arrives_at, packet.to_vec()));
    }

    /// When the next packet arrives.
    pub(crate) fn next_at(&self) -> Option<Instant> {
        self.in_transit.front().map(|(at, _)| *at)
    }

    /// Returns the next packet, if it has arrived.
    pub(crate) fn pop(&mut self, now: Instant) -> Option<Vec<u8>> {
        let delay = now.checked_duration_since(self.next_at()?)?;
        self.counts.delivered += 1;
        self.counts.late += u64::from(delay > LATE);
        self.in_transit.pop_front().map(|(_, packet)| packet)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link() -> Link {
        Link::latency(Duration::from_millis(25)).limited(8_000_000, 100_000)
    }

    #[test]
    fn packets_are_delayed_and_sent_one_after_the_other() {
        let (mut wire, now) = (Wire::new(1), Instant::now());
        wire.push(&link(), now, &[1; 1000]);
        wire.push(&link(), now, &[2; 1000]);
        // At one megabyte per second, a thousand bytes take one millisecond.
        let first = now + Duration::from_millis(26);
        assert_eq!(wire.next_at(), Some(first));
        assert_eq!(wire.pop(first - Duration::from_nanos(1)), None);
        assert_eq!(wire.pop(first), Some(vec![1; 1000]));
        assert_eq!(wire.pop(first), None);
        assert_eq!(wire.next_at(), Some(first + Duration::from_millis(1)));
    }

    #[test]
    fn drops_and_late_deliveries_are_counted() {
        let link = link().limited(8_000_000, 2_000);
        let (mut wire, now) = (Wire::new(1), Instant::now());
        for _ in 0..4 {
            wire.push(&link, now, &[0; 1000]);
        }
        // They are due after 26, 27 and 28 ms.
        while wire.pop(now + Duration::from_millis(32)).is_some() {}
        let counts = WireCounts {
            sent_bytes: 4_000,
            queue_drops: 1,
            delivered: 3,
            late: 1,
            refused: 0,
        };
        assert_eq!(wire.counts, counts);
    }

    #[test]
    fn late_packets_are_overtaken() {
        let link = link().reordering(0.5);
        let (mut wire, now) = (Wire::new(1), Instant::now());
        for number in 0..200 {
            wire.push(&link, now, &[number; 100]);
        }
        let end = now + Duration::from_secs(1);
        let arrived: Vec<u8> = std::iter::from_fn(|| wire.pop(end))
            .map(|packet| packet[0])
            .collect();
        assert_eq!(arrived.len(), 200);
        let (on_time, late): (Vec<_>, Vec<_>) =
            arrived.windows(2).partition(|pair| pair[0] < pair[1]);
        assert!(on_time.len() > 20 && late.len() > 20, "{arrived:?}");
    }
}
