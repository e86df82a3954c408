//! Passes the received packets of one connection to quinn-proto, in the order of their numbers.
//!
//! The endpoint's task calls [`ConnectionInner::receive`] for each packet. On most paths the packet goes straight to quinn-proto.
//! On a path that reorders packets, it can first wait in the [sequencer](crate::driver::order) for the packets that it
//! has overtaken. The task calls [`State::release`] to end waits whose time is over.

use std::time::Instant;

use quinn_proto::ConnectionEvent;

use super::{ConnectionInner, State};
use crate::driver::order::Arrival;
use crate::session::Head;

impl ConnectionInner {
    /// Handles a packet that has arrived.
    ///
    /// `head` holds the first bytes of the packet, from which its number is read before it is decrypted.
    pub(in crate::driver) fn receive(
        &self,
        state: &mut State,
        now: Instant,
        head: Head,
        packet: ConnectionEvent,
    ) {
        state.coalescer.begin_packet(now, head.packet_bytes);
        state.receive(now, head, packet);

        // The coalescer must know the streams of each packet. Otherwise, the events of many packets are handled at once.
        if state.coalescer.due().is_some() {
            self.forward_events(state);
            if let Some(id) = state.coalescer.end_packet(now, state.stream_window_bytes) {
                state.wake_reader_now(id);
            }
            state.wake_ready_readers();
        }
    }
}

impl State {
    /// Passes a packet to quinn-proto, or lets it wait for earlier ones.
    fn receive(&mut self, now: Instant, head: Head, packet: ConnectionEvent) {
        self.last_received = now;
        // A header has only the last bytes of the packet's number, so `peek` completes it from the expected one.
        let expected = self.order.expected();
        match expected.and_then(|expected| self.numbers.peek(head, expected)) {
            Some(number) => {
                self.order.insert(now, number, head.packet_bytes, packet);
                self.release(now);
            }
            // The packet does not wait. Either the path keeps packets in order, so that `expected` is `None`, or `peek`
            // cannot read the number: the packet is too short or belongs to the handshake, or it is the first one after
            // the handshake.
            None => self.handle_packet(packet, Arrival::at(now)),
        }
    }

    /// Handles the packets that need not wait any longer. Returns whether there were any.
    pub(in crate::driver) fn release(&mut self, now: Instant) -> bool {
        let mut has_released = false;
        while let Some((packet, arrival)) = self.order.pop(now) {
            self.handle_packet(packet, arrival);
            has_released = true;
        }
        has_released
    }

    /// Passes one packet to quinn-proto.
    fn handle_packet(&mut self, packet: ConnectionEvent, arrival: Arrival) {
        // Until the reason for an end is in `ended`, a stateless reset would replace it.
        if self.proto.is_closed() && self.ended.is_none() {
            return;
        }
        self.proto.handle_event(packet);

        // The sequencer learns from the numbers which packets are late. There is a number only if the packet was
        // authentic and not part of the handshake, so forged packets cannot mislead it.
        if let Some(number) = self.numbers.take_decrypted() {
            self.order.passed(number, arrival);
            self.coalescer.numbered(number);
        }
        // Move the packet's datagrams to the queues of their tunnelled UDP flows. This cannot wait until all packets
        // are handled, because quinn-proto's buffer for datagrams is small and would overflow.
        if let Some(flows) = &mut self.flows {
            flows.receive(&mut self.proto);
        }
    }
}
