//! A socket that follows its connection to another shard, even below TLS and hyper, which do not give it back.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use mesh_io::net::Socket;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::Placement;

/// Registers its socket with the caller's runtime at the first use after a move.
#[derive(Debug)]
pub(super) struct FollowingSocket {
    /// `None` after a registration has failed.
    socket: Option<Box<dyn Socket>>,
    placement: Arc<Placement>,
    registered_at: usize,
    resets_on_close: AtomicBool,
}

impl FollowingSocket {
    /// `socket` is registered with the first shard.
    pub(super) fn new(socket: Box<dyn Socket>, placement: Arc<Placement>) -> Self {
        Self {
            socket: Some(socket),
            placement,
            registered_at: 0,
            resets_on_close: AtomicBool::new(false),
        }
    }

    fn socket(&mut self) -> io::Result<Pin<&mut dyn Socket>> {
        let shard = self.placement.shard();
        if self.registered_at != shard {
            self.registered_at = shard;
            self.register()?;
        }
        match &mut self.socket {
            Some(socket) => Ok(Pin::new(&mut **socket)),
            None => Err(io::ErrorKind::NotConnected.into()),
        }
    }

    fn register(&mut self) -> io::Result<()> {
        let Some(socket) = self.socket.take() else {
            return Ok(());
        };
        // A failure closes the socket, and a cut response must not look complete.
        socket.set_reset_on_close(true);
        let socket = self.socket.insert(socket.rehome()?);
        socket.set_reset_on_close(*self.resets_on_close.get_mut());
        Ok(())
    }
}

impl Socket for FollowingSocket {
    fn set_reset_on_close(&self, reset: bool) {
        self.resets_on_close.store(reset, Ordering::Relaxed);
        if let Some(socket) = &self.socket {
            socket.set_reset_on_close(reset);
        }
    }

    fn peer_addr(&self) -> Option<SocketAddr> {
        self.socket.as_ref()?.peer_addr()
    }

    fn wrapped(&self) -> Option<&dyn Socket> {
        self.socket.as_deref()
    }

    fn rehome(mut self: Box<Self>) -> io::Result<Box<dyn Socket>> {
        let socket = self.socket.take();
        socket.ok_or(io::ErrorKind::NotConnected)?.rehome()
    }
}

impl AsyncRead for FollowingSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.socket()?.poll_read(cx, buf)
    }
}

impl AsyncWrite for FollowingSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.socket()?.poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.socket()?.poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        let socket = self.socket.as_ref();
        socket.is_some_and(|socket| socket.is_write_vectored())
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket()?.poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.socket()?.poll_shutdown(cx)
    }
}
