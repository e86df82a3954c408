//! The sockets of Windows.

mod tcp;
mod udp;

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

pub(super) use self::tcp::Tcp;
pub(super) use self::udp::{Flow, Quic};
use crate::{Feature, Unsupported};

pub(super) fn listen_unix(_: &Path, _: i32) -> io::Result<UnixListener> {
    Err(Unsupported(Feature::UnixSockets).into())
}

pub(super) fn rehome_unix(stream: UnixStream) -> io::Result<UnixStream> {
    Ok(stream)
}

/// Takes the place of tokio's type. It has no values.
#[derive(Debug)]
pub struct UnixListener(Infallible);

impl UnixListener {
    /// Accepts a connection.
    pub async fn accept(&self) -> io::Result<(UnixStream, ())> {
        match self.0 {}
    }
}

/// Takes the place of tokio's type. It has no values.
#[derive(Debug)]
pub struct UnixStream(Infallible);

impl UnixStream {
    /// Returns the error of [`Feature::UnixSockets`].
    pub async fn connect(_: &Path) -> io::Result<Self> {
        Err(Unsupported(Feature::UnixSockets).into())
    }
}

impl AsyncRead for UnixStream {
    fn poll_read(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        _: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.0 {}
    }
}

impl AsyncWrite for UnixStream {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, _: &[u8]) -> Poll<io::Result<usize>> {
        match self.0 {}
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.0 {}
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.0 {}
    }
}
