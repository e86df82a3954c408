//! A UDP socket for the packets of users, which the system may fragment.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::task::{Context, Poll};

use super::system;

/// A received datagram.
#[derive(Debug, Clone, Copy)]
pub struct Datagram {
    /// Its length.
    pub bytes: usize,
    /// Its sender.
    pub remote: SocketAddr,
    /// The address of this host that received it, if the socket is bound to all addresses. Windows does not report it.
    pub local_ip: Option<IpAddr>,
}

/// A bound or connected UDP socket.
pub struct FlowSocket {
    socket: system::Flow,
    local: SocketAddr,
}

impl FlowSocket {
    /// Registers a non-blocking socket with the caller's runtime.
    ///
    /// # Errors
    /// Returns the operating system's error.
    pub fn new(socket: socket2::Socket) -> io::Result<Self> {
        let socket = tokio::net::UdpSocket::from_std(socket.into())?;
        let local = socket.local_addr()?;
        let socket = system::Flow::new(socket, local)?;
        Ok(Self { socket, local })
    }

    /// Returns the bound address.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Receives a datagram. Only one task may call it. Only a connected socket returns the errors that ICMP reports; a
    /// closed port is `ConnectionRefused`.
    pub fn poll_recv(&self, cx: &mut Context<'_>, buffer: &mut [u8]) -> Poll<io::Result<Datagram>> {
        self.socket.poll_recv(cx, buffer)
    }

    /// Sends a datagram without waiting: to `to`, or else to the connected address.
    ///
    /// # Errors
    /// Returns the operating system's error, which is `WouldBlock` if its buffer is full.
    pub fn send(&self, packet: &[u8], to: Option<SocketAddr>) -> io::Result<()> {
        self.socket.send(packet, to)
    }

    /// Like [`Self::send`], from the address `from` of this host.
    ///
    /// # Errors
    /// Also fails if that address cannot be a sender, or the system cannot select one.
    pub fn send_from(&self, packet: &[u8], from: IpAddr, to: SocketAddr) -> io::Result<()> {
        self.socket.send_from(packet, from, to)
    }
}
