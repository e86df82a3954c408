//! A connection: its shared state, and the methods of its handles.

mod streams;

use std::any::Any;
use std::collections::HashMap;
use std::fmt;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::Waker;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _, stream};
use mesh_proto::transport_selection::PacketTransport;
use mesh_proto::wire::clean_message;
use quinn::{ConnectionError, ConnectionStats, Dir, Runtime, SendDatagramError, StreamId, VarInt};
use quinn_proto::{ConnectionHandle, Event, StreamEvent};
use rustc_hash::FxBuildHasher;
use tokio::sync::Notify;

use super::flows::Flows;
use super::lanes::Lanes;
use super::pacer::Pacer;
use super::queue::{Queue, Queued};
use super::recv::RecvStream;
use super::room::{BlockedWriter, SendRoom};
use super::schedule::SendSchedule;
use super::send::SendStream;
use super::silence::{Silence, carries_traffic};
use super::tail::{Tail, reason};
use super::transmit::Unsent;
use crate::congestion;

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
    /// Notified at the end of a stream on which this side sends.
    pub(super) stopped: PerStream<Arc<Notify>>,
    /// Limits for unacknowledged data. Until they are set, quinn's own limit applies.
    pub(super) room: Option<SendRoom>,
    pub(super) schedule: SendSchedule,
    pub(super) pacer: Pacer,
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
        queue: Arc<Queue>,
        runtime: Arc<dyn Runtime>,
        transport: PacketTransport,
    ) -> Arc<Self> {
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
                stopped: HashMap::default(),
                room: None,
                schedule: SendSchedule::new(runtime.now()),
                pacer: Pacer::new(runtime.now()),
                last_received: runtime.now(),
                silence: Silence::new(runtime.now()),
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

/// Closes the connection when its last handle or stream is dropped.
#[derive(Debug)]
struct ConnectionGuard(Arc<ConnectionInner>);

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        if !self.0.lock().proto.is_closed() {
            self.0.close(0u32.into(), Bytes::new());
        }
    }
}

/// A connection whose handshake is complete. Clones are handles to the same connection. It closes when the last
/// handle and the last stream are dropped.
#[derive(Debug, Clone)]
pub struct Connection(Arc<ConnectionGuard>);

/// A handle that does not keep its connection open.
#[derive(Debug)]
pub(crate) struct WeakConnection(Weak<ConnectionInner>);

impl WeakConnection {
    pub(crate) fn is_open(&self) -> bool {
        self.0
            .upgrade()
            .is_some_and(|connection| connection.lock().ended.is_none())
    }
}

impl Connection {
    /// Returns what carries the packets.
    #[must_use]
    pub fn transport(&self) -> PacketTransport {
        self.shared().transport
    }

    pub(crate) fn downgrade(&self) -> WeakConnection {
        WeakConnection(Arc::downgrade(self.shared()))
    }

    pub(super) fn shared(&self) -> &Arc<ConnectionInner> {
        &self.0.0
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.shared().lock()
    }

    /// Opens a stream as soon as the peer allows one more. The peer is notified with the first bytes.
    ///
    /// # Errors
    /// Returns an error if the connection has ended.
    pub async fn open_bi(&self) -> Result<(SendStream, RecvStream), ConnectionError> {
        loop {
            // Created before the check, so that no later notification is missed.
            let allowed = self.shared().allowed.notified();
            {
                let mut state = self.state();
                if let Some(error) = &state.ended {
                    return Err(error.clone());
                }
                if let Some(id) = state.proto.streams().open(Dir::Bi) {
                    return Ok(self.stream(id));
                }
            }
            allowed.await;
        }
    }

    /// Returns the next stream that the peer opened. Streams that arrived before the end of the connection are also
    /// returned after it.
    ///
    /// # Errors
    /// Returns an error if the connection has ended.
    pub async fn accept_bi(&self) -> Result<(SendStream, RecvStream), ConnectionError> {
        loop {
            let incoming = self.shared().incoming.notified();
            {
                let mut state = self.state();
                if let Some(id) = state.proto.streams().accept(Dir::Bi) {
                    drop(state);
                    // The peer may now be allowed to open another stream.
                    self.shared().wake_driver();
                    return Ok(self.stream(id));
                }
                if let Some(error) = &state.ended {
                    return Err(error.clone());
                }
            }
            incoming.await;
        }
    }

    fn stream(&self, id: StreamId) -> (SendStream, RecvStream) {
        let send = SendStream::new(self.clone(), id);
        (send, RecvStream::new(self.clone(), id))
    }

    /// Returns the next datagram.
    ///
    /// # Errors
    /// Returns an error if the connection has ended.
    pub async fn read_datagram(&self) -> Result<Bytes, ConnectionError> {
        loop {
            let received = self.shared().datagrams.notified();
            {
                let mut state = self.state();
                if let Some(datagram) = state.proto.datagrams().recv() {
                    return Ok(datagram);
                }
                if let Some(error) = &state.ended {
                    return Err(error.clone());
                }
            }
            received.await;
        }
    }

    /// Sends a datagram, which may be lost. If the buffer is full, older datagrams are dropped.
    ///
    /// # Errors
    /// Returns an error if the connection has ended, or does not support datagrams of this size.
    pub fn send_datagram(&self, datagram: Bytes) -> Result<(), SendDatagramError> {
        let mut state = self.state();
        if let Some(error) = &state.ended {
            return Err(SendDatagramError::ConnectionLost(error.clone()));
        }
        let sent = state.proto.datagrams().send(datagram, true);
        drop(state);
        match sent {
            Ok(()) => {
                self.shared().wake_driver();
                Ok(())
            }
            Err(quinn_proto::SendDatagramError::UnsupportedByPeer) => {
                Err(SendDatagramError::UnsupportedByPeer)
            }
            Err(quinn_proto::SendDatagramError::Disabled) => Err(SendDatagramError::Disabled),
            // `Blocked` never occurs, because older datagrams are dropped instead.
            Err(
                quinn_proto::SendDatagramError::TooLarge
                | quinn_proto::SendDatagramError::Blocked(_),
            ) => Err(SendDatagramError::TooLarge),
        }
    }

    /// Returns the current maximum size of a datagram in bytes, or `None` if the peer does not support datagrams.
    #[must_use]
    pub fn max_datagram_size(&self) -> Option<usize> {
        self.state().proto.datagrams().max_size()
    }

    /// Completes when the connection has ended, and returns the reason.
    pub async fn closed(&self) -> ConnectionError {
        loop {
            let settled = self.shared().settled.notified();
            if let Some(error) = self.close_reason() {
                return error;
            }
            settled.await;
        }
    }

    /// Returns why the connection has ended, or `None` while it is open.
    #[must_use]
    pub fn close_reason(&self) -> Option<ConnectionError> {
        self.state().ended.clone()
    }

    /// Closes the connection immediately. Data that was written but not yet received may be lost. The peer receives
    /// `code` and `reason`.
    pub fn close(&self, code: VarInt, reason: &[u8]) {
        self.shared().close(code, Bytes::copy_from_slice(reason));
    }

    /// Returns the peer's address, which may change while the connection is open.
    #[must_use]
    pub fn remote_address(&self) -> SocketAddr {
        self.state().proto.remote_address()
    }

    /// Returns the estimated round-trip time.
    #[must_use]
    pub fn rtt(&self) -> Duration {
        self.state().proto.rtt()
    }

    /// Returns the statistics of the connection since its start.
    #[must_use]
    pub fn stats(&self) -> ConnectionStats {
        self.state().proto.stats()
    }

    /// Returns the parameters negotiated in the handshake: a `quinn::crypto::rustls::HandshakeData`.
    #[must_use]
    pub fn handshake_data(&self) -> Option<Box<dyn Any>> {
        self.state().proto.crypto_session().handshake_data()
    }

    /// Returns the peer's certificates: a `Vec<rustls::pki_types::CertificateDer>`.
    #[must_use]
    pub fn peer_identity(&self) -> Option<Box<dyn Any>> {
        self.state().proto.crypto_session().peer_identity()
    }

    /// Returns the time since the last packet of the peer.
    #[must_use]
    pub fn quiet_time(&self) -> Duration {
        let now = self.shared().now();
        now.saturating_duration_since(self.state().last_received)
    }

    /// Returns a number that changes when the peer acknowledges new packets. Over UDP, other packets of the peer do not
    /// count, because they also arrive if only the path towards it is broken.
    #[must_use]
    pub fn responses(&self) -> u64 {
        let state = self.state();
        congestion::acknowledgements(state.proto.congestion_state())
            .unwrap_or_else(|| state.proto.stats().udp_rx.datagrams)
    }

    /// Sends a packet that the peer acknowledges.
    pub fn ping(&self) {
        self.state().proto.ping();
        self.shared().wake_driver();
    }

    /// Sets how many streams the peer may have open at a time. Each uses memory, whether it is open or not.
    pub fn set_max_concurrent_bi_streams(&self, count: VarInt) {
        self.state()
            .proto
            .set_max_concurrent_streams(Dir::Bi, count);
        self.shared().wake_driver();
    }

    /// Sets the most streams that the peer will be allowed to open, of which a part may be UDP flows.
    pub(crate) fn set_streams_max(&self, streams_max: u32) {
        self.state().streams_max = streams_max;
    }

    /// Limits the unacknowledged bytes of streams. Bulk streams may use up to `bulk_max` together, but not more than
    /// keeps the path busy. Small writes may use `reserve` in addition.
    pub fn set_send_room(&self, bulk_max: u64, reserve: u64) {
        self.state().room = Some(SendRoom::new(bulk_max, reserve));
    }

    /// Sets how many bytes of one stream may wait to be read, as in the transport configuration. Before this call,
    /// the last bytes of a stream that breaks off may be lost.
    pub fn set_stream_window(&self, bytes: usize) {
        self.state().stream_window_bytes = bytes;
    }

    /// Lets the peer permit lanes for the streams of this side.
    pub(crate) fn accept_permits(&self) {
        let mut state = self.state();
        if state.lanes.is_none() {
            state
                .proto
                .set_max_concurrent_streams(Dir::Uni, 1u32.into());
        }
        drop(state);
        self.shared().wake_driver();
    }

    /// Sets how many bytes of all streams together may wait to be read.
    pub fn set_receive_window(&self, bytes: VarInt) {
        self.state().proto.set_receive_window(bytes);
        self.shared().wake_driver();
    }
}

/// A connection whose handshake is in progress. Dropping it aborts the handshake.
#[derive(Debug)]
pub struct Connecting(pub(super) Connection);

impl Connecting {
    pub(super) fn new(shared: Arc<ConnectionInner>) -> Self {
        shared.wake_driver();
        Self(Connection(Arc::new(ConnectionGuard(shared))))
    }

    /// Returns the peer's address.
    #[must_use]
    pub fn remote_address(&self) -> SocketAddr {
        self.0.remote_address()
    }

    /// Completes when the handshake is complete.
    ///
    /// # Errors
    /// Returns an error if the handshake fails.
    pub async fn established(self) -> Result<Connection, ConnectionError> {
        self.settled().await?;
        Ok(self.0)
    }

    /// Like [`Self::established`], and sends a packet when `trigger` completes. Its acknowledgement makes QUIC repeat the
    /// lost packets of the handshake, without waiting for the probe timer.
    ///
    /// # Errors
    /// As [`Self::established`].
    pub async fn established_with_probe(
        self,
        trigger: impl Future<Output = ()>,
    ) -> Result<Connection, ConnectionError> {
        self.established_with_probes(stream::once(trigger)).await
    }

    /// Like [`Self::established_with_probe`], with a packet for each of the `triggers`.
    ///
    /// # Errors
    /// As [`Self::established`].
    pub async fn established_with_probes(
        self,
        triggers: impl Stream<Item = ()>,
    ) -> Result<Connection, ConnectionError> {
        let triggers = triggers.take_until(self.settled());
        triggers.for_each(|()| async { self.0.probe() }).await;
        self.established().await
    }

    async fn settled(&self) -> Result<(), ConnectionError> {
        loop {
            let settled = self.0.shared().settled.notified();
            {
                let state = self.0.state();
                if state.is_connected {
                    return Ok(());
                }
                if let Some(error) = &state.ended {
                    return Err(error.clone());
                }
            }
            settled.await;
        }
    }
}
