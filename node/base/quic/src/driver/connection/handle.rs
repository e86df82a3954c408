//! The handles of an established connection.
//!
//! [`Connection`] is the application's interface, and mirrors `quinn::Connection`. Its methods lock the shared
//! [`State`], call quinn-proto, and wake the [endpoint's task](crate::driver::drive) if there is something to send. The
//! methods that report a failing path are in [`crate::driver::silence`].

use std::any::Any;
use std::net::SocketAddr;
use std::sync::{Arc, MutexGuard, Weak};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use mesh_proto::transport_selection::PacketTransport;
use mesh_proto::wire::measured::LinkQuality;
use quinn::{ConnectionError, ConnectionStats, Dir, SendDatagramError, StreamId, VarInt};

use super::{ConnectionInner, State};
use crate::congestion;
use crate::driver::recv::RecvStream;
use crate::driver::room::SendRoom;
use crate::driver::send::SendStream;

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
///
/// A new connection has the low limits of an unauthenticated peer. [`crate::transport::admit`] raises them with the
/// `set_*` methods once the peer is known.
#[derive(Debug, Clone)]
pub struct Connection(Arc<ConnectionGuard>);

/// A handle that does not keep its connection open. The socket of a WebSocket connection has one, to decide whether a
/// failed WebSocket is worth replacing.
#[derive(Debug)]
pub(crate) struct WeakConnection(Weak<ConnectionInner>);

impl WeakConnection {
    pub(crate) fn is_open(&self) -> bool {
        self.0
            .upgrade()
            .is_some_and(|connection| connection.lock().ended.is_none())
    }

    /// Returns the time since the peer's last answer if the path is silent, and otherwise zero.
    pub(crate) fn silent_time(&self) -> Duration {
        self.0.upgrade().map_or(Duration::ZERO, |connection| {
            connection.lock().silence.silent_time(|| connection.now())
        })
    }
}

impl Connection {
    /// Creates the first handle. All others must be its clones.
    pub(super) fn new(shared: Arc<ConnectionInner>) -> Self {
        Self(Arc::new(ConnectionGuard(shared)))
    }

    /// Returns whether UDP or a WebSocket carries the packets.
    #[must_use]
    pub fn transport(&self) -> PacketTransport {
        self.shared().transport
    }

    pub(crate) fn downgrade(&self) -> WeakConnection {
        WeakConnection(Arc::downgrade(self.shared()))
    }

    pub(in crate::driver) fn shared(&self) -> &Arc<ConnectionInner> {
        &self.0.0
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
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

    /// Returns the next datagram. Once a tunnelled UDP flow uses datagrams on this connection, all datagrams go to the
    /// flows instead.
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
    #[cfg(test)]
    pub(crate) fn max_datagram_size(&self) -> Option<usize> {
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

    /// Returns the shortest round-trip time on the current path, which load and jitter do not change.
    #[doc(hidden)]
    #[must_use]
    pub fn min_rtt(&self) -> Duration {
        self.state().min_rtt()
    }

    /// Returns the recent loss and rate towards the peer. Over a WebSocket, both are unknown.
    #[doc(hidden)]
    #[must_use]
    pub fn quality(&self) -> LinkQuality {
        let now = self.shared().now();
        congestion::link_quality(self.state().proto.congestion_state(), now)
    }

    /// Completes when a stream has written since the last completion. The control stream, the first of the connection,
    /// does not count. Only one task may wait. Cancel-safe.
    #[doc(hidden)]
    pub async fn sent_traffic(&self) {
        std::future::poll_fn(|cx| {
            let mut state = self.state();
            if std::mem::take(&mut state.has_sent_traffic) {
                return Poll::Ready(());
            }
            state.traffic_watcher = Some(cx.waker().clone());
            Poll::Pending
        })
        .await;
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

    /// Returns the time since the last [answer](mesh_proto::silence) of the peer, that is, since it last acknowledged a
    /// new packet.
    #[must_use]
    pub fn quiet_time(&self) -> Duration {
        let now = self.shared().now();
        now.saturating_duration_since(self.state().silence.answered_at)
    }

    /// Returns a number that changes when the peer acknowledges new packets. Compare it before and after [`Self::ping`]
    /// to learn whether the peer is reachable.
    ///
    /// Over UDP, other packets of the peer do not count, because they also arrive if only the path towards it is
    /// broken. Over a WebSocket, acknowledgements are not counted separately, and each received packet changes the
    /// number.
    #[must_use]
    pub fn responses(&self) -> u64 {
        let state = self.state();
        congestion::acknowledgements(state.proto.congestion_state())
            .unwrap_or_else(|| state.proto.stats().udp_rx.datagrams)
    }

    /// Sends a packet that the peer acknowledges. Unlike that of [`Self::probe`], it may be small, waits for the
    /// congestion window, and does not start the detection of a silent path.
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

    /// Records the most streams that the peer will be allowed to open. The limit for its UDP flows derives from this.
    pub(crate) fn set_streams_max(&self, streams_max: u32) {
        self.state().streams_max = streams_max;
    }

    /// Limits the unacknowledged bytes of all streams together.
    ///
    /// Streams with bulk data may use up to `bulk_max` bytes, but not more than keeps the path busy. Streams that write
    /// little may use `reserve` bytes in addition, so that they do not wait behind bulk data.
    pub fn set_send_room(&self, bulk_max: u64, reserve: u64) {
        self.state().room = Some(SendRoom::new(bulk_max, reserve));
    }

    /// Records how many bytes of one stream may wait to be read. `bytes` must match the transport configuration.
    ///
    /// It bounds the buffer for the last bytes of a stream whose sender has failed. Before this call there is no such
    /// buffer, and those bytes may be lost.
    pub fn set_stream_window(&self, bytes: usize) {
        self.state().stream_window_bytes = bytes;
    }

    /// Lets the peer permit [lanes](crate::driver::lanes), which enlarge the window of a stream on which this side
    /// sends. A permit arrives on a unidirectional stream, so this allows the peer to open one.
    pub(crate) fn accept_permits(&self) {
        let mut state = self.state();
        // A connection that already uses lanes manages this limit itself, and may need a higher one.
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
