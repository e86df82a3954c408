//! Reads the socket of an endpoint, and passes the packets to their connections.
//!
//! This is the receiving step of each turn (one poll) of the [`Driver`]. Received bytes come in three units:
//!
//! | unit | meaning |
//! |---|---|
//! | *message* | one buffer that the socket fills. The kernel may join many packets of one sender in it (UDP GRO) |
//! | *piece* | consecutive packets of a message that are copied into one allocation |
//! | *packet* | one UDP datagram, as quinn-proto handles it |
//!
//! A WebSocket returns each of its messages in an allocation of its own. A message with one packet, as a busy connection
//! sends them, is used as a piece without a copy.

use std::io::{self, IoSliceMut};
use std::net::IpAddr;
use std::sync::{Arc, MutexGuard};
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use quinn::udp::RecvMeta;
use quinn_proto::{DatagramEvent, EcnCodepoint};

use super::{Driver, after_packets, catch_panic};
use crate::driver::PATH_REPLACED;
use crate::driver::connection::{ConnectionInner, State};
use crate::driver::transmit::respond;
use crate::session::Head;

/// The most messages that one call receives.
///
/// With more messages, writes to the sockets behind the streams would be larger. But other connections would wait
/// longer for their turn, and each stream would use more memory, because it keeps space for the most packets that ever
/// waited in it.
const MESSAGES: usize = 3;

/// Buffer size for each message, in bytes. Joined packets never exceed the size of a UDP datagram.
const MESSAGE_BYTES: usize = 64 << 10;

/// The most bytes in a piece, unless a single packet is larger.
///
/// A piece stays in memory until its last packet is read. If the packets belong to many streams, of which one is not
/// read, that stream holds up to five times its unread data. With one piece for the whole message, it would hold forty
/// times as much.
const PIECE_BYTES: usize = 8 << 10;

/// A turn stops reading once it has received this many bytes.
const TURN_BYTES: usize = 48 << 10;
/// The most receive calls in a turn. Many network devices join no packets. With only one call in a turn, every three
/// packets would then cost an acknowledgement, and a write for each of their streams.
const TURN_CALLS: usize = 16;

/// The most messages of a WebSocket that one call receives. They have as many bytes as [`MESSAGES`] of UDP.
const WEBSOCKET_MESSAGES: usize = 12;

/// A socket that returns its packets in allocations of their own, instead of copying them into the caller's buffers.
pub(crate) trait MessageSource: Send + Sync {
    /// Like [`quinn::AsyncUdpSocket::poll_recv`]. Fills the first of the empty `messages`, and returns their number.
    fn poll_messages(
        &self,
        cx: &mut Context<'_>,
        messages: &mut [(RecvMeta, BytesMut)],
    ) -> Poll<io::Result<usize>>;
}

impl Driver {
    /// Receives packets, and wakes the tasks that wait for them. Returns whether there were any, in which case
    /// another turn follows.
    pub(super) fn receive(&self, cx: &mut Context<'_>, buffer: &mut Vec<u8>) -> io::Result<bool> {
        let mut calls = 0;
        let mut bytes = 0;
        while calls < TURN_CALLS
            && bytes < TURN_BYTES
            && let Poll::Ready(more) = self.poll_messages(cx, buffer)?
        {
            calls += 1;
            bytes += more;
        }

        if calls > 0 {
            // There may be more packets, so this task must be woken in any case.
            cx.waker().wake_by_ref();
        }
        Ok(calls > 0)
    }

    /// Receives from the socket once, and handles the packets. Returns the number of received bytes.
    fn poll_messages(&self, cx: &mut Context<'_>, buffer: &mut Vec<u8>) -> Poll<io::Result<usize>> {
        let received = match &self.shared.websocket {
            Some(websocket) => self.poll_websocket(cx, &**websocket),
            None => self.poll_udp(cx, buffer),
        };
        Poll::Ready(match ready!(received) {
            // An ICMP message causes this error. Anyone can forge one, so it must not end the endpoint.
            Err(error) if error.kind() == io::ErrorKind::ConnectionReset => Ok(0),
            // The socket has a new path, such as a new WebSocket. Pings reveal which packets were lost on the old one.
            Err(error) if error.kind() == PATH_REPLACED => {
                self.shared.ping_all();
                Ok(0)
            }
            result => result,
        })
    }

    fn poll_websocket(
        &self,
        cx: &mut Context<'_>,
        websocket: &dyn MessageSource,
    ) -> Poll<io::Result<usize>> {
        let mut messages: [(RecvMeta, BytesMut); WEBSOCKET_MESSAGES] = Default::default();
        let received = ready!(websocket.poll_messages(cx, &mut messages))?;

        let messages = &mut messages[..received];
        let bytes = messages.iter().map(|(meta, _)| meta.len).sum();
        let mut all_pieces = messages.iter_mut().flat_map(|(meta, packets)| {
            let is_one_packet = packets.len() <= meta.stride;
            let whole =
                (is_one_packet && is_answerable(meta)).then(|| (&*meta, std::mem::take(packets)));
            let copies = (!is_one_packet)
                .then(|| pieces(meta, packets))
                .into_iter()
                .flatten();
            whole
                .into_iter()
                .chain(copies.map(|(meta, piece)| (meta, BytesMut::from(piece))))
        });
        self.handle_pieces(&mut all_pieces);
        Poll::Ready(Ok(bytes))
    }

    fn poll_udp(&self, cx: &mut Context<'_>, buffer: &mut Vec<u8>) -> Poll<io::Result<usize>> {
        if buffer.is_empty() {
            // The allocator returns zeroed pages, so that unused parts of the buffer use no memory.
            *buffer = vec![0; MESSAGES * MESSAGE_BYTES];
        }
        let mut metas = [RecvMeta::default(); MESSAGES];
        let mut slices: [IoSliceMut<'_>; MESSAGES] = {
            let mut messages = buffer.chunks_mut(MESSAGE_BYTES);
            std::array::from_fn(|_| IoSliceMut::new(messages.next().unwrap_or_default()))
        };
        let received = ready!(self.shared.socket.poll_recv(cx, &mut slices, &mut metas))?;

        let messages = metas.iter().zip(&slices).take(received);
        let pieces = messages.flat_map(|(meta, slice)| pieces(meta, slice));
        self.handle_pieces(&mut pieces.map(|(meta, piece)| (meta, BytesMut::from(piece))));
        Poll::Ready(Ok(metas.iter().take(received).map(|meta| meta.len).sum()))
    }

    /// Passes each packet of `pieces` to its connection, or to the endpoint.
    fn handle_pieces(&self, pieces: &mut dyn Iterator<Item = (&RecvMeta, BytesMut)>) {
        let socket = &*self.shared.socket;
        let now = self.shared.runtime.now();
        let mut endpoint = self.shared.lock();
        let endpoint = &mut *endpoint;
        // The connection of the last packet, with its handle and its lock. It stays locked, because the next packet
        // probably belongs to it too.
        let mut current: Option<(usize, &Arc<ConnectionInner>, MutexGuard<'_, State>)> = None;
        // The buffer for packets that the endpoint sends itself, such as a refusal or a stateless reset.
        let mut answer = Vec::new();
        for (meta, mut piece) in pieces {
            while !piece.is_empty() {
                // `stride` is the size of each packet in the message; only the last one may be shorter.
                let packet = piece.split_to(meta.stride.clamp(1, piece.len()));
                // quinn-proto consumes the packet, so its first bytes are copied. The connection reads the packet's
                // number from them, to put reordered packets back in order.
                let head = Head::of(&packet);
                let ecn = meta.ecn.and_then(|ecn| EcnCodepoint::from_bits(ecn as u8));
                let event =
                    endpoint
                        .proto
                        .handle(now, meta.addr, meta.dst_ip, ecn, packet, &mut answer);

                match event {
                    // quinn-proto has dropped the packet, or keeps it for a connection that is not accepted yet.
                    None => {}
                    Some(DatagramEvent::ConnectionEvent(handle, event)) => {
                        if current
                            .as_ref()
                            .is_none_or(|(index, ..)| *index != handle.0)
                        {
                            finish_events(current.take());
                            let connection = endpoint.connections.get(handle);
                            current = connection
                                .map(|connection| (handle.0, connection, connection.lock()));
                        }
                        if let Some((_, connection, state)) = &mut current {
                            unless_broken(state, |state| {
                                connection.receive(state, now, head, event);
                            });
                        }
                    }
                    Some(DatagramEvent::NewConnection(incoming)) => {
                        if endpoint.closed.is_some() {
                            let transmit = endpoint.proto.refuse(incoming, &mut answer);
                            respond(socket, &transmit, &answer);
                        } else {
                            endpoint.incoming.push_back((now, incoming));
                            self.shared.incoming.notify_waiters();
                        }
                    }
                    Some(DatagramEvent::Response(transmit)) => {
                        respond(socket, &transmit, &answer);
                    }
                }
                answer.clear();
            }
        }

        finish_events(current);
    }
}

/// Splits a message into pieces of whole packets. A message that cannot be answered has no pieces, so it is dropped.
fn pieces<'a>(
    meta: &'a RecvMeta,
    message: &'a [u8],
) -> impl Iterator<Item = (&'a RecvMeta, &'a [u8])> {
    let bytes = if is_answerable(meta) { meta.len } else { 0 };
    let packet_bytes = meta.stride.max(1);
    let piece_bytes = packet_bytes * (PIECE_BYTES / packet_bytes).max(1);
    message[..bytes]
        .chunks(piece_bytes)
        .map(move |piece| (meta, piece))
}

/// Returns whether a reply to this message can be sent. Above all, its source and its destination must be unicast.
///
/// For a reply with other addresses, the kernel returns the same error as for unsupported batches, and quinn-udp would
/// then send all packets one by one. An unauthenticated client could thus slow down all connections with one packet.
fn is_answerable(meta: &RecvMeta) -> bool {
    let is_host = |address: IpAddr| match address.to_canonical() {
        IpAddr::V4(ip) => !(ip.is_unspecified() || ip.is_broadcast() || ip.is_multicast()),
        IpAddr::V6(ip) => !(ip.is_unspecified() || ip.is_multicast()),
    };
    // A reply from a link-local address reaches only hosts on the same link.
    let is_link_local =
        |address: IpAddr| matches!(address, IpAddr::V6(ip) if ip.is_unicast_link_local());
    meta.addr.port() != 0
        && is_host(meta.addr.ip())
        && meta.dst_ip.is_none_or(|own| {
            is_host(own) && (!is_link_local(own) || is_link_local(meta.addr.ip()))
        })
}

/// Wakes the tasks of the connection that has received the last packets, if there is one, and unlocks it.
fn finish_events(served: Option<(usize, &Arc<ConnectionInner>, MutexGuard<'_, State>)>) {
    if let Some((_, connection, mut state)) = served {
        unless_broken(&mut state, |state| after_packets(connection, state));
        // The next turn sends the acknowledgements, unless they wait for further packets.
        if state.coalescer.take_urgent() || state.order.due().is_some() || state.is_broken {
            connection.wake_driver();
        }
    }
}

/// Runs `work` on a connection that is not broken. A panic in `work` marks the connection as broken. [`finish_events`]
/// then queues it, and the next turn discards it.
fn unless_broken(state: &mut State, work: impl FnOnce(&mut State)) {
    if !state.is_broken {
        state.is_broken = catch_panic(|| work(state)).is_none();
    }
}
