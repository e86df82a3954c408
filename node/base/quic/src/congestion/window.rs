//! Takes packets from quinn-proto within the congestion window, but bypasses quinn-proto's pacer.
//!
//! Connections are paced by `driver/pacer.rs`, so the pacer of quinn-proto must not delay them too. It has no off
//! switch, but it is inactive while the window is above 4 GiB. So for each batch of `driver/transmit.rs`,
//! [`SendWindow`] does this:
//!
//! 1. It computes how many packets certainly fit into the real window.
//! 2. It *lifts* the window: the controller pretends that it is unlimited.
//! 3. It requests at most that many packets from quinn-proto, and restores the window.
//!
//! quinn-proto owns the controller, so this file shares two flags with the controller's `window` method:
//!
//! - While `is_lifted` is set, that method returns [`UNLIMITED_WINDOW`].
//! - Each call of that method sets `was_asked`. Clearing the flag and reading it later shows whether quinn-proto had
//!   something to send, or whether the cached flags still belong to the connection's controller.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use quinn::congestion::Controller;
use quinn_proto::{Connection, Transmit};

use super::{Signals, UNLIMITED_WINDOW, signals};

/// The driver's view of the congestion window of one connection.
///
/// It caches the [`Signals`], the state that it shares with the connection's controller, because looking them up
/// allocates. There are none before the first poll, or over WebSocket, where the window is unlimited.
#[derive(Default)]
pub(crate) struct SendWindow(Option<Arc<Signals>>);

impl SendWindow {
    /// Like [`Connection::poll_transmit`], but without its pacing: writes at most `segments` datagrams into `packets`.
    /// It also records MTU probes and full-size packets for the controller.
    pub(crate) fn poll_transmit(
        &mut self,
        proto: &mut Connection,
        now: Instant,
        segments: usize,
        packets: &mut Vec<u8>,
    ) -> Option<Transmit> {
        let window = self.refresh_window(proto.congestion_state());
        // The window is unlimited over WebSocket, or if the driver has lifted it to send the close of the connection.
        // quinn-proto does not pace then, and there is no limit to enforce.
        let Some(signals) = self.0.as_ref().filter(|_| window < UNLIMITED_WINDOW) else {
            return proto.poll_transmit(now, segments, packets);
        };

        let mtu = proto.current_mtu();
        let in_flight = signals.in_flight.load(Relaxed);
        // quinn-proto sends only while the bytes in flight stay below the window, hence the extra byte.
        let free_packets = window.saturating_sub(in_flight + 1) / u64::from(mtu).max(1);

        // `refresh_window` has just queried the window itself. Only a query by quinn-proto must count for `was_asked`.
        signals.was_asked.store(false, Relaxed);

        // If no packet fits, the real window stays in force and quinn-proto decides. It knows which packets are exempt
        // from the window, such as those with only acknowledgements.
        signals.is_lifted.store(free_packets > 0, Relaxed);
        let segments = free_packets.min(segments as u64).max(1) as usize;
        let transmit = proto.poll_transmit(now, segments, packets);
        signals.is_lifted.store(false, Relaxed);

        let transmit = transmit?;
        if Self::is_probe(&transmit, mtu) {
            // quinn-proto counts an MTU probe as in flight, but does not report it to the controller, so it is added
            // here. The controller widens its window by `probe_bytes`, so that the probe takes no room from data.
            signals.in_flight.fetch_add(transmit.size as u64, Relaxed);
            signals.probe_bytes.store(transmit.size as u64, Relaxed);
        } else {
            // `AckWatch` tracks whether full-size packets are acknowledged, so it needs to know that one is on its way.
            // In a batch, `segment_size` is the size of one datagram, and `size` that of all.
            let packet_bytes = transmit.segment_size.unwrap_or(transmit.size);
            signals.full_size.sent(now, packet_bytes);
        }
        Some(transmit)
    }

    /// Returns whether `transmit` probes for a larger `mtu`. Only such a probe is a single datagram above the current
    /// MTU.
    pub(crate) fn is_probe(transmit: &Transmit, mtu: u16) -> bool {
        transmit.segment_size.is_none() && transmit.size > usize::from(mtu)
    }

    /// Returns whether quinn-proto queried the window in the last poll. It does so only if it has something to send.
    /// After a poll without packets, this distinguishes a full window from an idle connection.
    pub(crate) fn was_asked(&self) -> bool {
        self.0
            .as_ref()
            .is_some_and(|signals| signals.was_asked.load(Relaxed))
    }

    /// Returns the window of `controller` in bytes, and updates the cached signals if they belong to another
    /// controller.
    fn refresh_window(&mut self, controller: &dyn Controller) -> u64 {
        if let Some(signals) = &self.0 {
            signals.was_asked.store(false, Relaxed);
        }
        let window = controller.window();
        // quinn-proto builds another controller when the peer moves to a new IP address. A controller sets `was_asked`
        // in its own signals, so if the cached flag is still clear, the cache is empty or outdated.
        if !self.was_asked() {
            self.0 = signals(controller);
        }
        window
    }
}
