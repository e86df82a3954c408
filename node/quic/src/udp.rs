//! The UDP socket of an endpoint. It needs fewer system calls and wakeups for each packet than tokio's socket:
//!
//! - It is registered for reads only. tokio also registers for writes, so that on a fast path such as loopback each
//!   datagram that the peer receives wakes the sender needlessly.
//! - A read that fills fewer buffers than it was given has emptied the queue, so no second read is needed.

#[cfg(target_os = "linux")]
mod steering;

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, UdpPoller};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The pause before the next attempt to send when no file descriptor is available to wait with.
const RETRY: Duration = Duration::from_millis(1);

/// The requested size of UDP socket buffers, in bytes. The kernel grants at most `net.core.rmem_max` and `wmem_max`;
/// the granted size is reported.
pub const UDP_BUFFER_BYTES: usize = 4 << 20;

const UDP_HEADER_BYTES: i32 = 8;
const IPV4_HEADER_BYTES: i32 = 20;
const IPV6_HEADER_BYTES: i32 = 40;

/// A bound UDP socket.
#[derive(Debug)]
pub struct UdpBinding {
    /// The socket.
    pub socket: Arc<dyn AsyncUdpSocket>,
    /// The size of the receive buffer that the kernel granted, in bytes.
    pub receive_buffer_bytes: usize,
}

/// Binds a socket on the caller's runtime. `shards` sockets share the address, and are bound in the order of their
/// shards.
///
/// # Errors
/// Returns an error if the address is in use or does not belong to this host.
pub fn bind(address: SocketAddr, shards: u16) -> io::Result<UdpBinding> {
    let socket = socket2::Socket::new(
        socket2::Domain::for_address(address),
        socket2::Type::DGRAM,
        Some(socket2::Protocol::UDP),
    )?;
    if address.is_ipv6() {
        // `[::]` also accepts IPv4, independent of the system's default.
        socket.set_only_v6(false)?;
    }
    if shards > 1 {
        if cfg!(not(target_os = "linux")) {
            return Err(io::Error::other(
                "several shards need Linux: set quic.shards = 1",
            ));
        }
        socket.set_reuse_port(true)?;
    }
    // Best effort: the kernel reduces the size without an error. The granted size is read below.
    let _ = socket.set_recv_buffer_size(UDP_BUFFER_BYTES);
    let _ = socket.set_send_buffer_size(UDP_BUFFER_BYTES);
    socket.bind(&address.into())?;
    #[cfg(target_os = "linux")]
    if shards > 1
        && let Err(error) = steering::steer(&socket, shards)
    {
        tracing::warn!(
            target: "node::net::system",
            %error,
            "the kernel cannot deliver packets to the shard of their connection: \
             agents whose address changes lose their connections, and proxies may not reach each other; \
             set quic.shards = 1"
        );
    }
    let receive_buffer_bytes = socket.recv_buffer_size()?;
    let socket = Arc::new(QuicSocket::new(socket.into())?);
    Ok(UdpBinding {
        socket,
        receive_buffer_bytes,
    })
}

/// Returns whether this system delivers packets to the shards of their connections. It sends two packets over loopback.
#[must_use]
pub fn can_steer() -> bool {
    #[cfg(target_os = "linux")]
    return steering::probe().is_ok();
    #[cfg(not(target_os = "linux"))]
    false
}

/// Returns the largest UDP payload that this host can send to `remote` without fragmentation, in bytes.
#[must_use]
pub fn datagram_bytes_max(remote: SocketAddr) -> Option<u16> {
    let local = if remote.is_ipv4() {
        "0.0.0.0:0"
    } else {
        "[::]:0"
    };
    let socket = std::net::UdpSocket::bind(local).ok()?;
    // `connect` sends no packet, but makes the kernel look up the route.
    socket.connect(remote).ok()?;
    let mtu = route_mtu(&socket)?;
    let headers = UDP_HEADER_BYTES
        + if remote.is_ipv4() {
            IPV4_HEADER_BYTES
        } else {
            IPV6_HEADER_BYTES
        };
    u16::try_from(mtu.clamp(0, 0xffff) - headers).ok()
}

#[cfg(target_os = "linux")]
fn route_mtu(socket: &UdpSocket) -> Option<i32> {
    nix::sys::socket::getsockopt(socket, nix::sys::socket::sockopt::IpMtu).ok()
}

#[cfg(not(target_os = "linux"))]
fn route_mtu(_: &UdpSocket) -> Option<i32> {
    None
}

/// The socket of an endpoint.
#[derive(Debug)]
struct QuicSocket {
    socket: AsyncFd<UdpSocket>,
    state: UdpSocketState,
    /// The kernel's send buffer was full at the last attempt.
    is_blocked: AtomicBool,
    /// The registration that the waiting senders share.
    waiting: Mutex<Weak<AsyncFd<UdpSocket>>>,
    /// Duplicates the socket's descriptor. Tests replace it.
    duplicate: fn(&UdpSocket) -> io::Result<UdpSocket>,
}

impl QuicSocket {
    /// Registers a bound socket with the caller's runtime.
    fn new(socket: UdpSocket) -> io::Result<Self> {
        // This also makes the socket non-blocking.
        let state = UdpSocketState::new((&socket).into())?;
        Ok(Self {
            socket: register(socket, Interest::READABLE)?,
            state,
            is_blocked: AtomicBool::new(false),
            waiting: Mutex::default(),
            duplicate: UdpSocket::try_clone,
        })
    }

    /// Completes when the send buffer may have space.
    async fn room(&self) {
        match self.writable() {
            Ok(writable) => {
                let _ = writable.writable().await;
            }
            // No descriptor is available. Returning an error would end the waiting connections.
            Err(_) => tokio::time::sleep(RETRY).await,
        }
        self.is_blocked.store(false, Ordering::Relaxed);
    }

    /// Returns a registration for writes, which all waiting senders share. It exists only while a sender waits,
    /// because it costs four system calls.
    fn writable(&self) -> io::Result<Arc<AsyncFd<UdpSocket>>> {
        let mut waiting = self.waiting();
        if let Some(shared) = waiting.upgrade() {
            return Ok(shared);
        }
        // A second descriptor, because the socket's own is already registered.
        let socket = (self.duplicate)(self.socket.get_ref())?;
        let writable = Arc::new(register(socket, Interest::WRITABLE)?);
        *waiting = Arc::downgrade(&writable);
        Ok(writable)
    }

    fn waiting(&self) -> MutexGuard<'_, Weak<AsyncFd<UdpSocket>>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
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

impl AsyncUdpSocket for QuicSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(SendPoller {
            socket: self,
            waiting: None,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let result = self.state.send(self.socket.get_ref().into(), transmit);
        if result.is_err() {
            self.is_blocked.store(true, Ordering::Relaxed);
            // The current registration may have reported space that is used up by now.
            *self.waiting() = Weak::new();
        }
        result
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        loop {
            let mut guard = ready!(self.socket.poll_read_ready(cx))?;
            let received =
                guard.try_io(|socket| self.state.recv(socket.get_ref().into(), bufs, meta));
            if let Ok(result) = received {
                if result.as_ref().is_ok_and(|messages| *messages < bufs.len()) {
                    // The queue is empty. The next datagram makes the socket readable again.
                    guard.clear_ready();
                }
                return Poll::Ready(result);
            }
        }
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.get_ref().local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.state.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.state.max_gso_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.state.gro_segments()
    }
}

/// Notifies an endpoint when the socket can send.
struct SendPoller {
    socket: Arc<QuicSocket>,
    waiting: Option<Pin<Box<dyn Future<Output = ()> + Send + Sync>>>,
}

impl UdpPoller for SendPoller {
    fn poll_writable(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let room = &mut *self;
        if room.waiting.is_none() && !room.socket.is_blocked.load(Ordering::Relaxed) {
            return Poll::Ready(Ok(()));
        }
        let waiting = room.waiting.get_or_insert_with(|| {
            let socket = room.socket.clone();
            Box::pin(async move { socket.room().await })
        });
        ready!(waiting.as_mut().poll(cx));
        room.waiting = None;
        Poll::Ready(Ok(()))
    }
}

impl fmt::Debug for SendPoller {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SendPoller").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests;
