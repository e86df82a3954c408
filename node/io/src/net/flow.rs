//! The UDP sockets of flows: ports on which clients send, and sockets to targets.

use std::cell::RefCell;
use std::fmt;
use std::io::{self, IoSlice, IoSliceMut};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsRawFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use nix::libc;
use nix::sys::socket::{
    ControlMessage, ControlMessageOwned, MsgFlags, SockaddrStorage, recvmsg, sendmsg, setsockopt,
    sockopt,
};
use parking_lot::Mutex;
use socket2::{Domain, Type};
use tokio::io::Interest;
use tokio::net::UdpSocket;

use super::BoxFuture;
use crate::ports::file_limits;

/// The kernel's buffers of each socket, unless its limits are lower. They use memory only while packets wait.
const BUFFER_BYTES: usize = 2 << 20;

/// The sockets to targets in this process, which shares one limit of open files.
static TARGET_SOCKETS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    /// Room for the largest packet, so that idle sockets need none.
    static RECEIVED: RefCell<Vec<u8>> = RefCell::new(vec![0; 1 << 16]);
}

/// The addresses of a UDP packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct UdpPath {
    /// The address of the other socket.
    pub remote: SocketAddr,
    /// The address of this host, also if the socket is bound to all addresses.
    pub local: SocketAddr,
}

/// A UDP socket for the packets of users. Unlike the sockets of QUIC, it lets the kernel fragment them.
pub trait FlowSocket: Send + Sync + fmt::Debug {
    /// Receives a whole packet. Only one task may call it. A connected socket also returns the errors that ICMP reports.
    fn poll_recv(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Bytes, UdpPath)>>;

    /// Sends a packet without waiting: back along `path`, or without one to the connected address.
    ///
    /// # Errors
    /// Returns the operating system's error, which is `WouldBlock` if its buffer is full.
    fn send(&self, packet: &[u8], path: Option<&UdpPath>) -> io::Result<()>;

    /// Returns the bound address.
    fn local_addr(&self) -> SocketAddr;
}

pub struct SystemFlowSocket {
    socket: Arc<UdpSocket>,
    local: SocketAddr,
    /// Completes when the socket has an error. tokio does not wake a reader for one.
    error: Mutex<BoxFuture<'static, io::Error>>,
    _counted: Option<TargetSocketGuard>,
}

/// Counts a socket in [`TARGET_SOCKETS`].
struct TargetSocketGuard;

impl TargetSocketGuard {
    /// Leaves half of the files to TCP, because any sender of packets can cause flows.
    fn new() -> io::Result<Self> {
        let (earlier, guard) = (TARGET_SOCKETS.fetch_add(1, Ordering::Relaxed), Self);
        let files_max = file_limits()?.soft;
        if earlier >= files_max / 2 {
            let why = format!(
                "UDP flows use half of its {files_max} open files; raise LimitNOFILE or `ulimit -n`"
            );
            return Err(io::Error::new(io::ErrorKind::QuotaExceeded, why));
        }
        Ok(guard)
    }
}

impl Drop for TargetSocketGuard {
    fn drop(&mut self) {
        TARGET_SOCKETS.fetch_sub(1, Ordering::Relaxed);
    }
}

impl SystemFlowSocket {
    pub(super) fn listen(address: SocketAddr) -> io::Result<Self> {
        let socket = socket2::Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
        socket.bind(&address.into())?;
        Self::adopt(socket)
    }

    pub(super) fn connect(address: SocketAddr) -> io::Result<Self> {
        let counted = TargetSocketGuard::new()?;
        let socket = socket2::Socket::new(Domain::for_address(address), Type::DGRAM, None)?;
        socket.connect(&address.into())?;
        Ok(Self {
            _counted: Some(counted),
            ..Self::adopt(socket)?
        })
    }

    /// Wraps a bound or connected socket, on the caller's runtime.
    pub fn adopt(socket: socket2::Socket) -> io::Result<Self> {
        socket.set_nonblocking(true)?;
        // Smaller buffers only lose more of a burst.
        let _ = socket.set_recv_buffer_size(BUFFER_BYTES);
        let _ = socket.set_send_buffer_size(BUFFER_BYTES);
        let socket = Arc::new(UdpSocket::from_std(socket.into())?);
        let local = socket.local_addr()?;
        match local.ip() {
            ip if !ip.to_canonical().is_unspecified() => {}
            IpAddr::V4(_) => setsockopt(&*socket, sockopt::Ipv4PacketInfo, &true)?,
            IpAddr::V6(_) => setsockopt(&*socket, sockopt::Ipv6RecvPacketInfo, &true)?,
        }
        let error = Mutex::new(next_error(socket.clone()));
        Ok(Self {
            socket,
            local,
            error,
            _counted: None,
        })
    }

    fn receive(&self, buffer: &mut [u8]) -> io::Result<(Bytes, UdpPath)> {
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
        let ip = message.cmsgs()?.find_map(|control| receiver(&control));
        let local = SocketAddr::new(ip.unwrap_or(self.local.ip()), self.local.port());
        let bytes = message.bytes;
        Ok((
            Bytes::copy_from_slice(&buffer[..bytes]),
            UdpPath { remote, local },
        ))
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

    fn send_from(&self, packet: &[u8], path: &UdpPath) -> io::Result<()> {
        let send = |control| self.send_with(packet, Some(path.remote), &[control]);
        let (v4, v6);
        match path.local.ip() {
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

impl FlowSocket for SystemFlowSocket {
    fn poll_recv(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Bytes, UdpPath)>> {
        while self.socket.poll_recv_ready(cx)?.is_ready() {
            let receive = || RECEIVED.with_borrow_mut(|buffer| self.receive(buffer));
            match self.socket.try_io(Interest::READABLE, receive) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                received => return Poll::Ready(received),
            }
        }
        let mut next = self.error.lock();
        let error = ready!(next.as_mut().poll(cx));
        *next = next_error(self.socket.clone());
        Poll::Ready(Err(error))
    }

    fn send(&self, packet: &[u8], path: Option<&UdpPath>) -> io::Result<()> {
        // A broadcast or multicast address cannot be the sender. The kernel then chooses one.
        if let Some(path) = path.filter(|path| path.local.ip() != self.local.ip())
            && self.send_from(packet, path).is_ok()
        {
            return Ok(());
        }
        self.send_with(packet, path.map(|path| path.remote), &[])
    }

    fn local_addr(&self) -> SocketAddr {
        self.local
    }
}

impl fmt::Debug for SystemFlowSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SystemFlowSocket")
            .field(&self.local)
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::*;

    async fn recv(socket: &SystemFlowSocket) -> io::Result<(Bytes, UdpPath)> {
        poll_fn(|cx| socket.poll_recv(cx)).await
    }

    #[tokio::test]
    async fn a_closed_port_wakes_the_reader() {
        let closed = SystemFlowSocket::listen("127.0.0.1:0".parse().unwrap())
            .unwrap()
            .local;
        let socket = SystemFlowSocket::connect(closed).unwrap();
        for _ in 0..2 {
            let (received, sent) =
                tokio::join!(biased; recv(&socket), async { socket.send(b"x", None) });
            sent.unwrap();
            assert_eq!(
                received.unwrap_err().kind(),
                io::ErrorKind::ConnectionRefused
            );
        }
    }
}
