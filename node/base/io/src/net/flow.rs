//! The UDP sockets of flows: ports on which clients send, and sockets to targets.

use std::cell::RefCell;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use mesh_os::host::{ADVICE, ephemeral_ports, file_limits};
use socket2::{Domain, Type};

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
    /// The address of this host, also if the socket is bound to all addresses, except on Windows.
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
    socket: mesh_os::net::FlowSocket,
    _counted: Option<TargetSocketGuard>,
}

/// Counts a socket in [`TARGET_SOCKETS`].
struct TargetSocketGuard;

impl TargetSocketGuard {
    /// Leaves half of the files to TCP, because any sender of packets can cause flows. Without a limit of files, it leaves
    /// half of the ports to other programs.
    fn new() -> io::Result<Self> {
        let (earlier, guard) = (TARGET_SOCKETS.fetch_add(1, Ordering::Relaxed), Self);
        let files_max = file_limits().ok().map(|limits| limits.soft);
        let sockets_max = files_max.unwrap_or_else(|| ephemeral_ports().len() as u64);
        if earlier >= sockets_max / 2 {
            let why = match files_max {
                Some(_) => format!(
                    "UDP flows use half of its {sockets_max} open files; raise {}",
                    ADVICE.file_settings
                ),
                None => format!(
                    "UDP flows use half of the {sockets_max} ports of its host; spread them over more agents"
                ),
            };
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
        mesh_os::net::bind(&socket, address)?;
        Self::adopt(socket)
    }

    pub(super) fn connect(address: SocketAddr) -> io::Result<Self> {
        let counted = TargetSocketGuard::new()?;
        let address = mesh_os::net::destination(address);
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
        mesh_os::net::request_buffers(&socket, BUFFER_BYTES);
        Ok(Self {
            socket: mesh_os::net::FlowSocket::new(socket)?,
            _counted: None,
        })
    }
}

impl FlowSocket for SystemFlowSocket {
    fn poll_recv(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Bytes, UdpPath)>> {
        RECEIVED.with_borrow_mut(|buffer| {
            let datagram = ready!(self.socket.poll_recv(cx, buffer))?;
            let bound = self.local_addr();
            let path = UdpPath {
                remote: datagram.remote,
                local: SocketAddr::new(datagram.local_ip.unwrap_or(bound.ip()), bound.port()),
            };
            let packet = Bytes::copy_from_slice(&buffer[..datagram.bytes]);
            Poll::Ready(Ok((packet, path)))
        })
    }

    fn send(&self, packet: &[u8], path: Option<&UdpPath>) -> io::Result<()> {
        // A broadcast or multicast address cannot be the sender. The kernel then chooses one.
        if let Some(path) = path.filter(|path| path.local.ip() != self.local_addr().ip())
            && let Ok(()) = self.socket.send_from(packet, path.local.ip(), path.remote)
        {
            return Ok(());
        }
        self.socket.send(packet, path.map(|path| path.remote))
    }

    fn local_addr(&self) -> SocketAddr {
        self.socket.local_addr()
    }
}

impl fmt::Debug for SystemFlowSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SystemFlowSocket")
            .field(&self.local_addr())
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
            .local_addr();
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
