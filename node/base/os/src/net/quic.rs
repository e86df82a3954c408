//! The UDP socket of a QUIC endpoint.

#[cfg(any(windows, test))]
pub(super) mod batch;

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use quinn_udp::{RecvMeta, Transmit};
use socket2::Socket;

use super::system;
use crate::Feature;

/// The socket of an endpoint.
#[derive(Debug)]
pub struct QuicSocket {
    socket: system::Quic,
    /// The kernel's send buffer was full at the last attempt.
    is_blocked: AtomicBool,
}

impl QuicSocket {
    /// Registers a bound socket with the caller's runtime.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub fn new(socket: UdpSocket) -> io::Result<Self> {
        Ok(Self {
            socket: system::Quic::new(socket)?,
            is_blocked: AtomicBool::new(false),
        })
    }

    /// Sends without waiting. Packets that have no route, for example while the network changes, are dropped.
    ///
    /// # Errors
    /// Returns `WouldBlock` if the send buffer is full, and no other error.
    pub fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        let result = self.socket.try_send(transmit);
        if result.is_err() {
            self.is_blocked.store(true, Ordering::Relaxed);
            self.socket.forget_room();
        }
        result
    }

    /// Returns whether a sender must wait for [`Self::room`].
    #[inline]
    pub fn is_blocked(&self) -> bool {
        self.is_blocked.load(Ordering::Relaxed)
    }

    /// Completes when the send buffer may have space.
    pub async fn room(&self) {
        self.socket.room().await;
        self.is_blocked.store(false, Ordering::Relaxed);
    }

    /// Receives messages of one or more datagrams, and returns their number. Errors that concern one datagram are skipped.
    pub fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.socket.poll_recv(cx, bufs, meta)
    }

    /// Returns the bound address.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.socket.local_addr()
    }

    /// Returns whether the system may fragment packets. Probes for a larger MTU would then succeed on any path.
    pub fn may_fragment(&self) -> bool {
        self.socket.may_fragment()
    }

    /// Returns the most datagrams in one [`Transmit`].
    pub fn max_transmit_segments(&self) -> usize {
        self.socket.max_transmit_segments()
    }

    /// Returns the most datagrams in one received message.
    pub fn max_receive_segments(&self) -> usize {
        self.socket.max_receive_segments()
    }
}

/// Lets the sockets of several shards bind one address. Call it before `socket` is bound.
///
/// # Errors
/// Fails on a system without [`Feature::Shards`].
pub fn share_port(socket: &Socket) -> io::Result<()> {
    Feature::Shards.require()?;
    #[cfg(linux)]
    socket.set_reuse_port(true)?;
    #[cfg(not(linux))]
    let _ = socket;
    Ok(())
}

/// Makes the kernel select among the sockets that are bound to the same address by the connection id. The result is an
/// index in the order in which the sockets were bound. `socket` is one of them. In the ids that a shard has issued, the
/// second byte is the first one XOR `mark`.
///
/// # Errors
/// Returns the kernel's error if it does not accept the filter.
pub fn steer(socket: &Socket, shards: u16, mark: u8) -> io::Result<()> {
    #[cfg(linux)]
    return super::steering::steer(socket, shards, mark);
    #[cfg(not(linux))]
    {
        let _ = (socket, shards, mark);
        Err(crate::Unsupported(Feature::Shards).into())
    }
}

/// Returns whether [`steer`] works. It sends two packets over loopback.
#[must_use]
pub fn can_steer() -> bool {
    #[cfg(linux)]
    return super::steering::probe().is_ok();
    #[cfg(not(linux))]
    false
}

/// Returns the MTU of the route to `remote`, in bytes. Only Linux reports it.
#[must_use]
pub fn route_mtu(remote: SocketAddr) -> Option<i32> {
    #[cfg(linux)]
    {
        let local = if remote.is_ipv4() {
            "0.0.0.0:0"
        } else {
            "[::]:0"
        };
        let socket = UdpSocket::bind(local).ok()?;
        // `connect` sends no packet, but makes the kernel look up the route.
        socket.connect(remote).ok()?;
        nix::sys::socket::getsockopt(&socket, nix::sys::socket::sockopt::IpMtu).ok()
    }
    #[cfg(not(linux))]
    {
        let _ = remote;
        None
    }
}

#[cfg(test)]
mod tests;
