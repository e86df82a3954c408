//! The operating system's TCP and Unix sockets.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use mesh_os::net::origin::{self, Mark};
use mesh_os::net::{self as os, UnixListener, UnixStream};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{BoxFuture, Listener, Socket};

/// Idle time before the kernel probes a TCP peer, to detect peers that disappeared.
const TCP_KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

/// Interval between these probes.
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// The keepalive of [`Socket::shorten_keepalive`].
const SHORT_KEEPALIVE: TcpKeepalive = TcpKeepalive::new()
    .with_time(Duration::from_secs(15))
    .with_interval(Duration::from_secs(5))
    .with_retries(3);

/// Length of the queue of connections that are not accepted yet.
const TCP_BACKLOG: i32 = 1024;

fn bind_tcp(address: SocketAddr) -> io::Result<tokio::net::TcpListener> {
    let socket = os::bind_tcp(address)?;
    configure_tcp(&SockRef::from(&socket));
    socket.listen(TCP_BACKLOG)?;
    tokio::net::TcpListener::from_std(socket.into())
}

#[derive(Debug)]
pub(super) struct SystemListener(tokio::net::TcpListener);

impl SystemListener {
    pub(super) fn bind(address: SocketAddr) -> io::Result<Self> {
        bind_tcp(address).map(Self)
    }
}

impl Listener for SystemListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            let (stream, peer) = self.0.accept().await?;
            if !os::ACCEPT_INHERITS_OPTIONS {
                configure_tcp(&SockRef::from(&stream));
            }
            Ok(Box::new(SystemSocket::Tcp(SystemTcp::new(stream, peer))) as Box<dyn Socket>)
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }
}

/// A Unix listener. Dropping it removes its path.
#[derive(Debug)]
pub(super) struct SystemUnixListener {
    listener: UnixListener,
    path: PathBuf,
}

impl SystemUnixListener {
    pub(super) fn bind(path: &Path) -> io::Result<Self> {
        Ok(Self {
            listener: os::listen_unix(path, TCP_BACKLOG)?,
            path: path.to_owned(),
        })
    }
}

impl Drop for SystemUnixListener {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

impl Listener for SystemUnixListener {
    fn accept(&self) -> BoxFuture<'_, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            let (stream, _) = self.listener.accept().await?;
            Ok(Box::new(SystemSocket::Unix(stream)) as Box<dyn Socket>)
        })
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

#[derive(Debug)]
pub(super) enum SystemSocket {
    Tcp(SystemTcp),
    Unix(UnixStream),
}

impl SystemSocket {
    pub(super) async fn connect(address: SocketAddr) -> io::Result<Self> {
        let stream = tokio::net::TcpStream::connect(os::destination(address)).await?;
        configure_tcp(&SockRef::from(&stream));
        let mark = origin::mark_tcp(&stream, address)?;
        Ok(Self::Tcp(SystemTcp {
            mark,
            ..SystemTcp::new(stream, address)
        }))
    }

    pub(super) async fn connect_unix(path: &Path) -> io::Result<Self> {
        let stream = UnixStream::connect(path).await?;
        origin::mark_unix(&stream)?;
        Ok(Self::Unix(stream))
    }
}

/// Takes over a connected stream, such as one of another network namespace.
pub fn adopt(stream: tokio::net::TcpStream, peer: SocketAddr) -> Box<dyn Socket> {
    configure_tcp(&SockRef::from(&stream));
    Box::new(SystemSocket::Tcp(SystemTcp::new(stream, peer)))
}

/// Sets the options of [`adopt`] and [`Socket::tune_for_quic`] on a stream that cannot be taken over, such as one inside TLS.
pub fn tune_tcp_for_quic(stream: &tokio::net::TcpStream) {
    let socket = SockRef::from(stream);
    configure_tcp(&socket);
    set_quic_options(&socket);
}

#[derive(Debug)]
pub(super) struct SystemTcp {
    stream: os::TcpStream,
    /// Stored here, because the operating system does not return it after the peer has disconnected.
    peer: SocketAddr,
    /// The connection has failed. The kernel reports a failure once, to a read or a write; later reads return an end
    /// of file.
    has_failed: bool,
    /// Shows an admin listener of this host that a node has connected. It is dropped after the stream.
    mark: Option<Mark>,
}

impl SystemTcp {
    fn new(stream: tokio::net::TcpStream, peer: SocketAddr) -> Self {
        Self {
            stream: os::TcpStream::new(stream),
            peer,
            has_failed: false,
            mark: None,
        }
    }

    fn poll_read(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = ready!(Pin::new(&mut self.stream).poll_read(cx, buf));
        self.has_failed |= read.is_err();
        if self.has_failed && read.is_ok() && buf.filled().len() == before && buf.remaining() > 0 {
            return Poll::Ready(Err(io::ErrorKind::ConnectionReset.into()));
        }
        Poll::Ready(read)
    }

    /// Records whether a write has consumed the error that a read would return.
    fn note_written(&mut self, written: Poll<io::Result<usize>>) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Err(error)) = &written {
            // EPIPE means that the peer had ended its direction in order before.
            self.has_failed |= error.kind() != io::ErrorKind::BrokenPipe;
        }
        written
    }

    fn rehome(self) -> io::Result<Self> {
        Ok(Self {
            stream: self.stream.rehome()?,
            peer: self.peer,
            has_failed: self.has_failed,
            mark: self.mark,
        })
    }
}

/// Sets the options of all TCP connections. On Linux, accepted connections inherit them from their listener, which
/// saves four system calls for each.
fn configure_tcp(socket: &SockRef<'_>) {
    // Best effort: a connection works without these options.
    let _ = socket.set_tcp_nodelay(true);
    let keepalive = TcpKeepalive::new()
        .with_time(TCP_KEEPALIVE_IDLE)
        .with_interval(TCP_KEEPALIVE_INTERVAL);
    let _ = socket.set_tcp_keepalive(&keepalive);
}

/// Sets the options of a TCP connection that carries QUIC packets.
fn set_quic_options(socket: &SockRef<'_>) {
    // Data waits in QUIC's streams instead of the kernel, where a small request could not overtake it.
    os::limit_unsent_bytes(socket, 16 << 10);
    // BBR keeps its rate when packets are lost at random. `mesh doctor` warns if the host does not allow it.
    os::prefer_bbr(socket);
}

impl Socket for SystemSocket {
    fn set_reset_on_close(&self, reset: bool) {
        match self {
            Self::Tcp(tcp) => tcp.stream.set_reset_on_close(reset),
            // A Unix socket has no reset; the peer reads an end of file.
            Self::Unix(_) => {}
        }
    }

    fn peer_addr(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(tcp) => Some(tcp.peer),
            Self::Unix(_) => None,
        }
    }

    fn local_addr(&self) -> Option<SocketAddr> {
        match self {
            Self::Tcp(tcp) => tcp.stream.socket().local_addr().ok()?.as_socket(),
            Self::Unix(_) => None,
        }
    }

    fn broken(&self) -> BoxFuture<'static, ()> {
        let Self::Tcp(tcp) = self else {
            // A Unix socket has no failure other than its end.
            return Box::pin(std::future::pending());
        };
        tcp.stream.broken()
    }

    fn sent(&self) -> BoxFuture<'static, ()> {
        let Self::Tcp(tcp) = self else {
            // Written bytes are already in the peer's receive buffer.
            return Box::pin(std::future::ready(()));
        };
        tcp.stream.sent()
    }

    fn tune_for_quic(&self) {
        if let Self::Tcp(tcp) = self {
            set_quic_options(&tcp.stream.socket());
        }
    }

    fn limit_unsent_bytes(&self) {
        if let Self::Tcp(tcp) = self {
            // The kernel would queue megabytes, and accept more only after a third of them was sent.
            os::limit_unsent_bytes(&tcp.stream.socket(), 128 << 10);
        }
    }

    fn shorten_keepalive(&self) {
        if let Self::Tcp(tcp) = self {
            let _ = tcp.stream.socket().set_tcp_keepalive(&SHORT_KEEPALIVE);
        }
    }

    fn rehome(self: Box<Self>) -> io::Result<Box<dyn Socket>> {
        let moved = match *self {
            Self::Tcp(tcp) => Self::Tcp(tcp.rehome()?),
            Self::Unix(stream) => Self::Unix(os::rehome_unix(stream)?),
        };
        Ok(Box::new(moved))
    }
}

impl AsyncRead for SystemSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(tcp) => tcp.poll_read(cx, buf),
            Self::Unix(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for SystemSocket {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(tcp) => {
                let written = Pin::new(&mut tcp.stream).poll_write(cx, buf);
                tcp.note_written(written)
            }
            Self::Unix(stream) => Pin::new(stream).poll_write(cx, buf),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        match self.get_mut() {
            Self::Tcp(tcp) => {
                let written = Pin::new(&mut tcp.stream).poll_write_vectored(cx, bufs);
                tcp.note_written(written)
            }
            Self::Unix(stream) => Pin::new(stream).poll_write_vectored(cx, bufs),
        }
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(tcp) => Pin::new(&mut tcp.stream).poll_flush(cx),
            Self::Unix(stream) => Pin::new(stream).poll_flush(cx),
        }
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Tcp(tcp) => Pin::new(&mut tcp.stream).poll_shutdown(cx),
            Self::Unix(stream) => Pin::new(stream).poll_shutdown(cx),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn accepted_connections_have_the_options_of_their_listener() {
        let listener = bind_tcp(([127, 0, 0, 1], 0).into()).expect("a free port");
        let address = listener.local_addr().expect("bound");
        let outgoing = tokio::net::TcpStream::connect(address);
        let (outgoing, accepted) = tokio::join!(outgoing, listener.accept());
        let (accepted, _) = accepted.expect("accepted");
        let socket = SockRef::from(&accepted);
        assert!(socket.tcp_nodelay().expect("an option"));
        assert!(socket.keepalive().expect("an option"));
        let idle = socket.tcp_keepalive_time().expect("an option");
        assert_eq!(idle, TCP_KEEPALIVE_IDLE);
        let interval = socket.tcp_keepalive_interval().expect("an option");
        assert_eq!(interval, TCP_KEEPALIVE_INTERVAL);
        drop(outgoing);
    }

    #[tokio::test]
    async fn the_address_of_a_disconnected_peer_is_known() {
        let listener = SystemListener::bind(([127, 0, 0, 1], 0).into()).expect("a free port");
        let address = listener.local_addr().expect("bound");
        let user = tokio::net::TcpStream::connect(address)
            .await
            .expect("connected");
        let known = user.local_addr().expect("connected");
        SockRef::from(&user)
            .set_linger(Some(Duration::ZERO))
            .expect("an option");
        drop(user);
        let socket = listener.accept().await.expect("accepted");
        assert_eq!(socket.peer_addr(), Some(known));
    }

    #[tokio::test]
    async fn reset_on_close_can_be_set_and_cleared() {
        let listener = bind_tcp(([127, 0, 0, 1], 0).into()).expect("a free port");
        let address = listener.local_addr().expect("bound");
        let stream = tokio::net::TcpStream::connect(address).await;
        let tcp = SystemTcp::new(stream.expect("connected"), address);
        for reset in [true, true, false, false, true] {
            tcp.stream.set_reset_on_close(reset);
            let linger = tcp.stream.socket().linger().expect("an option");
            assert_eq!(linger, reset.then_some(Duration::ZERO));
        }
    }
}
