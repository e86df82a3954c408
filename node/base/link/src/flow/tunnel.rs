//! A hop of a flow to another node, and both sides of its dial.

use std::fmt::Display;
use std::task::{Context, Poll};

use bytes::Bytes;
use mesh_proto::close::ResetCode;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{Opened, Refused, sized_packet};
use mesh_quic::flow::{Datagrams, TunnelFlow};

use super::{FlowEnd, FlowError};
use crate::dial::EarlyBytes;
use crate::quic::{StreamError, TunnelSend, TunnelStream};

/// Returns the end of a flow whose dial was answered.
pub fn over(stream: TunnelStream) -> Box<dyn FlowEnd> {
    Box::new(TunnelFlow::new(stream))
}

/// Returns the bytes that follow the request of a flow, so that its first packet loses no round trip.
pub fn early_bytes(first: Option<&[u8]>) -> EarlyBytes<'static> {
    EarlyBytes::default().with_header(first.and_then(sized_packet).unwrap_or_default())
}

/// Counts a requested flow among those of its connection. `node` is this node in the refusal: "the agent a1".
pub fn admit(send: &mut TunnelSend, node: impl Display) -> Result<(), Refused> {
    send.admit_flow().map_err(|flows_max| {
        let message = format!(
            "{node} has {flows_max} UDP flows on this connection, three quarters of its quic.streams_max; raise that and restart it, or lower idle_timeout"
        );
        Refused::new(Reason::Overloaded, &message)
    })
}

/// Returns the answer that accepts a flow and permits datagrams.
pub fn opened(send: &mut TunnelSend) -> Opened {
    match send.set_flow(Datagrams::Permitted) {
        Some(number) => Opened::default().with_flow(number),
        None => Opened::default(),
    }
}

impl FlowEnd for TunnelFlow {
    fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, FlowError>> {
        Self::poll_recv(self, cx).map_err(|error| {
            if error == StreamError::Reset(ResetCode::Refused.code().into()) {
                FlowError::Refused
            } else {
                FlowError::Stream(error)
            }
        })
    }

    fn send(&mut self, packet: &[u8]) -> u64 {
        Self::send(self, packet)
    }

    fn flush(&mut self, cx: &mut Context<'_>) {
        Self::flush(self, cx);
    }

    fn take_dropped(&mut self) -> u64 {
        Self::take_dropped(self)
    }

    fn close(&mut self, error: Option<&FlowError>) {
        match error {
            None => self.finish(),
            Some(FlowError::Refused) => self.refuse(),
            // Dropping it resets the stream.
            Some(FlowError::Stream(_)) => {}
        }
    }
}
