//! Passes received packets to quinn-proto, in their order.

use std::time::Instant;

use quinn_proto::ConnectionEvent;

use super::State;
use crate::driver::drive::catch_panic;
use crate::driver::order::Arrival;
use crate::session::Head;

impl State {
    /// Handles a packet that has arrived, or lets it wait for earlier ones.
    pub(in crate::driver) fn receive(&mut self, now: Instant, head: Head, packet: ConnectionEvent) {
        self.last_received = now;
        let expected = self.order.expected();
        match expected.and_then(|expected| self.numbers.peek(head, expected)) {
            Some(number) => {
                self.order.insert(now, number, head.packet_bytes, packet);
                self.release(now);
            }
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

    fn handle_packet(&mut self, packet: ConnectionEvent, arrival: Arrival) {
        if self.is_broken {
            return;
        }
        self.is_broken = catch_panic(|| self.proto.handle_event(packet)).is_none();
        if let Some(number) = self.numbers.take_decrypted() {
            self.order.passed(number, arrival);
        }
        if let Some(flows) = &mut self.flows {
            flows.receive(&mut self.proto);
        }
    }
}
