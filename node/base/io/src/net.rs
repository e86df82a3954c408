//! Sockets and name resolution, behind one trait.
//!
//! All network traffic of a node goes through its [`Network`]. [`SystemNetwork`] uses the operating system. A
//! simulator implements its own, so that a whole fleet runs in virtual time.

pub mod connector;
mod delegate;
pub mod flow;
pub mod loopback;
pub mod observed;
pub mod pipe;
pub mod race;
pub mod rewound;
mod socket;
mod streams;
mod system;
pub mod tls;
pub mod websocket;

use std::fmt;
use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;

use hyper_util::client::legacy::connect::{Connected, Connection};
use mesh_proto::target::split_port;
pub use mesh_quic::udp::UDP_BUFFER_BYTES;
pub use mesh_quic::udp::UdpBinding;
use tokio::io::{AsyncRead, AsyncWrite};

#[cfg(any(test, feature = "testing"))]
pub use self::delegate::assert_writes_vectored;
pub use self::delegate::delegate;
pub use self::flow::{FlowSocket, UdpPath};
pub use self::socket::{adopt, tune_tcp_for_quic};
pub use self::streams::ResetOnDrop;
pub use self::system::SystemNetwork;

/// A boxed future, as returned by the methods of object-safe traits.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Any stream of bytes. Code that takes it as a trait object is compiled once for all of them.
pub trait ByteStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> ByteStream for T {}

/// A byte stream to a user or to a target.
///
/// After the connection has failed, reads return the bytes that had arrived before, and then an error, even if a write
/// has already returned the error.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin + fmt::Debug {
    /// Sets how the socket closes. With `true`, it closes with a reset, so that the peer cannot mistake a truncated
    /// stream for a complete one. New sockets close in order.
    fn set_reset_on_close(&self, reset: bool);

    /// Returns the peer's address, or `None` if it has no network address.
    fn peer_addr(&self) -> Option<SocketAddr>;

    /// Returns the socket that this one wraps. The defaults of the following methods use it. The default returns `None`.
    fn wrapped(&self) -> Option<&dyn Socket> {
        None
    }

    /// Returns the local address, or `None` if it is not known.
    fn local_addr(&self) -> Option<SocketAddr> {
        self.wrapped()?.local_addr()
    }

    /// Completes when the connection fails, for callers that neither read nor write at the moment. Without a wrapped
    /// socket, the default never completes.
    fn broken(&self) -> BoxFuture<'static, ()> {
        match self.wrapped() {
            Some(socket) => socket.broken(),
            None => Box::pin(std::future::pending()),
        }
    }

    /// Completes when all written bytes were sent, or the connection has failed. Call it before a reset, which
    /// discards unsent bytes. The caller must not write afterwards. Without a wrapped socket, the default completes
    /// immediately.
    fn sent(&self) -> BoxFuture<'static, ()> {
        match self.wrapped() {
            Some(socket) => socket.sent(),
            None => Box::pin(std::future::ready(())),
        }
    }

    /// Prepares the socket for carrying QUIC packets.
    fn tune_for_quic(&self) {
        if let Some(socket) = self.wrapped() {
            socket.tune_for_quic();
        }
    }

    /// Keeps the queue of unsent bytes short, so that writes complete at the pace at which the peer reads. Without a
    /// wrapped socket, the default does nothing.
    fn limit_unsent_bytes(&self) {
        if let Some(socket) = self.wrapped() {
            socket.limit_unsent_bytes();
        }
    }

    /// Makes an idle connection fail within 30 s after its peer has vanished, and not only after minutes. Without a
    /// wrapped socket, the default does nothing.
    #[doc(hidden)]
    fn shorten_keepalive(&self) {
        if let Some(socket) = self.wrapped() {
            socket.shorten_keepalive();
        }
    }

    /// Moves the socket to the caller's runtime.
    ///
    /// # Errors
    /// Returns the operating system's error. The socket is closed then.
    fn rehome(self: Box<Self>) -> io::Result<Box<dyn Socket>>;
}

/// Required by hyper-util's pool.
impl Connection for Box<dyn Socket> {
    fn connected(&self) -> Connected {
        Connected::new()
    }
}

/// A listener for [`Socket`]s.
pub trait Listener: Send + Sync + fmt::Debug {
    /// Accepts the next connection.
    fn accept(&self) -> BoxFuture<'_, io::Result<Box<dyn Socket>>>;

    /// Returns the bound address.
    ///
    /// # Errors
    /// Returns an error if the address is not available.
    fn local_addr(&self) -> io::Result<SocketAddr>;
}

/// The sockets and the resolver of a node.
pub trait Network: Send + Sync + fmt::Debug + 'static {
    /// Binds a UDP socket on the caller's runtime. `shards` is the number of sockets that share the address, including
    /// this one; they are bound in the order of their shards. A socket receives the packets whose connection id
    /// belongs to its shard: the first byte modulo `shards` is the number of the shard. Packets whose id no
    /// shard has issued may reach any of them.
    ///
    /// # Errors
    /// Returns an error if the address is in use or does not belong to this host.
    fn bind_udp(&self, address: SocketAddr, shards: u16) -> io::Result<UdpBinding>;

    /// Returns the largest UDP payload that this host can send to `remote` without fragmentation, in bytes, or `None`
    /// if it is not known. The limit of the path may be lower. The default returns `None`.
    fn datagram_bytes_max(&self, remote: SocketAddr) -> Option<u16> {
        let _ = remote;
        None
    }

    /// Returns the runtime for the timers and tasks of QUIC.
    fn quic_runtime(&self) -> Arc<dyn mesh_quic::Runtime>;

    /// Listens on a TCP address.
    ///
    /// # Errors
    /// Returns an error if the address is in use or does not belong to this host.
    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>>;

    /// Listens on a Unix socket that only the current user may connect to. Replaces a socket file without a listener.
    /// The default does not support Unix sockets.
    ///
    /// # Errors
    /// Returns an error if the path is in use or cannot be created.
    fn listen_unix(&self, path: &Path) -> io::Result<Box<dyn Listener>> {
        let _ = path;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Connects to a TCP address. The caller must limit the time.
    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Socket>>>;

    /// Checks that a TCP address accepts connections, if possible without one that its server notices. The caller must
    /// limit the time. The default connects, and closes the connection.
    fn probe(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(async move { self.connect(address).await.map(drop) })
    }

    /// Connects to a Unix socket. The caller must limit the time.
    fn connect_unix<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, io::Result<Box<dyn Socket>>>;

    /// Binds a UDP port for the packets of users, on the caller's runtime. The default does not support it.
    ///
    /// # Errors
    /// Returns an error if the address is in use or does not belong to this host.
    fn listen_flows(&self, address: SocketAddr) -> io::Result<Arc<dyn FlowSocket>> {
        let _ = address;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Creates a UDP socket that is connected to a target. The default does not support it.
    ///
    /// # Errors
    /// Returns an error if this host has no route to the address, and `QuotaExceeded` if there are too many such sockets.
    fn connect_flow(&self, address: SocketAddr) -> io::Result<Box<dyn FlowSocket>> {
        let _ = address;
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Resolves a host name to its addresses, in the resolver's order. The list is never empty. The caller must limit
    /// the time.
    fn resolve<'a>(
        &'a self,
        host: &'a str,
        port: u16,
    ) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>>;
}

/// Resolves `host:port` to its addresses, in the resolver's order. The caller must limit the time.
///
/// # Errors
/// Returns an error if `address` does not have this form, or the name has no address.
pub async fn resolve_address(network: &dyn Network, address: &str) -> io::Result<Vec<SocketAddr>> {
    if let Ok(address) = address.parse() {
        return Ok(vec![address]);
    }
    let (host, Some(port)) = split_port(address) else {
        return Err(io::Error::new(io::ErrorKind::InvalidInput, "not host:port"));
    };
    network.resolve(host, port).await
}
