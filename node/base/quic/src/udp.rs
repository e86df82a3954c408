//! The UDP socket of an endpoint: quinn's interface on top of [`mesh_os::net::QuicSocket`].

use std::fmt;
use std::io::{self, IoSliceMut};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use mesh_os::net;
use quinn::udp::{RecvMeta, Transmit};
use quinn::{AsyncUdpSocket, UdpPoller};

use crate::connection_id::mark;
use crate::log_target;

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
        net::share_port(&socket)?;
    }
    // The granted size is read below.
    net::request_buffers(&socket, UDP_BUFFER_BYTES);
    socket.bind(&address.into())?;
    if shards > 1
        && let Err(error) = net::steer(&socket, shards, mark(0))
    {
        tracing::warn!(
            target: log_target::QUIC,
            %error,
            "the kernel cannot deliver packets to the shard of their connection: \
             agents whose address changes lose their connections, and proxies may not reach each other; \
             set quic.shards = 1"
        );
    }
    let receive_buffer_bytes = socket.recv_buffer_size()?;
    let socket = Arc::new(QuicSocket(net::QuicSocket::new(socket.into())?));
    Ok(UdpBinding {
        socket,
        receive_buffer_bytes,
    })
}

/// Returns whether this system delivers packets to the shards of their connections. It sends two packets over loopback.
#[must_use]
pub fn can_steer() -> bool {
    net::can_steer()
}

/// Returns the largest UDP payload that this host can send to `remote` without fragmentation, in bytes.
#[must_use]
pub fn datagram_bytes_max(remote: SocketAddr) -> Option<u16> {
    let mtu = net::route_mtu(remote)?;
    let headers = UDP_HEADER_BYTES
        + if remote.is_ipv4() {
            IPV4_HEADER_BYTES
        } else {
            IPV6_HEADER_BYTES
        };
    u16::try_from(mtu.clamp(0, 0xffff) - headers).ok()
}

/// The socket of an endpoint.
#[derive(Debug)]
struct QuicSocket(net::QuicSocket);

impl AsyncUdpSocket for QuicSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Box::pin(SendPoller {
            socket: self,
            waiting: None,
        })
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.0.try_send(transmit)
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.0.poll_recv(cx, bufs, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn may_fragment(&self) -> bool {
        self.0.may_fragment()
    }

    fn max_transmit_segments(&self) -> usize {
        self.0.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.0.max_receive_segments()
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
        if room.waiting.is_none() && !room.socket.0.is_blocked() {
            return Poll::Ready(Ok(()));
        }
        let waiting = room.waiting.get_or_insert_with(|| {
            let socket = room.socket.clone();
            Box::pin(async move { socket.0.room().await })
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
mod tests {
    use std::future::poll_fn;

    use super::*;

    #[tokio::test]
    async fn a_socket_with_space_is_writable_at_once() {
        let socket = bind(([127, 0, 0, 1], 0).into(), 1).unwrap().socket;
        let mut room = socket.create_io_poller();
        let ready = poll_fn(|cx| Poll::Ready(room.as_mut().poll_writable(cx))).await;
        assert!(matches!(ready, Poll::Ready(Ok(()))));
    }

    /// The kernel's filter computes the mark in this way.
    #[test]
    fn a_mark_is_the_first_byte_xor_a_constant() {
        assert!((0..=u8::MAX).all(|first| mark(first) == first ^ mark(0)));
    }
}
