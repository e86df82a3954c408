//! A socket whose first bytes were inspected.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{Socket, delegate};

/// Returns bytes that were already read, and then those of the socket.
#[derive(Debug)]
pub struct Rewound {
    read: Bytes,
    socket: Box<dyn Socket>,
    addresses: Option<(SocketAddr, SocketAddr)>,
}

impl Rewound {
    pub fn new(read: impl Into<Bytes>, socket: Box<dyn Socket>) -> Self {
        Self {
            read: read.into(),
            socket,
            addresses: None,
        }
    }

    /// Overrides the peer's address and the local address, unless `addresses` is `None`.
    pub fn with_addresses(self, addresses: Option<(SocketAddr, SocketAddr)>) -> Self {
        Self { addresses, ..self }
    }

    /// Whether the next read returns bytes that were already read.
    pub(crate) fn is_rewound(&self) -> bool {
        !self.read.is_empty()
    }

    /// Makes the next reads return `read`. All earlier bytes must have been read again.
    pub(crate) fn rewind(&mut self, read: Bytes) {
        debug_assert!(!self.is_rewound());
        self.read = read;
    }
}

impl Socket for Rewound {
    delegate!(socket: wrapped, set_reset_on_close, rehome);

    fn peer_addr(&self) -> Option<SocketAddr> {
        self.addresses
            .map(|(peer, _)| peer)
            .or_else(|| self.socket.peer_addr())
    }

    fn local_addr(&self) -> Option<SocketAddr> {
        self.addresses
            .map(|(_, local)| local)
            .or_else(|| self.socket.local_addr())
    }
}

impl AsyncRead for Rewound {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.read.is_empty() {
            return Pin::new(&mut self.socket).poll_read(cx, buf);
        }
        let bytes = self.read.len().min(buf.remaining());
        buf.put_slice(&self.read.split_to(bytes));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Rewound {
    delegate!(socket: writes, poll_flush, poll_shutdown);
}
