//! Sends the packets of a connection in batches.
//!
//! The [endpoint's task](super::drive) calls [`send`] whenever it serves a connection. A *batch* is a series of packets
//! that the socket takes in one call (UDP GSO). Its size is limited by that of a UDP datagram, by the socket, by the
//! congestion window, by the [pacer](super::pacer), and by the [schedule](super::schedule), which shortens batches so
//! that small writes wait less.

use std::io;
use std::time::{Duration, Instant};

use mesh_proto::transport_selection::PacketTransport;
use mesh_proto::wire::websocket::MESSAGE_BYTES_MAX;
use quinn::{AsyncUdpSocket, udp};
use quinn_proto::Transmit;

use super::connection::State;
use super::pacer::Pace;
use super::peer_load::Totals;
use crate::congestion::{self, SendWindow};
use crate::log_target;
use crate::session::poll_padded;

/// Maximum bytes in one send call: the size of a UDP datagram, less some space for IP options.
const DATAGRAM_BYTES_MAX: usize = 65_000;

/// Maximum packets in one send call.
///
/// A receiver reads up to three batches at once, so 3 * 42 = 126 packets can wait in one of its streams. That stays
/// just below 128, at which the stream's buffer would double in size.
const PACKETS_MAX: usize = 42;

/// Bytes that a connection may send in one turn (one poll of the endpoint's task) before others have theirs: three full
/// calls.
const BYTES_PER_TURN: usize = 192 << 10;

/// Packets that did not fit into the kernel's send buffer.
pub(super) struct Unsent {
    transmit: Transmit,
    packets: Vec<u8>,
}

/// How far [`send`] got with the pending packets of a connection.
pub(super) enum Sent {
    /// Nothing more can leave now. New data, a received packet or a deadline queues the connection again.
    All,
    /// There may be more to send, but other connections have their turn first.
    More,
    /// The kernel's send buffer is full.
    Blocked,
}

/// Sends the pending packets of a connection, until it has used its share of this turn.
///
/// `timer_delay` is how late the endpoint's timer usually fires. `packets` is the buffer in which each batch is built.
pub(super) fn send(
    state: &mut State,
    socket: &dyn AsyncUdpSocket,
    transport: PacketTransport,
    now: Instant,
    timer_delay: Duration,
    packets: &mut Vec<u8>,
) -> Sent {
    // The connection waits briefly, so that many short writes share a packet. A close does not wait.
    if state.schedule.is_collecting(now) && !state.proto.is_closed() {
        return Sent::All;
    }

    // A batch that the kernel could not take earlier leaves before any new one.
    if let Some(unsent) = state.unsent.take()
        && !try_send(socket, &unsent.transmit, &unsent.packets)
    {
        state.unsent = Some(unsent);
        return Sent::Blocked;
    }

    // Report recent small writes to the congestion controller. It keeps its window smaller for them, so that they wait
    // behind less bulk data.
    let min_rtt = state.min_rtt();
    if let Some(small_writes) = state.schedule.begin_turn(now, min_rtt) {
        congestion::set_yielding(state.proto.congestion_state(), small_writes);
    }

    // Also report whether the peer sends bulk data, because that delays the peer's acknowledgements.
    let totals = || {
        let stats = state.proto.stats();
        Totals {
            sent: stats.udp_tx.bytes,
            received: stats.udp_rx.bytes,
        }
    };
    if let Some(is_sending) = state.peer_load.update(now, totals) {
        congestion::set_peer_sending(state.proto.congestion_state(), is_sending);
    }

    // Two kinds of work wait until quinn-proto has nothing to send: streams that request a lane (a further flow-control
    // window), and the queued datagrams of tunnelled UDP flows. `use_idle_path` then starts them.
    let lanes = state.lanes.as_ref();
    let has_lane_requests = lanes.is_some_and(|lanes| lanes.outgoing.has_requests());
    let has_work_for_idle_path = has_lane_requests || state.flows.is_some();
    let pace = Pace::of(&state.proto, timer_delay);
    let batch_bytes = match transport {
        PacketTransport::Udp => DATAGRAM_BYTES_MAX,
        PacketTransport::WebSocket => adapt_to_websocket(state, now),
    };
    let mtu = state.proto.current_mtu();
    // If the path drops our full-size packets but delivers small ones, the peer still gets our acknowledgements and
    // considers the path healthy. Padding all packets to full size makes it notice the failure too. The close stays
    // small, so that it still arrives.
    let is_padded = state.silence.pads_all_packets() && !state.proto.is_closed();

    let mut sent = 0;
    while sent < BYTES_PER_TURN {
        let pacer_allowance = state.pacer.packets(now, pace);
        // The pacer's deadline queues the connection again. A close leaves without waiting for it.
        if pacer_allowance == 0 && !state.proto.is_closed() {
            return Sent::All;
        }
        let segments = (batch_bytes / usize::from(mtu).max(1))
            .min(state.schedule.batch(PACKETS_MAX))
            .min(socket.max_transmit_segments())
            .min(pacer_allowance);
        packets.clear();
        if let Some(flows) = &mut state.flows {
            // Pass queued datagrams to quinn-proto, unless the streams have not had their share of the path yet.
            flows.feed(&mut state.proto);
        }

        let State { window, proto, .. } = state;
        let transmit = if is_padded {
            poll_padded(packets, |packets| {
                window.poll_transmit(proto, now, 1, packets)
            })
        } else {
            window.poll_transmit(proto, now, segments.max(1), packets)
        };
        let Some(transmit) = transmit else {
            // No packets wait for the pacer, so it must not treat the pause that follows as time to make up for.
            state.pacer.sent(0);
            // quinn-proto reads the congestion window only if it has data. That separates an idle connection from one
            // whose window is full.
            let is_idle = has_work_for_idle_path && !state.window.was_asked();
            return if is_idle && use_idle_path(state, now) {
                Sent::More
            } else {
                Sent::All
            };
        };

        if let Some(flows) = &mut state.flows {
            flows.sent(transmit.size);
        }
        // A probe for a larger MTU does not count against the pace.
        if !SendWindow::is_probe(&transmit, mtu) {
            state.pacer.sent(transmit.size);
        }
        state.schedule.sent(transmit.size as u64);

        if !try_send(socket, &transmit, packets) {
            debug_assert!(state.unsent.is_none(), "an earlier batch would be lost");
            state.unsent = Some(Unsent {
                packets: packets[..transmit.size].to_vec(),
                transmit,
            });
            return Sent::Blocked;
        }
        sent += transmit.size;
        // While bulk data yields to small writes, a turn has only one batch, so that their tasks can run sooner.
        if state.schedule.is_yielding() {
            break;
        }
    }
    Sent::More
}

/// Lets the packets of a busy connection over a WebSocket grow. Returns the most bytes of a batch.
///
/// Large packets and batches save much CPU time. But nothing can overtake them, and a WebSocket has no pacer that would
/// shorten the batches on a slow link. A batch is therefore one message unless the connection is busy. Packets cannot
/// shrink again, so they grow only after the link has shown its rate for a while.
fn adapt_to_websocket(state: &mut State, now: Instant) -> usize {
    if !state.schedule.is_busy() {
        return MESSAGE_BYTES_MAX;
    }
    if state.schedule.has_long_been_busy() && state.min_rtt_before_growth.is_none() {
        // quinn-proto has no setter for the size of packets. `path_changed` restores `initial_mtu`, but also forgets the
        // round-trip times. The new samples would include the queue of the busy link.
        state.min_rtt_before_growth = Some(state.proto.min_rtt());
        state.proto.path_changed(now);
    }

    // While bulk data yields to small writes, a batch shrinks by the same share as one over UDP.
    let shortened = DATAGRAM_BYTES_MAX * state.schedule.batch(PACKETS_MAX) / PACKETS_MAX;
    shortened.max(MESSAGE_BYTES_MAX)
}

/// Uses a connection on which quinn-proto has nothing to send: lets the [datagrams](super::flows) go next, and opens a
/// [lane](super::lanes) for a stream whose window is full. Returns whether there is more to send now.
fn use_idle_path(state: &mut State, now: Instant) -> bool {
    let has_datagrams = state.flows.as_mut().is_some_and(|flows| {
        flows.end_turn();
        flows.has_outgoing()
    });
    // A lane is opened only on an idle connection. quinn-proto sends all lanes round-robin, so with a backlog they
    // would all arrive late.
    state.open_lane(now) || has_datagrams
}

/// Sends one packet that the peer must acknowledge, even if lost packets fill the congestion window.
///
/// The endpoint's task calls this when [`super::silence`] wants to know whether the path still works. That module also
/// decides whether the packet is padded, to test that packets of full size arrive.
pub(super) fn send_probe(
    state: &mut State,
    socket: &dyn AsyncUdpSocket,
    now: Instant,
    packets: &mut Vec<u8>,
) {
    let State { silence, proto, .. } = state;
    let is_padded = silence.begin_probe(proto.congestion_state()) && !proto.is_closed();

    proto.ping();
    congestion::lift_window(proto.congestion_state(), true);
    packets.clear();
    let transmit = if is_padded {
        poll_padded(packets, |packets| proto.poll_transmit(now, 1, packets))
    } else {
        proto.poll_transmit(now, 1, packets)
    };
    if let Some(transmit) = transmit {
        // If the kernel's send buffer is full, the packet counts as lost.
        let _ = try_send(socket, &transmit, packets);
        silence.probed(now, transmit.size);
    }
    congestion::lift_window(proto.congestion_state(), false);
}

/// Passes a batch to the socket. Returns `false` if the kernel's send buffer is full, so that the caller can repeat it.
/// After any other error, this returns `true`, and QUIC treats the packets as lost.
fn try_send(socket: &dyn AsyncUdpSocket, transmit: &Transmit, packets: &[u8]) -> bool {
    let transmit = udp::Transmit {
        destination: transmit.destination,
        ecn: transmit
            .ecn
            .and_then(|ecn| udp::EcnCodepoint::from_bits(ecn as u8)),
        contents: &packets[..transmit.size],
        segment_size: transmit.segment_size,
        src_ip: transmit.src_ip,
    };
    match socket.try_send(&transmit) {
        Ok(()) => true,
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => false,
        Err(error) => {
            tracing::debug!(target: log_target::QUIC, %error, remote = %transmit.destination, "cannot send packets");
            true
        }
    }
}

/// Sends a response of the endpoint itself, such as a refusal or a Retry packet. It is dropped if the kernel's send
/// buffer is full, because the client repeats its packet.
pub(super) fn respond(socket: &dyn AsyncUdpSocket, transmit: &Transmit, packets: &[u8]) {
    let _ = try_send(socket, transmit, packets);
}
