//! TLS over a [`Socket`].

use std::io;
use std::net::SocketAddr;

use tokio_rustls::TlsStream;

use super::Socket;

/// The first byte of a TLS connection (RFC 8446, section 5.1).
pub const HANDSHAKE_RECORD: u8 = 0x16;

impl Socket for TlsStream<Box<dyn Socket>> {
    fn wrapped(&self) -> Option<&dyn Socket> {
        Some(self.get_ref().0.as_ref())
    }

    fn set_reset_on_close(&self, reset: bool) {
        self.get_ref().0.set_reset_on_close(reset);
    }

    fn peer_addr(&self) -> Option<SocketAddr> {
        self.get_ref().0.peer_addr()
    }

    fn rehome(self: Box<Self>) -> io::Result<Box<dyn Socket>> {
        // The TLS session cannot be separated from its socket, which works from any runtime.
        Ok(self)
    }
}
