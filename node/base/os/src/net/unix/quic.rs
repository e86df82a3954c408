//! QUIC's socket needs fewer system calls and wakeups for each packet than tokio's socket:
//!
//! - It is registered for reads only. tokio also registers for writes, so that on a fast path such as loopback each
//!   datagram that the peer receives wakes the sender needlessly.
//! - A read that fills fewer buffers than it could has emptied the queue, so no second read is needed.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use parking_lot::Mutex;
use quinn_udp::{BATCH_SIZE, RecvMeta, Transmit, UdpSocketState};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The pause before the next attempt to send when no file descriptor is available to wait with.
const RETRY: Duration = Duration::from_millis(1);

#[derive(Debug)]
pub(crate) struct Quic {
    socket: AsyncFd<UdpSocket>,
    state: UdpSocketState,
    /// The registration that the waiting senders share.
    pub(crate) waiting: Mutex<Weak<AsyncFd<UdpSocket>>>,
    /// Duplicates the socket's descriptor. Tests replace it.
    pub(crate) duplicate: fn(&UdpSocket) -> io::Result<UdpSocket>,
}

impl Quic {
    pub(crate) fn new(socket: UdpSocket) -> io::Result<Self> {
        // This also makes the socket non-blocking.
        let state = UdpSocketState::new((&socket).into())?;
        Ok(Self {
            socket: register(socket, Interest::READABLE)?,
            state,
            waiting: Mutex::default(),
            duplicate: UdpSocket::try_clone,
        })
    }

    pub(crate) fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.state.send(self.socket.get_ref().into(), transmit)
    }

    /// The current registration may have reported space that is used up by now.
    pub(crate) fn forget_room(&self) {
        *self.waiting.lock() = Weak::new();
    }

    pub(crate) async fn room(&self) {
        match self.writable() {
            Ok(writable) => {
                let _ = writable.writable().await;
            }
            // No descriptor is available. Returning an error would end the waiting connections.
            Err(_) => tokio::time::sleep(RETRY).await,
        }
    }

    /// Returns a registration for writes, which all waiting senders share. It exists only while a sender waits,
    /// because it costs four system calls.
    pub(crate) fn writable(&self) -> io::Result<Arc<AsyncFd<UdpSocket>>> {
        let mut waiting = self.waiting.lock();
        if let Some(shared) = waiting.upgrade() {
            return Ok(shared);
        }
        // A second descriptor, because the socket's own is already registered.
        let socket = (self.duplicate)(self.socket.get_ref())?;
        let writable = Arc::new(register(socket, Interest::WRITABLE)?);
        *waiting = Arc::downgrade(&writable);
        Ok(writable)
    }

    pub(crate) fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        // On macOS, a read returns one message, however many are waiting.
        let messages_max = bufs.len().min(BATCH_SIZE);
        loop {
            let mut guard = ready!(self.socket.poll_read_ready(cx))?;
            let received =
                guard.try_io(|socket| self.state.recv(socket.get_ref().into(), bufs, meta));
            if let Ok(result) = received {
                if result
                    .as_ref()
                    .is_ok_and(|messages| *messages < messages_max)
                {
                    // The queue is empty. The next datagram makes the socket readable again.
                    guard.clear_ready();
                }
                return Poll::Ready(result);
            }
        }
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.get_ref().local_addr()
    }

    pub(crate) fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }

    pub(crate) fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    pub(crate) fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }
}

/// Registers a socket for `interest` only, which tokio's sockets do not support.
#[expect(
    deprecated,
    reason = "its replacement is unsafe, because the descriptors of some types may change; a UdpSocket \
              keeps its descriptor until it is dropped"
)]
fn register(socket: UdpSocket, interest: Interest) -> io::Result<AsyncFd<UdpSocket>> {
    AsyncFd::with_interest(socket, interest)
}
