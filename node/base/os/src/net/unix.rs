//! The sockets of Linux and macOS.

mod flow;
mod quic;

use std::io::{self, IoSlice};
use std::os::fd::AsFd as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead as _, AsyncWrite as _, Interest, ReadBuf};
use tokio::net::TcpStream;
pub use tokio::net::{UnixListener, UnixStream};

pub(super) use self::flow::Flow;
pub(super) use self::quic::Quic;

pub(super) fn listen_unix(path: &Path, backlog: i32) -> io::Result<UnixListener> {
    if crate::socket_dir::is_abandoned(path) {
        std::fs::remove_file(path)?;
    }
    let socket = socket2::Socket::new(socket2::Domain::UNIX, socket2::Type::STREAM, None)?;
    socket.set_nonblocking(true)?;
    socket.bind(&socket2::SockAddr::unix(path)?)?;
    // Set before the socket listens, so that no other user can connect.
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600))?;
    socket.listen(backlog)?;
    UnixListener::from_std(socket.into())
}

pub(super) fn rehome_unix(stream: UnixStream) -> io::Result<UnixStream> {
    UnixStream::from_std(stream.into_std()?)
}

#[derive(Debug)]
pub(super) struct Tcp(TcpStream);

impl Tcp {
    pub(super) fn new(stream: TcpStream) -> Self {
        Self(stream)
    }

    pub(super) fn get(&self) -> &TcpStream {
        &self.0
    }

    pub(super) fn into_std(self) -> io::Result<std::net::TcpStream> {
        self.0.into_std()
    }

    /// Completes when the socket is ready for `interest`. It uses a second descriptor, because reads and writes use
    /// the readiness of the first one.
    pub(super) fn ready(&self, interest: Interest) -> impl Future<Output = io::Result<()>> + use<> {
        let second = self.0.as_fd().try_clone_to_owned();
        async move {
            let second = TcpStream::from_std(second?.into())?;
            second.ready(interest).await.map(drop)
        }
    }

    pub(super) fn broken(&self) -> impl Future<Output = io::Result<()>> + use<> {
        self.ready(Interest::ERROR)
    }

    #[inline]
    pub(super) fn poll_read(
        &mut self,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buf)
    }

    #[inline]
    pub(super) fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(cx, buf)
    }

    #[inline]
    pub(super) fn poll_write_vectored(
        &mut self,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write_vectored(cx, bufs)
    }

    pub(super) fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
