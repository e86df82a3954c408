//! The packet socket over the newest WebSocket of a connection. It has no task and no queue: the endpoint's task polls
//! the WebSocket, and the connection attempt that replaces it.

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use futures_util::future::BoxFuture;
use mesh_proto::wire::websocket::PacketBatch;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::time::Instant;

use super::WebSocket;
use super::framing::Message;
use crate::Connection;
use crate::driver::{MessageSource, PATH_ENDED, PATH_REPLACED, WeakConnection};

/// The most messages of a client before it is authenticated. A handshake needs about five.
const UNAUTHENTICATED_MESSAGES_MAX: u32 = 64;

pub(super) struct WebSocketTransport {
    remote: SocketAddr,
    /// Set once the connection may outlive its WebSocket.
    connection: OnceLock<WeakConnection>,
    /// Locked after the connection.
    state: Mutex<State>,
}

struct State {
    /// `None` after it has broken.
    websocket: Option<WebSocket>,
    /// The TCP socket has not accepted all of the last batch.
    is_flushing: bool,
    /// The endpoint's task was not notified of the current WebSocket yet.
    is_replaced: bool,
    /// When the current WebSocket has replaced the one before.
    replaced_at: Option<Instant>,
    /// How long a WebSocket may deliver nothing.
    silence: Duration,
    /// Set at the client.
    reconnect: Option<Reconnect>,
    /// Set while the client is not authenticated.
    messages_left: Option<u32>,
    /// Wakes the endpoint's task.
    driver: Waker,
}

impl WebSocketTransport {
    pub(super) fn new(websocket: WebSocket, remote: SocketAddr, is_server: bool) -> Self {
        Self {
            remote,
            connection: OnceLock::new(),
            state: Mutex::new(State {
                websocket: Some(websocket),
                is_flushing: false,
                is_replaced: false,
                replaced_at: None,
                silence: Duration::MAX,
                reconnect: None,
                messages_left: is_server.then_some(UNAUTHENTICATED_MESSAGES_MAX),
                driver: Waker::noop().clone(),
            }),
        }
    }

    pub(super) fn keep_alive(
        &self,
        connection: &Connection,
        silence: Duration,
        reconnect: Option<Reconnect>,
    ) {
        self.connection.get_or_init(|| connection.downgrade());
        let mut state = self.lock();
        state.silence = silence;
        state.reconnect = reconnect;
        state.messages_left = None;
        state.driver.wake_by_ref();
    }

    pub(super) fn replace(&self, websocket: WebSocket) {
        self.lock().set(Some(websocket));
    }

    pub(super) fn drop_unless_kept(&self) {
        if self.connection.get().is_none() {
            self.lock().set(None);
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    fn set(&mut self, websocket: Option<WebSocket>) {
        self.is_replaced = websocket.is_some();
        self.replaced_at = self.is_replaced.then(Instant::now);
        self.is_flushing = false;
        self.websocket = websocket;
        self.driver.wake_by_ref();
    }

    /// Returns whether the WebSocket has delivered nothing for too long. `silent_time` is that of the connection.
    ///
    /// This needs no timer, because the endpoint's task wakes to probe a silent path.
    fn has_stalled(&self, silent_time: Duration) -> bool {
        self.websocket.is_some()
            && silent_time >= self.silence
            && self
                .replaced_at
                .is_none_or(|at| at.elapsed() >= self.silence)
    }

    /// Writes the rest of the last batch. Returns whether the WebSocket accepts the next one.
    fn flush(&mut self) -> bool {
        if let Some(websocket) = self.websocket.as_mut().filter(|_| self.is_flushing) {
            match websocket.poll_flush(&mut Context::from_waker(&self.driver)) {
                Poll::Ready(Ok(())) => self.is_flushing = false,
                Poll::Ready(Err(_)) => self.set(None),
                Poll::Pending => {}
            }
        }
        self.websocket.is_some() && !self.is_flushing
    }

    /// Returns the next message if one has arrived.
    fn receive(&mut self, cx: &mut Context<'_>) -> Option<Message> {
        match self.websocket.as_mut()?.poll_receive(cx) {
            Poll::Pending => None,
            Poll::Ready(Err(_) | Ok(Message::Close(_))) => {
                self.set(None);
                None
            }
            Poll::Ready(Ok(message)) => Some(message),
        }
    }
}

impl AsyncUdpSocket for WebSocketTransport {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(FlushPoller(self))
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let packets = transmit.contents;
        let packet_bytes = u16::try_from(transmit.segment_size.unwrap_or(packets.len()))
            .map_err(io::Error::other)?;
        let state = &mut *self.lock();
        let (true, Some(websocket)) = (state.flush(), &mut state.websocket) else {
            return Err(io::ErrorKind::WouldBlock.into());
        };
        match websocket.queue_packets(packet_bytes, packets) {
            Ok(()) => state.is_flushing = true,
            // QUIC repeats the packets on the next WebSocket.
            Err(_) => state.set(None),
        }
        state.flush();
        Ok(())
    }

    /// The driver receives through [`MessageSource`] instead, which needs no copy.
    fn poll_recv(
        &self,
        _: &mut Context<'_>,
        _: &mut [IoSliceMut<'_>],
        _: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        Poll::Ready(Err(io::ErrorKind::Unsupported.into()))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(match self.remote {
            SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
            SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
        })
    }

    /// A batch may be longer than a message, so only the driver limits it.
    fn max_transmit_segments(&self) -> usize {
        usize::MAX
    }
}

impl MessageSource for WebSocketTransport {
    fn poll_messages(
        &self,
        cx: &mut Context<'_>,
        messages: &mut [(RecvMeta, BytesMut)],
    ) -> Poll<io::Result<usize>> {
        let kept = self.connection.get().filter(|kept| kept.is_open());
        let is_kept = kept.is_some();
        let silent_time = kept.map_or(Duration::ZERO, WeakConnection::silent_time);
        let state = &mut *self.lock();
        state.driver.clone_from(cx.waker());
        if state.is_flushing && state.flush() {
            // The connection may wait for this.
            cx.waker().wake_by_ref();
        }
        // A middlebox can stall one direction, which only its receiver notices. If that is the server, it closes the
        // WebSocket, and the client learns of that through the other direction.
        let has_stalled = state.has_stalled(silent_time);
        if has_stalled && state.reconnect.is_none() {
            state.set(None);
        }
        let is_broken = state.websocket.is_none();
        if is_broken && !is_kept {
            return Poll::Ready(Err(PATH_ENDED.into()));
        }
        if let Some(reconnect) = state.reconnect.as_mut().filter(|_| is_kept)
            && let Poll::Ready(next) = reconnect.poll(cx, is_broken || has_stalled)
        {
            state.set(Some(next.ok_or(PATH_ENDED)?));
        }
        if std::mem::take(&mut state.is_replaced) {
            return Poll::Ready(Err(PATH_REPLACED.into()));
        }

        let mut received = 0;
        for (meta, packets) in messages {
            let Some(message) = state.receive(cx) else {
                break;
            };
            received += 1;
            if let Some(left) = &mut state.messages_left {
                *left = left.checked_sub(1).ok_or(PATH_ENDED)?;
            }

            // A skipped message counts as an empty one, so that the task yields between them.
            meta.addr = self.remote;
            if let Message::Binary(mut message) = message
                && let Some(batch) = PacketBatch::decode(&message)
            {
                meta.len = batch.packets.len();
                meta.stride = batch.packet_bytes.into();
                message.advance(message.len() - meta.len);
                *packets = message;
            }
        }
        if received == 0 {
            Poll::Pending
        } else {
            Poll::Ready(Ok(received))
        }
    }
}

impl fmt::Debug for WebSocketTransport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WebSocketTransport")
            .field("remote", &self.remote)
            .finish_non_exhaustive()
    }
}

#[derive(Debug)]
struct FlushPoller(Arc<WebSocketTransport>);

impl UdpPoller for FlushPoller {
    fn poll_writable(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut state = self.0.lock();
        state.driver.clone_from(cx.waker());
        if state.flush() {
            Poll::Ready(Ok(()))
        } else {
            Poll::Pending
        }
    }
}

type Connecting = BoxFuture<'static, Option<WebSocket>>;

/// Replaces the client's WebSocket. A stalled one stays in use until the next one is open.
pub(super) struct Reconnect {
    connect: Box<dyn Fn() -> Connecting + Send>,
    connecting: Option<Connecting>,
}

impl Reconnect {
    pub(super) fn new(connect: Box<dyn Fn() -> Connecting + Send>) -> Self {
        Self {
            connect,
            connecting: None,
        }
    }

    fn poll(&mut self, cx: &mut Context<'_>, is_needed: bool) -> Poll<Option<WebSocket>> {
        if !is_needed {
            self.connecting = None;
            return Poll::Pending;
        }
        let connecting = self.connecting.get_or_insert_with(&self.connect);
        let next = ready!(connecting.as_mut().poll(cx));
        self.connecting = None;
        Poll::Ready(next)
    }
}
