//! Streams in the place of a socket.

use std::net::SocketAddr;
use std::{fmt, io};

use mesh_quic::TunnelStream;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::client::TlsStream;
use tokio_util::either::Either;

use super::Socket;

/// A stream that resets itself if it is dropped before its end.
pub trait ResetOnDrop: AsyncRead + AsyncWrite + Send + Unpin + fmt::Debug + 'static {}

impl<S: ResetOnDrop> Socket for TlsStream<S> {
    fn set_reset_on_close(&self, _: bool) {}

    fn peer_addr(&self) -> Option<SocketAddr> {
        None
    }

    fn rehome(self: Box<Self>) -> io::Result<Box<dyn Socket>> {
        Ok(self)
    }
}

/// The socket must be set to reset when it closes, as the stream does.
impl Socket for Either<TunnelStream, Box<dyn Socket>> {
    fn set_reset_on_close(&self, _: bool) {}

    fn peer_addr(&self) -> Option<SocketAddr> {
        None
    }

    fn rehome(self: Box<Self>) -> io::Result<Box<dyn Socket>> {
        Ok(self)
    }
}
