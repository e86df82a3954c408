//! A UDP socket that reports and selects the address of this host for each datagram.

use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use nix::libc;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
    sockopt,
};
use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::net::UdpSocket;

use crate::net::Datagram;

pub(crate) struct Flow {
    socket: Arc<UdpSocket>,
    /// Completes when the socket has an error. tokio does not wake a reader for one.
    error: Mutex<BoxFuture<'static, io::Error>>,
}

impl Flow {
    pub(crate) fn new(socket: UdpSocket, local: SocketAddr) -> io::Result<Self> {
        match local.ip() {
            ip if !ip.to_canonical().is_unspecified() => {}
            IpAddr::V4(_) => setsockopt(&socket, sockopt::Ipv4PacketInfo, &true)?,
            IpAddr::V6(_) => setsockopt(&socket, sockopt::Ipv6RecvPacketInfo, &true)?,
        }
        let socket = Arc::new(socket);
        let error = Mutex::new(next_error(socket.clone()));
        Ok(Self { socket, error })
    }

    pub(crate) fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<io::Result<Datagram>> {
        while self.socket.poll_recv_ready(cx)?.is_ready() {
            match self
                .socket
                .try_io(Interest::READABLE, || self.receive(buffer))
            {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                received => return Poll::Ready(received),
            }
        }
        let mut next = self.error.lock();
        let error = ready!(next.as_mut().poll(cx));
        *next = next_error(self.socket.clone());
        Poll::Ready(Err(error))
    }

    pub(crate) fn send(&self, packet: &[u8], to: Option<SocketAddr>) -> io::Result<()> {
        self.send_with(packet, to, &[])
    }

    fn receive(&self, buffer: &mut [u8]) -> io::Result<Datagram> {
        // Aligned for the header of a control message.
        #[repr(align(8))]
        struct Control([u8; 64]);
        let (mut control, mut slices) = (Control([0; 64]), [IoSliceMut::new(buffer)]);
        let socket = self.socket.as_raw_fd();
        let message = recvmsg::<SockaddrStorage>(
            socket,
            &mut slices,
            Some(&mut control.0),
            MsgFlags::empty(),
        )?;
        let sender = message.address.as_ref();
        let v4 = sender
            .and_then(|it| it.as_sockaddr_in().copied())
            .map(SocketAddr::from);
        let v6 = sender
            .and_then(|it| it.as_sockaddr_in6().copied())
            .map(SocketAddr::from);
        let remote = v4.or(v6).ok_or(io::ErrorKind::InvalidData)?;
        Ok(Datagram {
            bytes: message.bytes,
            remote,
            local_ip: message.cmsgs()?.find_map(|control| receiver(&control)),
        })
    }

    fn send_with(
        &self,
        packet: &[u8],
        to: Option<SocketAddr>,
        control: &[ControlMessage<'_>],
    ) -> io::Result<()> {
        let (socket, to) = (self.socket.as_raw_fd(), to.map(SockaddrStorage::from));
        sendmsg(
            socket,
            &[IoSlice::new(packet)],
            control,
            MsgFlags::empty(),
            to.as_ref(),
        )?;
        Ok(())
    }

    pub(crate) fn send_from(&self, packet: &[u8], from: IpAddr, to: SocketAddr) -> io::Result<()> {
        let send = |control| self.send_with(packet, Some(to), &[control]);
        let (v4, v6);
        match from {
            IpAddr::V4(ip) => {
                v4 = libc::in_pktinfo {
                    ipi_ifindex: 0,
                    ipi_spec_dst: libc::in_addr {
                        s_addr: u32::from(ip).to_be(),
                    },
                    ipi_addr: libc::in_addr { s_addr: 0 },
                };
                send(ControlMessage::Ipv4PacketInfo(&v4))
            }
            IpAddr::V6(ip) => {
                v6 = libc::in6_pktinfo {
                    ipi6_addr: libc::in6_addr {
                        s6_addr: ip.octets(),
                    },
                    ipi6_ifindex: 0,
                };
                send(ControlMessage::Ipv6PacketInfo(&v6))
            }
        }
    }
}

/// Returns the address that has received a packet.
fn receiver(control: &ControlMessageOwned) -> Option<IpAddr> {
    if let ControlMessageOwned::Ipv4PacketInfo(info) = control {
        Some(Ipv4Addr::from(u32::from_be(info.ipi_addr.s_addr)).into())
    } else if let ControlMessageOwned::Ipv6PacketInfo(info) = control {
        Some(Ipv6Addr::from(info.ipi6_addr.s6_addr).into())
    } else {
        None
    }
}

fn next_error(socket: Arc<UdpSocket>) -> BoxFuture<'static, io::Error> {
    Box::pin(async move {
        let take = || {
            socket
                .take_error()?
                .ok_or_else(|| io::ErrorKind::WouldBlock.into())
        };
        let (Ok(error) | Err(error)) = socket.async_io(Interest::ERROR, take).await;
        error
    })
}
