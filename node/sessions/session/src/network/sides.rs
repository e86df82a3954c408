//! Sockets on the host and in the namespace, for the session's process.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use mesh_io::net::{self, Socket};
use parking_lot::Mutex;
use socket2::{Domain, Type};
use tokio::net::{TcpListener, TcpSocket, UdpSocket};

use crate::namespace::sockets;

const BACKLOG: i32 = 4096;

/// On the host, lower ports belong to programs of root.
const FIRST_USER_PORT: u16 = 1024;

/// Addresses for documentation, to which only a default route leads. Nothing is sent to them.
const ELSEWHERE_V4: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
const ELSEWHERE_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, 1);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Side {
    Host,
    Namespace,
}

impl Side {
    pub(super) fn other(self) -> Self {
        match self {
            Self::Host => Self::Namespace,
            Self::Namespace => Self::Host,
        }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Sides {
    /// The session's directory.
    pub(super) directory: Arc<Path>,
    forwarded: Arc<Mutex<ForwardedPorts>>,
}

/// The ports of localhost that lead elsewhere. All but `udp_sidecars` are of TCP.
#[derive(Debug, Default)]
struct ForwardedPorts {
    mirrored: HashSet<(Side, u16)>,
    sidecars: HashSet<u16>,
    /// Never removed, because the kernel keeps the redirect of a client that continues to send.
    udp_sidecars: HashSet<u16>,
    /// Those that get no mirror in the namespace.
    kept_free: HashSet<u16>,
}

impl Sides {
    pub(crate) fn new(directory: &Path) -> Self {
        Self {
            directory: directory.into(),
            forwarded: Arc::default(),
        }
    }

    /// Whether a connection to this port of localhost would reach the session instead of a program.
    pub(crate) fn is_forwarded(&self, side: Side, port: u16) -> bool {
        self.forwarded.lock().mirrored.contains(&(side, port))
            || (side == Side::Namespace && self.is_sidecar(port))
    }

    pub(super) fn is_sidecar(&self, port: u16) -> bool {
        self.forwarded.lock().sidecars.contains(&port)
    }

    /// Leaves ports to the developer's program, where the developer could not stop the host's program that has them.
    pub(super) fn keep_free(&self, ports: impl Iterator<Item = u16>) {
        self.forwarded.lock().kept_free = ports.filter(|port| *port < FIRST_USER_PORT).collect();
    }

    pub(super) fn is_kept_free(&self, port: u16) -> bool {
        self.forwarded.lock().kept_free.contains(&port)
    }

    pub(super) fn set_mirrored(&self, ports: HashSet<(Side, u16)>) {
        self.forwarded.lock().mirrored = ports;
    }

    pub(super) fn add_sidecars(&self, ports: &[u16]) {
        self.forwarded.lock().sidecars.extend(ports);
    }

    pub(super) fn is_udp_sidecar(&self, port: u16) -> bool {
        self.forwarded.lock().udp_sidecars.contains(&port)
    }

    pub(super) fn add_udp_sidecars(&self, ports: impl Iterator<Item = u16>) {
        self.forwarded.lock().udp_sidecars.extend(ports);
    }

    pub(super) fn set_sidecars(&self, ports: &[u16]) {
        self.forwarded.lock().sidecars = ports.iter().copied().collect();
    }

    pub(crate) async fn connect(
        &self,
        side: Side,
        address: SocketAddr,
    ) -> io::Result<Box<dyn Socket>> {
        let socket = self.socket(side, address, Type::STREAM).await?;
        let stream = TcpSocket::from_std_stream(socket.into())
            .connect(address)
            .await?;
        // The kernel may choose the destination's port as the source, if nothing listens there.
        if stream.local_addr()? == address {
            return Err(io::ErrorKind::ConnectionRefused.into());
        }
        Ok(net::adopt(stream, address))
    }

    pub(crate) async fn listen(&self, side: Side, address: SocketAddr) -> io::Result<TcpListener> {
        let socket = self.socket(side, address, Type::STREAM).await?;
        socket.set_reuse_address(true)?;
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        TcpListener::from_std(socket.into())
    }

    pub(crate) async fn bind_udp(&self, side: Side, address: SocketAddr) -> io::Result<UdpSocket> {
        let socket = self.socket(side, address, Type::DGRAM).await?;
        socket.bind(&address.into())?;
        UdpSocket::from_std(socket.into())
    }

    pub(super) async fn connect_udp(
        &self,
        side: Side,
        address: SocketAddr,
    ) -> io::Result<UdpSocket> {
        let socket = self.socket(side, address, Type::DGRAM).await?;
        socket.connect(&address.into())?;
        UdpSocket::from_std(socket.into())
    }

    /// Returns the address of the namespace that is not loopback, in the family of `like`.
    pub(super) async fn outer_address(&self, like: IpAddr) -> io::Result<IpAddr> {
        let elsewhere: IpAddr = if like.is_ipv4() {
            ELSEWHERE_V4.into()
        } else {
            ELSEWHERE_V6.into()
        };
        let socket = self
            .connect_udp(Side::Namespace, (elsewhere, 9).into())
            .await?;
        Ok(socket.local_addr()?.ip())
    }

    async fn socket(
        &self,
        side: Side,
        address: SocketAddr,
        kind: Type,
    ) -> io::Result<socket2::Socket> {
        let domain = Domain::for_address(address);
        let socket = match side {
            Side::Host => socket2::Socket::new(domain, kind, None)?,
            Side::Namespace => sockets::create(&self.directory, domain, kind).await?,
        };
        socket.set_nonblocking(true)?;
        if address.is_ipv6() {
            socket.set_only_v6(true)?;
        }
        Ok(socket)
    }
}
