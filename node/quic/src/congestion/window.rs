//! Takes packets from quinn-proto within the congestion window, but past its pacer.
//!
//! That pacer has no setting. It is only off while the window is above 4 GiB, so the window is lifted for as many packets
//! as certainly fit into it.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use quinn::congestion::Controller;
use quinn_proto::{Connection, Transmit};

use super::{Signals, UNLIMITED_WINDOW, signals};

/// The driver's view of the window of one connection.
#[derive(Default)]
pub(crate) struct SendWindow(Option<Arc<Signals>>);

impl SendWindow {
    /// Like [`Connection::poll_transmit`].
    pub(crate) fn poll_transmit(
        &mut self,
        proto: &mut Connection,
        now: Instant,
        segments: usize,
        packets: &mut Vec<u8>,
    ) -> Option<Transmit> {
        let window = self.bytes(proto.congestion_state());
        let Some(signals) = self.0.as_ref().filter(|_| window < UNLIMITED_WINDOW) else {
            return proto.poll_transmit(now, segments, packets);
        };
        let mtu = proto.current_mtu();
        let in_flight = signals.in_flight.load(Relaxed);
        let room = window.saturating_sub(in_flight + 1) / u64::from(mtu).max(1);
        signals.was_asked.store(false, Relaxed);
        // Without room, quinn-proto decides: it knows which packets count.
        signals.is_lifted.store(room > 0, Relaxed);
        let segments = room.min(segments as u64).max(1) as usize;
        let transmit = proto.poll_transmit(now, segments, packets);
        signals.is_lifted.store(false, Relaxed);
        let transmit = transmit?;
        if Self::is_probe(&transmit, mtu) {
            // quinn-proto counts it as in flight, but does not report it to the controller.
            signals.in_flight.fetch_add(transmit.size as u64, Relaxed);
            signals.probe_bytes.store(transmit.size as u64, Relaxed);
        } else {
            let packet_bytes = transmit.segment_size.unwrap_or(transmit.size);
            signals.full_size.sent(now, packet_bytes);
        }
        Some(transmit)
    }

    /// Returns whether `transmit` probes for a larger `mtu`.
    pub(crate) fn is_probe(transmit: &Transmit, mtu: u16) -> bool {
        transmit.segment_size.is_none() && transmit.size > usize::from(mtu)
    }

    /// Returns whether the last poll had something to send, because only then does quinn-proto ask for the window.
    pub(crate) fn was_asked(&self) -> bool {
        self.0.as_ref().is_some_and(|it| it.was_asked.load(Relaxed))
    }

    fn bytes(&mut self, controller: &dyn Controller) -> u64 {
        if let Some(signals) = &self.0 {
            signals.was_asked.store(false, Relaxed);
        }
        let window = controller.window();
        // quinn-proto builds another controller when the peer moves to a new IP address.
        if !self.was_asked() {
            self.0 = signals(controller);
        }
        window
    }
}
