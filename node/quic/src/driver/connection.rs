//! The shared state of a connection, and the events that change it.

mod connecting;
mod handle;
mod receive;
mod streams;

use std::collections::HashMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::Waker;
use std::time::Instant;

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

/// A value for each stream.
pub(super) type PerStream<T> = HashMap<StreamId, T, FxBuildHasher>;

/// State shared by the handles of a connection, its streams and the endpoint's task.
pub(super) struct ConnectionInner {
    state: Mutex<State>,
    queued: Queued,
    queue: Arc<Queue>,
    runtime: Arc<dyn Runtime>,
    transport: PacketTransport,
    /// Notified when the peer opens a stream.
    incoming: Notify,
    /// Notified when the peer allows more streams.
    allowed: Notify,
    datagrams: Notify,
    /// Notified when the handshake completes, and when the connection ends.
    settled: Notify,
    /// Notified when the path falls silent or answers.
    pub(super) path_changed: Notify,
}

pub(super) struct State {
    pub(super) proto: quinn_proto::Connection,
    pub(super) handle: ConnectionHandle,
    is_connected: bool,
    /// Why the connection ended, if it has.
    pub(super) ended: Option<ConnectionError>,
    /// The code with which this side has closed it; `ended` has none.
    pub(super) own_close_code: Option<VarInt>,
    /// Tasks that wait for data to read.
    pub(super) readers: PerStream<Waker>,
    /// Tasks that wait for space to write.
    pub(super) writers: PerStream<BlockedWriter>,
    /// Streams whose sender has announced where they break off.
    pub(super) tails: PerStream<Tail>,
    /// `None` until the first permit in either direction.
    pub(super) lanes: Option<Box<Lanes>>,
    /// The most streams that the peer will be allowed to open.
    pub(super) streams_max: u32,
    /// `None` until the first UDP flow.
    pub(super) flows: Option<Box<Flows>>,
    /// Maximum bytes of a stream that may wait to be read.
    stream_window_bytes: usize,
    /// Number of writes on all streams.
    pub(super) writes: u64,
    /// Whether a tunnel stream has written since [`Connection::sent_traffic`] last completed, and the task that waits there.
    pub(super) has_sent_traffic: bool,
    pub(super) traffic_watcher: Option<Waker>,
    /// Notified at the end of a stream on which this side sends.
    pub(super) stopped: PerStream<Arc<Notify>>,
    /// Limits for unacknowledged data. Until they are set, quinn's own limit applies.
    pub(super) room: Option<SendRoom>,
    pub(super) schedule: SendSchedule,
    pub(super) peer_load: PeerLoad,
    pub(super) pacer: Pacer,
    numbers: Arc<PacketNumbers>,
    pub(super) order: Sequencer<ConnectionEvent>,
    pub(super) window: SendWindow,
    /// When the last packet arrived.
    pub(super) last_received: Instant,
    pub(super) silence: Silence,
    /// When the endpoint's task will next check the timers of this connection.
    pub(super) scheduled: Option<Instant>,
    /// Packets that did not fit into the kernel's send buffer.
    pub(super) unsent: Option<Unsent>,
    /// Whether the connection waits for space in the kernel's send buffer.
    pub(super) is_blocked: bool,
    /// Whether a panic has left the state inconsistent.
    pub(super) is_broken: bool,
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
                window: SendWindow::default(),
                last_received: runtime.now(),
                silence,
                scheduled: None,
                unsent: None,
                is_blocked: false,
                is_broken: false,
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
        // If a panic poisoned the lock, the endpoint's task was dropped and has ended all of its connections.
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

    /// Handles the events of quinn-proto and wakes the tasks that wait for them.
    pub(super) fn forward_events(&self, state: &mut State) {
        if let Some(room) = state.room {
            room.before_wakes(&mut state.proto, state.schedule.is_yielding());
        }
        let mut writers = Vec::new();
        let mut has_traffic = false;
        while let Some(event) = state.proto.poll() {
            has_traffic |= matches!(event, Event::Stream(StreamEvent::Readable { id }) if carries_traffic(id))
                || (matches!(event, Event::DatagramReceived) && state.flows.is_some());
            match event {
                Event::HandshakeDataReady | Event::DatagramsUnblocked => {}
                Event::Connected => {
                    state.is_connected = true;
                    self.settled.notify_waiters();
                }
                Event::ConnectionLost { reason } => self.end(state, sanitized(reason)),
                Event::DatagramReceived => self.datagrams.notify_waiters(),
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
                    let window = state.stream_window_bytes;
                    if let Some(tail) = Tail::announced(&mut state.source(id), error_code, window) {
                        state.tails.insert(id, tail);
                        state.wake_reader(id);
                    }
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
        if has_traffic {
            state.silence.used(state.last_received);
        }
        // Sorted by their last write, because the first ones may use all the space.
        writers.sort_by_key(|writer| writer.last);
        for writer in writers {
            writer.waker.wake();
        }
    }

    /// Marks the connection as ended, and wakes all tasks that wait for it.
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
