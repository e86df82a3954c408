//! UDP on tokio's plain socket, without control messages.
//!
//! Sends bypass tokio, which would reject them until it has seen the socket writable.

use std::io::{self, IoSliceMut};
use std::net::{IpAddr, SocketAddr};
use std::task::{Context, Poll, ready};

use quinn_udp::{RecvMeta, Transmit};
use socket2::SockRef;
use tokio::io::{Interest, ReadBuf};
use tokio::net::UdpSocket;

use crate::net::Datagram;
use crate::net::quic::batch;

/// The datagram was larger than the buffer.
const WSAEMSGSIZE: i32 = 10040;
/// ICMP has reported that the TTL of an earlier datagram expired.
const WSAENETRESET: i32 = 10052;
/// ICMP has reported that the port of an earlier datagram is closed.
const WSAECONNRESET: i32 = 10054;
const WSAENETUNREACH: i32 = 10051;
const WSAEHOSTUNREACH: i32 = 10065;

/// Receives a datagram, and skips the errors that concern a single one. Windows reports those of ICMP also on sockets
/// that are not connected. tokio's budget ends the loop during a flood of them.
fn poll_datagram(
    socket: &UdpSocket,
    cx: &mut Context<'_>,
    buffer: &mut [u8],
    is_connected: bool,
) -> Poll<io::Result<(usize, SocketAddr)>> {
    loop {
        let mut buffer = ReadBuf::new(buffer);
        match ready!(socket.poll_recv_from(cx, &mut buffer)) {
            Ok(remote) => return Poll::Ready(Ok((buffer.filled().len(), remote))),
            Err(error) => match error.raw_os_error() {
                Some(WSAEMSGSIZE | WSAENETRESET) => {}
                Some(WSAECONNRESET | WSAENETUNREACH | WSAEHOSTUNREACH) if !is_connected => {}
                _ => return Poll::Ready(Err(as_refusal(error))),
            },
        }
    }
}

/// Gives the error of a closed port the kind that it has on Unix.
fn as_refusal(error: io::Error) -> io::Error {
    if error.raw_os_error() == Some(WSAECONNRESET) {
        io::ErrorKind::ConnectionRefused.into()
    } else {
        error
    }
}

#[derive(Debug)]
pub(crate) struct Quic(UdpSocket);

impl Quic {
    pub(crate) fn new(socket: std::net::UdpSocket) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        UdpSocket::from_std(socket).map(Self)
    }

    pub(crate) fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        match SockRef::from(&self.0).send_to(transmit.contents, &transmit.destination.into()) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(error),
            // QUIC treats the packet as lost.
            Ok(_) | Err(_) => Ok(()),
        }
    }

    /// Makes tokio ask the system again whether the socket is writable.
    pub(crate) fn forget_room(&self) {
        let full = || Err::<(), _>(io::ErrorKind::WouldBlock.into());
        let _ = self.0.try_io(Interest::WRITABLE, full);
    }

    pub(crate) async fn room(&self) {
        let _ = self.0.writable().await;
    }

    pub(crate) fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let mut messages = 0;
        while messages < bufs.len().min(meta.len()) {
            match poll_datagram(&self.0, cx, &mut bufs[messages], false) {
                Poll::Ready(Ok(datagram)) => messages = batch::add(bufs, meta, messages, datagram),
                // A lasting error occurs again at the next call.
                Poll::Pending | Poll::Ready(Err(_)) if messages > 0 => break,
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => return Poll::Pending,
            }
        }
        Poll::Ready(Ok(messages))
    }

    pub(crate) fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    pub(crate) fn may_fragment(&self) -> bool {
        !crate::net::PROBES_MTU
    }

    pub(crate) fn max_transmit_segments(&self) -> usize {
        1
    }

    pub(crate) fn max_receive_segments(&self) -> usize {
        batch::SEGMENTS_MAX
    }
}

pub(crate) struct Flow {
    socket: UdpSocket,
    is_connected: bool,
}

impl Flow {
    pub(crate) fn new(socket: UdpSocket, _: SocketAddr) -> io::Result<Self> {
        Ok(Self {
            is_connected: socket.peer_addr().is_ok(),
            socket,
        })
    }

    pub(crate) fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<Datagram>> {
        poll_datagram(&self.socket, cx, buffer, self.is_connected).map_ok(|(bytes, remote)| {
            Datagram {
                bytes,
                remote,
                local_ip: None,
            }
        })
    }

    pub(crate) fn send(&self, packet: &[u8], to: Option<SocketAddr>) -> io::Result<()> {
        let socket = SockRef::from(&self.socket);
        let sent = match to {
            Some(to) => socket.send_to(packet, &to.into()),
            None => socket.send(packet),
        };
        sent.map(drop).map_err(as_refusal)
    }

    pub(crate) fn send_from(&self, _: &[u8], _: IpAddr, _: SocketAddr) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
