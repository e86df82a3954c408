//! The UDP flows of a connection, and their datagrams.
//!
//! A *flow* tunnels the packets of one UDP client. It has a QUIC stream, which identifies it and lives as long as it
//! does. Its packets travel in QUIC datagrams if the peer permits that and they fit, and on the stream otherwise.
//!
//! quinn-proto sends all datagrams before any stream, from one queue, so one busy flow could starve the streams and all
//! other flows. Packets therefore wait here, in a queue for each flow. Datagrams and streams take *turns*: the flows
//! pass a limited amount to quinn-proto, one packet each in rotation, and the streams may then send as many bytes. If
//! the streams have nothing to send, their turn ends early.

use std::collections::{HashMap, VecDeque};
use std::task::{Context, Poll, Waker};
use std::time::Instant;

use bytes::Bytes;
use mesh_proto::flow::{BurstBudget, PacketQueue};
use mesh_proto::time::Time;
use mesh_proto::wire::{Packet, sized_packet};
use quinn::StreamId;
use rustc_hash::FxBuildHasher;

/// The bytes of datagrams that are passed to quinn-proto at once. Stream data waits behind about this much at most.
const TURN_BYTES: usize = 16 << 10;

/// The most bytes of received packets that wait for the tasks of their flows. Further packets are dropped.
const INCOMING_BYTES_MAX: usize = 2 << 20;

/// An empty queue of received packets keeps the memory for this many.
const INCOMING_PACKETS_KEPT: usize = 4;

/// The use of datagrams by a flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Datagrams {
    /// The flow uses no datagrams. All its packets travel on its stream.
    Unused,
    /// The flow receives datagrams, but sends none yet. The side that requests a flow begins in this state, because the
    /// peer's first datagrams can overtake the answer that permits them.
    Expected,
    /// The flow sends and receives datagrams.
    Permitted,
}

/// The flows of one connection, with their queues in both directions.
///
/// The flow's `SendStream` adds it with [`Self::set`], exchanges packets with [`Self::send`] and [`Self::poll_recv`],
/// and calls [`Self::remove`] when it is dropped. The endpoint's task calls [`Self::receive`] after each received
/// packet, [`Self::feed`] before each batch that it sends, and [`Self::sent`] after it.
#[derive(Default)]
pub(super) struct Flows {
    /// The flows by their [`number`].
    flows: HashMap<u32, Flow, FxBuildHasher>,
    /// The number of flows that the client and the server have opened, in this order.
    counts: [usize; 2],
    /// Whether the datagrams of the connection belong to flows. If not, they are left to `Connection::read_datagram`:
    /// between proxies, they carry gossip.
    has_datagrams: bool,
    /// The numbers of the flows with packets to send, each once, the next one first.
    ready: VecDeque<u32>,
    /// The bytes that the connection must still send before the datagrams have their next turn.
    credit_bytes: usize,
    /// The [`cost_bytes`] of the received packets in all flows.
    incoming_bytes: usize,
    /// Limits how many outgoing queues may grow beyond their usual size to hold a burst.
    bursts: BurstBudget,
    /// The origin of the [`Time`] values that the outgoing queues use. Set when a queue first needs the time.
    start: Option<Instant>,
}

/// The result of queueing a packet.
pub(crate) struct QueuedPacket {
    /// Whether the packet was queued as a datagram, and not for the stream.
    pub(crate) is_datagram: bool,
    /// The number of dropped packets: older ones that this one has displaced, or this one if it is too large.
    pub(crate) dropped: u64,
}

struct Flow {
    id: StreamId,
    datagrams: Datagrams,
    outgoing: PacketQueue,
    incoming: VecDeque<Bytes>,
    /// Received packets that were dropped, and not yet reported.
    dropped: u64,
    /// The task that waits for a received packet.
    reader: Option<Waker>,
}

/// Returns the number that identifies the flow of stream `id` in datagrams: the low 32 bits of the id.
pub(super) fn number(id: StreamId) -> u32 {
    u32::try_from(u64::from(id) & u64::from(u32::MAX)).unwrap_or_default()
}

/// Returns the memory that a received packet uses in its queue.
fn cost_bytes(payload: &[u8]) -> usize {
    payload.len() + size_of::<Bytes>()
}

impl Flows {
    /// Adds the flow of a stream, or changes its use of datagrams.
    ///
    /// Returns `false` and changes nothing if a much older flow has the same [`number`]. That can happen once the ids
    /// of streams exceed 32 bits.
    pub(super) fn set(&mut self, id: StreamId, datagrams: Datagrams) -> bool {
        let flow = self.flows.entry(number(id)).or_insert_with(|| {
            self.counts[id.initiator() as usize] += 1;
            Flow {
                id,
                datagrams,
                outgoing: PacketQueue::default(),
                incoming: VecDeque::new(),
                dropped: 0,
                reader: None,
            }
        });
        if flow.id == id {
            flow.datagrams = datagrams;
            self.has_datagrams |= datagrams != Datagrams::Unused;
        }
        let has_number = flow.id == id;
        self.assert_invariants();
        has_number
    }

    /// Returns the number of flows of the side that has opened stream `id`. The limit for the peer's flows applies to
    /// this count, so this side's own flows do not use it up.
    pub(super) fn count(&self, id: StreamId) -> usize {
        self.counts[id.initiator() as usize]
    }

    fn get(&mut self, id: StreamId) -> Option<&mut Flow> {
        self.flows.get_mut(&number(id)).filter(|flow| flow.id == id)
    }

    /// Removes the flow of stream `id`, if it has one, and drops its queued packets.
    pub(super) fn remove(&mut self, id: StreamId) {
        if self.get(id).is_some()
            && let Some(flow) = self.flows.remove(&number(id))
        {
            self.counts[id.initiator() as usize] -= 1;
            self.incoming_bytes -= flow
                .incoming
                .iter()
                .map(|payload| cost_bytes(payload))
                .sum::<usize>();
            if !flow.outgoing.is_empty() {
                self.ready.retain(|ready| *ready != number(id));
            }
        }
        self.assert_invariants();
    }

    /// Queues a packet as a datagram if the flow may send datagrams and the packet fits into `datagram_bytes_max`.
    /// Otherwise, it queues the packet in `for_stream`, which the caller writes to the flow's stream.
    pub(super) fn send(
        &mut self,
        id: StreamId,
        payload: &[u8],
        datagram_bytes_max: usize,
        for_stream: &mut PacketQueue,
        now: impl FnOnce() -> Instant,
    ) -> QueuedPacket {
        let now = || {
            let now = now();
            Time::since_start(now - *self.start.get_or_insert(now))
        };
        let packet = Packet {
            flow: number(id),
            payload,
        };

        if let Some(flow) = self.flows.get_mut(&packet.flow)
            && (flow.id, flow.datagrams) == (id, Datagrams::Permitted)
            && let Some(datagram) = packet.to_datagram(datagram_bytes_max)
        {
            if flow.outgoing.is_empty() {
                self.ready.push_back(packet.flow);
            }
            let dropped = flow.outgoing.push(datagram, &self.bursts, now);
            return QueuedPacket {
                is_datagram: true,
                dropped,
            };
        }

        // On the stream, a packet has a length prefix. One that is too large for it counts as one dropped packet.
        let dropped = sized_packet(payload)
            .map_or(1, |sized| for_stream.push(sized.into(), &self.bursts, now));
        QueuedPacket {
            is_datagram: false,
            dropped,
        }
    }

    /// Takes a received packet, and adds the number of dropped ones to `dropped`. If stream `id` has no flow, this
    /// stays pending and stores no waker.
    pub(super) fn poll_recv(
        &mut self,
        id: StreamId,
        cx: &Context<'_>,
        dropped: &mut u64,
    ) -> Poll<Bytes> {
        let Some(flow) = self.get(id) else {
            return Poll::Pending;
        };
        *dropped += std::mem::take(&mut flow.dropped);
        let Some(payload) = flow.incoming.pop_front() else {
            flow.incoming.shrink_to(INCOMING_PACKETS_KEPT);
            flow.reader = Some(cx.waker().clone());
            return Poll::Pending;
        };
        self.incoming_bytes -= cost_bytes(&payload);
        Poll::Ready(payload)
    }

    /// Moves the received datagrams from quinn-proto to their flows, and drops those that no flow expects. Call it
    /// after each packet, because quinn-proto's buffer is small.
    pub(super) fn receive(&mut self, proto: &mut quinn_proto::Connection) {
        while self.has_datagrams
            && let Some(datagram) = proto.datagrams().recv()
        {
            if let Some(Packet { flow, payload }) = Packet::from_datagram(&datagram)
                && let Some(flow) = self.flows.get_mut(&flow)
                && flow.datagrams != Datagrams::Unused
            {
                if self.incoming_bytes > INCOMING_BYTES_MAX {
                    flow.dropped += 1;
                } else {
                    self.incoming_bytes += cost_bytes(payload);
                    // Copied, because the datagram keeps the memory of several QUIC packets.
                    flow.incoming.push_back(Bytes::copy_from_slice(payload));
                }
                if let Some(reader) = flow.reader.take() {
                    reader.wake();
                }
            }
        }
    }

    pub(super) fn has_outgoing(&self) -> bool {
        !self.ready.is_empty()
    }

    /// Passes the next datagrams to quinn-proto, if it is their turn.
    pub(super) fn feed(&mut self, proto: &mut quinn_proto::Connection) {
        if self.credit_bytes > 0 {
            return;
        }

        let mut fed = 0;
        while fed < TURN_BYTES
            && let Some(number) = self.ready.pop_front()
        {
            let Some(Flow { outgoing, .. }) = self.flows.get_mut(&number) else {
                continue;
            };
            if let Some(datagram) = outgoing.pop() {
                fed += datagram.len();
                // Fails if the path's MTU has fallen since the packet was queued. It is then lost, as it would have
                // been on the path.
                let _ = proto.datagrams().send(datagram, true);
            }
            if outgoing.is_empty() {
                // Frees the memory of the queue, and its share of the budget for bursts.
                *outgoing = PacketQueue::default();
            } else {
                self.ready.push_back(number);
            }
        }

        // The next turn begins when the connection has sent these datagrams, and as many bytes of streams.
        self.credit_bytes = 2 * fed;
        self.assert_invariants();
    }

    /// Records packets that the connection has sent.
    pub(super) const fn sent(&mut self, bytes: usize) {
        self.credit_bytes = self.credit_bytes.saturating_sub(bytes);
    }

    /// Ends the turn of the streams early. The endpoint's task calls this when quinn-proto has nothing to send, because
    /// the datagrams would otherwise wait for stream data that may never come.
    pub(super) const fn end_turn(&mut self) {
        self.credit_bytes = 0;
    }

    fn assert_invariants(&self) {
        debug_assert_eq!(self.counts[0] + self.counts[1], self.flows.len());
        debug_assert!(self.ready.len() <= self.flows.len());
        debug_assert!(!self.flows.is_empty() || self.incoming_bytes == 0);
    }
}
