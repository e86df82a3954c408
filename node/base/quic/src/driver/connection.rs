//! The shared state of a connection, and the events that change it.
//!
//! Three kinds of owners share a [`ConnectionInner`]: the application's handles ([`Connecting`], [`Connection`]), the
//! streams, and the [endpoint's task](super::drive). Handles and streams change the state, and store a waker in it if
//! they must wait. The endpoint's task passes packets to quinn-proto, and wakes them in
//! [`ConnectionInner::forward_events`].

mod connecting;
mod handle;
mod receive;
mod streams;

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::{Duration, Instant};

use bytes::Bytes;
use mesh_proto::transport_selection::PacketTransport;
use mesh_proto::wire::clean_message;
use quinn::{ConnectionError, Runtime, StreamId, VarInt};
use quinn_proto::{ConnectionEvent, ConnectionHandle, Event, StreamEvent};
use rustc_hash::FxBuildHasher;
use tokio::sync::Notify;

pub use self::connecting::Connecting;
pub use self::handle::Connection;
pub(crate) use self::handle::WeakConnection;
use super::coalesce::Coalescer;
use super::flows::Flows;
use super::lanes::Lanes;
use super::order::Sequencer;
use super::pacer::Pacer;
use super::peer_load::PeerLoad;
use super::queue::{Queue, Queued};
use super::room::{BlockedWriter, SendRoom};
use super::schedule::SendSchedule;
use super::silence::{Silence, carries_traffic};
use super::tail::{Tail, reason};
use super::transmit::Unsent;
use crate::congestion::SendWindow;
use crate::session::PacketNumbers;

/// A map with a value for each stream.
pub(super) type PerStream<T> = HashMap<StreamId, T, FxBuildHasher>;

/// State shared by the handles of a connection, its streams and the endpoint's task.
///
/// A caller that gives quinn-proto something to send must call [`Self::wake_driver`] afterwards, because only the
/// endpoint's task sends packets. A task that waits for one of the [`Notify`] fields creates its future before it
/// checks the state, so that it misses no notification. [`Self::end`] notifies all of them.
pub(super) struct ConnectionInner {
    state: Mutex<State>,
    /// Whether this connection is in `queue`.
    queued: Queued,
    /// The endpoint's queue of connections that have work for its task.
    queue: Arc<Queue>,
    runtime: Arc<dyn Runtime>,
    transport: PacketTransport,
    /// Notified when the peer opens a stream.
    incoming: Notify,
    /// Notified when the peer allows more streams.
    allowed: Notify,
    /// Notified when a datagram arrives.
    datagrams: Notify,
    /// Notified when the handshake completes, and when the connection ends.
    settled: Notify,
    /// Notified when the path becomes [silent](super::silence), and when the peer answers a probe or ends the silence.
    pub(super) path_changed: Notify,
}

/// The mutable state of a connection: quinn-proto's state machine, the tasks that wait for it, and the state of each
/// mechanism that the driver adds.
///
/// `ended` is set once and then never changes. The state outlives that moment, because the close must still be sent,
/// and streams can still read the data that has arrived.
pub(super) struct State {
    pub(super) proto: quinn_proto::Connection,
    pub(super) handle: ConnectionHandle,
    /// Whether the handshake has completed. It stays set after the end of the connection.
    is_connected: bool,
    /// Why the connection ended, if it has.
    pub(super) ended: Option<ConnectionError>,
    /// The code with which this side has closed the connection. `ConnectionError::LocallyClosed` in `ended` has no
    /// code.
    pub(super) own_close_code: Option<VarInt>,
    /// Tasks that wait for data to read.
    pub(super) readers: PerStream<Waker>,
    /// Tasks that wait for space to write.
    pub(super) writers: PerStream<BlockedWriter>,
    /// The unread bytes of streams that the peer is about to reset. They are kept here, because quinn-proto drops
    /// unread bytes when the reset arrives.
    pub(super) tails: PerStream<Tail>,
    /// The extra streams that give fast streams a larger window ([`super::lanes`]). `None` until one side permits the
    /// other to open some.
    pub(super) lanes: Option<Box<Lanes>>,
    /// The most streams that the peer will be allowed to open. This field enforces nothing on streams: the limit for
    /// the peer's UDP flows is derived from it.
    pub(super) streams_max: u32,
    /// The datagram queues of tunnelled UDP traffic. `None` until the first [UDP flow](super::flows).
    pub(super) flows: Option<Box<Flows>>,
    /// Maximum bytes of a stream that may wait to be read. It bounds each of the `tails`. It is 0 until the peer is
    /// authenticated, and no tails are created then.
    stream_window_bytes: usize,
    /// The number of writes on all streams so far. It numbers the writes, so that blocked writers can be ordered.
    pub(super) writes: u64,
    /// Whether a stream has written since [`Connection::sent_traffic`] last completed. The control stream, the first of
    /// the connection, does not count, because idle nodes use it too.
    pub(super) has_sent_traffic: bool,
    /// The task that waits in [`Connection::sent_traffic`].
    pub(super) traffic_watcher: Option<Waker>,
    /// Notified when the peer stops a stream on which this side sends, or has acknowledged all of a finished one.
    pub(super) stopped: PerStream<Arc<Notify>>,
    /// Limits for unacknowledged data. Until they are set, quinn's own limit applies.
    pub(super) room: Option<SendRoom>,
    /// Sets the priorities of streams, so that small writes are sent before bulk data.
    pub(super) schedule: SendSchedule,
    /// Detects whether the peer sends bulk data.
    pub(super) peer_load: PeerLoad,
    pub(super) pacer: Pacer,
    /// Reveals the numbers of received packets, which `order` needs and quinn-proto does not report.
    numbers: Arc<PacketNumbers>,
    /// Received packets that wait for earlier ones.
    pub(super) order: Sequencer<ConnectionEvent>,
    /// Lets the acknowledgements and the readers of bulk data wait for further packets.
    pub(super) coalescer: Coalescer,
    /// Takes packets from quinn-proto within the congestion window, and bypasses quinn-proto's own pacer.
    pub(super) window: SendWindow,
    /// When the last packet arrived.
    pub(super) last_received: Instant,
    /// Detects that the peer no longer acknowledges packets.
    pub(super) silence: Silence,
    /// When the endpoint's task will next check the timers of this connection.
    pub(super) scheduled: Option<Instant>,
    /// Packets that did not fit into the kernel's send buffer.
    pub(super) unsent: Option<Unsent>,
    /// Whether the connection waits for space in the kernel's send buffer.
    pub(super) is_blocked: bool,
    /// Whether a panic has left the state inconsistent. The endpoint's task then discards the connection.
    pub(super) is_broken: bool,
    /// The lowest round-trip time until the packets of a WebSocket grew. `None` while they have not.
    pub(super) min_rtt_before_growth: Option<Duration>,
}

impl State {
    /// Returns the lowest round-trip time of the path.
    pub(super) fn min_rtt(&self) -> Duration {
        let earlier = self.min_rtt_before_growth.unwrap_or(Duration::MAX);
        self.proto.min_rtt().min(earlier)
    }
}

impl ConnectionInner {
    pub(super) fn new(
        handle: ConnectionHandle,
        proto: quinn_proto::Connection,
        numbers: Arc<PacketNumbers>,
        queue: Arc<Queue>,
        runtime: Arc<dyn Runtime>,
        transport: PacketTransport,
    ) -> Arc<Self> {
        let silence = Silence::new(runtime.now(), proto.congestion_state());
        Arc::new(Self {
            state: Mutex::new(State {
                proto,
                handle,
                is_connected: false,
                ended: None,
                own_close_code: None,
                readers: HashMap::default(),
                writers: HashMap::default(),
                tails: HashMap::default(),
                lanes: None,
                flows: None,
                streams_max: 0,
                stream_window_bytes: 0,
                writes: 0,
                has_sent_traffic: false,
                traffic_watcher: None,
                stopped: HashMap::default(),
                room: None,
                schedule: SendSchedule::new(runtime.now()),
                peer_load: PeerLoad::new(runtime.now()),
                pacer: Pacer::new(runtime.now()),
                numbers,
                order: Sequencer::new(),
                coalescer: Coalescer::new(runtime.now()),
                window: SendWindow::default(),
                last_received: runtime.now(),
                silence,
                scheduled: None,
                unsent: None,
                is_blocked: false,
                is_broken: false,
                min_rtt_before_growth: None,
            }),
            queued: Queued::default(),
            queue,
            runtime,
            transport,
            incoming: Notify::new(),
            allowed: Notify::new(),
            datagrams: Notify::new(),
            settled: Notify::new(),
            path_changed: Notify::new(),
        })
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        // A panic in the endpoint's task poisons the lock. The task then ends this connection, and the handles still
        // need the state to learn that.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn now(&self) -> Instant {
        self.runtime.now()
    }

    pub(super) fn queued(&self) -> &Queued {
        &self.queued
    }

    /// Notifies the endpoint's task that this connection has work for it.
    pub(super) fn wake_driver(self: &Arc<Self>) {
        self.queue.push(self);
    }

    /// Handles the pending events of quinn-proto, and wakes the tasks that wait for them.
    pub(super) fn forward_events(&self, state: &mut State) {
        // quinn-proto would report blocked writers as soon as one byte is free. Lower its limit, so that they are woken
        // only when there is space for a large write.
        if let Some(room) = state.room {
            room.before_wakes(&mut state.proto, state.schedule.is_yielding());
        }

        let mut writers = Vec::new();
        let mut has_traffic = false;
        while let Some(event) = state.proto.poll() {
            // Only data of users counts as traffic. On a connection without UDP flows, datagrams carry only the
            // membership gossip of proxies.
            has_traffic |= matches!(event, Event::Stream(StreamEvent::Readable { id }) if carries_traffic(id))
                || (matches!(event, Event::DatagramReceived) && state.flows.is_some());

            match event {
                // No task waits for these. Sending a datagram never blocks, because it displaces older ones.
                Event::HandshakeDataReady | Event::DatagramsUnblocked => {}
                Event::Connected => {
                    state.is_connected = true;
                    self.settled.notify_waiters();
                }
                Event::ConnectionLost { reason } => self.end(state, sanitized(reason)),
                Event::DatagramReceived => self.datagrams.notify_waiters(),
                // All unidirectional streams belong to lanes, so the arms below see only bidirectional ones.
                Event::Stream(event) if Lanes::concerns(&event) => {
                    state.forward_lane_event(&event, state.last_received, &mut writers);
                }
                Event::Stream(StreamEvent::Opened { .. }) => self.incoming.notify_waiters(),
                Event::Stream(StreamEvent::Available { .. }) => self.allowed.notify_waiters(),
                Event::Stream(StreamEvent::Readable { id }) => state.wake_reader(id),
                Event::Stream(StreamEvent::Writable { id }) => {
                    writers.extend(state.writers.remove(&id));
                }
                Event::Stream(StreamEvent::Finished { id }) => {
                    if let Some(stopped) = state.stopped.remove(&id) {
                        stopped.notify_waiters();
                    }
                }
                Event::Stream(StreamEvent::Stopped { id, error_code }) => {
                    // A peer that is about to reset its own direction first sends STOP_SENDING, with the length of that
                    // direction encoded in the error code. Keep the bytes up to that length in a `Tail`, so that the
                    // reset does not drop them.
                    let window = state.stream_window_bytes;
                    if let Some(tail) = Tail::announced(&mut state.source(id), error_code, window) {
                        state.tails.insert(id, tail);
                        state.wake_reader(id);
                    }

                    // The peer reads no more, so the stream's lanes end too. `reason` extracts the plain error code,
                    // without the length.
                    if let Some(lanes) = &mut state.lanes {
                        lanes
                            .outgoing
                            .reset(&mut state.proto, id, reason(error_code));
                    }
                    if let Some(stopped) = state.stopped.remove(&id) {
                        stopped.notify_waiters();
                    }
                    writers.extend(state.writers.remove(&id));
                }
            }
        }

        // A path with recent traffic is probed sooner when it becomes quiet.
        if has_traffic {
            state.silence.used(state.last_received);
        }

        // The writer whose last write is the oldest goes first, because the first writers may use all the space.
        writers.sort_by_key(|writer| writer.last);
        for writer in writers {
            writer.waker.wake();
        }
    }

    /// Marks the connection as ended, and wakes all tasks that wait for it. Only the first reason is kept.
    pub(super) fn end(&self, state: &mut State, why: ConnectionError) {
        state.ended.get_or_insert(why);
        state.silence.stop();

        let writers = state.writers.drain().map(|(_, writer)| writer.waker);
        for waker in state.readers.drain().map(|(_, waker)| waker).chain(writers) {
            waker.wake();
        }
        for (_, stopped) in state.stopped.drain() {
            stopped.notify_waiters();
        }

        for waiting in [
            &self.incoming,
            &self.allowed,
            &self.datagrams,
            &self.settled,
            &self.path_changed,
        ] {
            waiting.notify_waiters();
        }
    }

    /// Closes the connection from this side. The endpoint's task sends `code` and `reason` to the peer.
    pub(super) fn close(self: &Arc<Self>, code: VarInt, reason: Bytes) {
        let mut state = self.lock();
        if state.ended.is_none() {
            state.own_close_code = Some(code);
        }
        state.proto.close(self.now(), code, reason);
        self.end(&mut state, ConnectionError::LocallyClosed);
        drop(state);
        self.wake_driver();
    }
}

/// Removes control characters from the peer's close reason, because it is logged. The peer may be unauthenticated:
/// anyone can end a handshake with its first packet.
fn sanitized(mut why: ConnectionError) -> ConnectionError {
    let reason = match &mut why {
        ConnectionError::ConnectionClosed(close) => &mut close.reason,
        ConnectionError::ApplicationClosed(close) => &mut close.reason,
        ConnectionError::VersionMismatch
        | ConnectionError::TransportError(_)
        | ConnectionError::Reset
        | ConnectionError::TimedOut
        | ConnectionError::LocallyClosed
        | ConnectionError::CidsExhausted => return why,
    };
    *reason = clean_message(&String::from_utf8_lossy(reason)).into();
    why
}

impl fmt::Debug for ConnectionInner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connection").finish_non_exhaustive()
    }
}
