//! The operating system's TCP and Unix sockets.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::os::unix::fs::{FileTypeExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures_util::FutureExt as _;
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};

use super::{BoxFuture, Listener, Socket};

/// Idle time before the kernel probes a TCP peer, to detect peers that disappeared.
const TCP_KEEPALIVE_IDLE: Duration = Duration::from_secs(60);

/// Interval between these probes.
const TCP_KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);

/// Length of the queue of connections that are not accepted yet.
const TCP_BACKLOG: i32 = 1024;

fn bind_tcp(address: SocketAddr) -> io::Result<tokio::net::TcpListener> {
    let socket = socket2::Socket::new(
        socket2::Domain::for_address(address),
        socket2::Type::STREAM,
        Some(socket2::Protocol::TCP),
    )?;
    // A restarted proxy must not wait for old connections in TIME-WAIT.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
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
    listener: tokio::net::UnixListener,
    path: PathBuf,
}

impl SystemUnixListener {
    pub(super) fn bind(path: &Path) -> io::Result<Self> {
        let left_behind = std::fs::symlink_metadata(path)
            .is_ok_and(|found| found.file_type().is_socket())
            && std::os::unix::net::UnixStream::connect(path)
                .is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused);
        if left_behind {
            std::fs::remove_file(path)?;
        }
        let socket = socket2::Socket::new(socket2::Domain::UNIX, socket2::Type::STREAM, None)?;
        socket.set_nonblocking(true)?;
        socket.bind(&socket2::SockAddr::unix(path)?)?;
        // Set before the socket listens, so that no other user can connect.
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
        socket.listen(TCP_BACKLOG)?;
        Ok(Self {
            listener: tokio::net::UnixListener::from_std(socket.into())?,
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
    Unix(tokio::net::UnixStream),
}

impl SystemSocket {
    pub(super) async fn connect(address: SocketAddr) -> io::Result<Self> {
        let stream = tokio::net::TcpStream::connect(address).await?;
        configure_tcp(&SockRef::from(&stream));
        Ok(Self::Tcp(SystemTcp::new(stream, address)))
    }

    pub(super) async fn connect_unix(path: &Path) -> io::Result<Self> {
        tokio::net::UnixStream::connect(path).await.map(Self::Unix)
    }
}

/// Takes over a connected stream, such as one of another network namespace.
#[cfg(target_os = "linux")]
pub fn adopt(stream: tokio::net::TcpStream, peer: SocketAddr) -> Box<dyn Socket> {
    configure_tcp(&SockRef::from(&stream));
    Box::new(SystemSocket::Tcp(SystemTcp::new(stream, peer)))
}

#[derive(Debug)]
pub(super) struct SystemTcp {
    stream: tokio::net::TcpStream,
    /// Stored here, because the operating system does not return it after the peer has disconnected.
    peer: SocketAddr,
    /// Whether closing currently resets the connection. It saves the system call if nothing changes.
    resets: AtomicBool,
    /// The connection has failed. The kernel reports a failure once, to a read or a write; later reads return an end
    /// of file.
    has_failed: bool,
}

impl SystemTcp {
    fn new(stream: tokio::net::TcpStream, peer: SocketAddr) -> Self {
        Self {
            stream,
            peer,
            resets: AtomicBool::new(false),
            has_failed: false,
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

    /// Completes when the socket is ready for `interest`. It uses a second descriptor, because reads and writes use
    /// the readiness of the first one.
    fn ready(&self, interest: Interest) -> impl Future<Output = io::Result<()>> + Send + 'static {
        let second = self.stream.as_fd().try_clone_to_owned();
        async move {
            let second = tokio::net::TcpStream::from_std(second?.into())?;
            second.ready(interest).await.map(drop)
        }
    }

    fn set_reset_on_close(&self, reset: bool) {
        if self.resets.swap(reset, Ordering::Relaxed) != reset {
            // A zero linger time makes close(2) send RST (RFC 9293, section 3.10.5, ABORT).
            let linger = reset.then_some(Duration::ZERO);
            let _ = SockRef::from(&self.stream).set_linger(linger);
        }
    }

    fn rehome(self) -> io::Result<Self> {
        Ok(Self {
            stream: tokio::net::TcpStream::from_std(self.stream.into_std()?)?,
            peer: self.peer,
            resets: self.resets,
            has_failed: self.has_failed,
        })
    }
}

/// Sets the options of all TCP connections. Accepted connections inherit them from their listener, which saves four
/// system calls for each.
fn configure_tcp(socket: &SockRef<'_>) {
    // Best effort: a connection works without these options.
    let _ = socket.set_tcp_nodelay(true);
    let keepalive = TcpKeepalive::new()
        .with_time(TCP_KEEPALIVE_IDLE)
        .with_interval(TCP_KEEPALIVE_INTERVAL);
    let _ = socket.set_tcp_keepalive(&keepalive);
}

impl Socket for SystemSocket {
    fn set_reset_on_close(&self, reset: bool) {
        match self {
            Self::Tcp(tcp) => tcp.set_reset_on_close(reset),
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
            Self::Tcp(tcp) => tcp.stream.local_addr().ok(),
            Self::Unix(_) => None,
        }
    }

    fn broken(&self) -> BoxFuture<'static, ()> {
        let Self::Tcp(tcp) = self else {
            // A Unix socket has no failure other than its end.
            return Box::pin(std::future::pending());
        };
        let broken = tcp.ready(Interest::ERROR);
        Box::pin(async move {
            if broken.await.is_err() {
                // No descriptor is available. The next read or write reports the failure.
                std::future::pending::<()>().await;
            }
        })
    }

    fn sent(&self) -> BoxFuture<'static, ()> {
        let Self::Tcp(tcp) = self else {
            // Written bytes are already in the peer's receive buffer.
            return Box::pin(std::future::ready(()));
        };
        // With this option, the socket is writable only if it has no unsent bytes.
        #[cfg(target_os = "linux")]
        let _ = SockRef::from(&tcp.stream).set_tcp_notsent_lowat(1);
        Box::pin(tcp.ready(Interest::WRITABLE).map(drop))
    }

    #[cfg(target_os = "linux")]
    fn tune_for_quic(&self) {
        if let Self::Tcp(tcp) = self {
            let socket = SockRef::from(&tcp.stream);
            // Data waits in QUIC's streams instead of the kernel, where a small request could not overtake it.
            let _ = socket.set_tcp_notsent_lowat(16 << 10);
            // BBR keeps its rate when packets are lost at random. `mesh doctor` warns if the host does not allow it.
            let _ = socket.set_tcp_congestion(b"bbr");
        }
    }

    #[cfg(target_os = "linux")]
    fn limit_unsent_bytes(&self) {
        if let Self::Tcp(tcp) = self {
            // The kernel would queue megabytes, and accept more only after a third of them was sent.
            let _ = SockRef::from(&tcp.stream).set_tcp_notsent_lowat(128 << 10);
        }
    }

    fn rehome(self: Box<Self>) -> io::Result<Box<dyn Socket>> {
        let moved = match *self {
            Self::Tcp(tcp) => Self::Tcp(tcp.rehome()?),
            Self::Unix(stream) => Self::Unix(tokio::net::UnixStream::from_std(stream.into_std()?)?),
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
        let dialled = tokio::net::TcpStream::connect(address);
        let (dialled, accepted) = tokio::join!(dialled, listener.accept());
        let (accepted, _) = accepted.expect("accepted");
        let socket = SockRef::from(&accepted);
        assert!(socket.tcp_nodelay().expect("an option"));
        assert!(socket.keepalive().expect("an option"));
        let idle = socket.tcp_keepalive_time().expect("an option");
        assert_eq!(idle, TCP_KEEPALIVE_IDLE);
        let interval = socket.tcp_keepalive_interval().expect("an option");
        assert_eq!(interval, TCP_KEEPALIVE_INTERVAL);
        drop(dialled);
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
            tcp.set_reset_on_close(reset);
            let linger = SockRef::from(&tcp.stream).linger().expect("an option");
            assert_eq!(linger, reset.then_some(Duration::ZERO));
        }
    }
}
