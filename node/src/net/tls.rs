//! TLS over a [`Socket`].

use std::io;
use std::net::SocketAddr;

use tokio_rustls::TlsStream;

use super::{BoxFuture, Socket};

/// The first byte of a TLS connection (RFC 8446, section 5.1).
pub(crate) const HANDSHAKE_RECORD: u8 = 0x16;

impl Socket for TlsStream<Box<dyn Socket>> {
    fn set_reset_on_close(&self, reset: bool) {
        self.get_ref().0.set_reset_on_close(reset);
    }

    fn peer_addr(&self) -> Option<SocketAddr> {
        self.get_ref().0.peer_addr()
    }

    fn local_addr(&self) -> Option<SocketAddr> {
        self.get_ref().0.local_addr()
    }

    fn broken(&self) -> BoxFuture<'static, ()> {
        self.get_ref().0.broken()
    }

    fn sent(&self) -> BoxFuture<'static, ()> {
        self.get_ref().0.sent()
    }

    fn tune_for_quic(&self) {
        self.get_ref().0.tune_for_quic();
    }

    fn rehome(self: Box<Self>) -> io::Result<Box<dyn Socket>> {
        // The TLS session cannot be separated from its socket, which works from any runtime.
        Ok(self)
    }
}
