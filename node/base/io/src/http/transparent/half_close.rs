//! Passes the half-close of an HTTP/1 client to the target of its open request.
//!
//! A client that abandons a request looks like one that has only finished sending. The target must decide, as on a direct
//! connection. Otherwise, a silent stream would hold its connections for minutes.
//!
//! hyper has no interface for this. Both sockets act in `poll_flush`, which hyper calls whenever its task wakes and its
//! own buffer is empty.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use std::{fmt, io};

use bytes::Bytes;
use http::Request;
use http_body_util::BodyExt as _;
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::sync::CancellationToken;

use super::RelayBody;
use crate::http::connection::ConnectionState;
use crate::net::rewound::Rewound;
use crate::net::{BoxFuture, Socket, delegate};

/// Quick responses end before the half-close, so that pipelined requests keep their connection.
const DELAY: Duration = Duration::from_secs(1);

const READ_AHEAD_BYTES: usize = 8 << 10;

/// An extension of a request. It is cancelled when the client has closed its sending side.
#[derive(Debug, Clone)]
pub struct ClientEnd(pub(super) CancellationToken);

impl ClientEnd {
    pub fn is_reached(&self) -> bool {
        self.0.is_cancelled()
    }
}

/// Reads ahead during a request, to notice the client's end.
#[derive(Debug)]
pub(super) struct ClientSocket {
    socket: Rewound,
    state: Arc<ConnectionState>,
}

impl ClientSocket {
    pub(super) fn new(socket: Box<dyn Socket>, state: Arc<ConnectionState>) -> Self {
        Self {
            socket: Rewound::new(Bytes::new(), socket),
            state,
        }
    }
}

impl AsyncRead for ClientSocket {
    delegate!(socket: poll_read);
}

impl AsyncWrite for ClientSocket {
    delegate!(socket: writes, poll_shutdown);

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let has_request = self.state.is_http1() && self.state.idle_since().is_none();
        if has_request && !self.socket.is_rewound() && !self.state.half_closed.is_cancelled() {
            let mut bytes = [0; READ_AHEAD_BYTES];
            let mut read = ReadBuf::new(&mut bytes);
            if Pin::new(&mut self.socket)
                .poll_read(cx, &mut read)?
                .is_ready()
            {
                self.socket.rewind(Bytes::copy_from_slice(read.filled()));
                if read.filled().is_empty() {
                    self.state.half_closed.cancel();
                }
                // hyper may be waiting for these bytes.
                cx.waker().wake_by_ref();
            }
        }
        Pin::new(&mut self.socket).poll_flush(cx)
    }
}

impl Socket for ClientSocket {
    delegate!(socket: set_reset_on_close, peer_addr);

    fn wrapped(&self) -> Option<&dyn Socket> {
        self.socket.wrapped()
    }

    fn rehome(self: Box<Self>) -> io::Result<Box<dyn Socket>> {
        Ok(self)
    }
}

/// Controls when a [`TargetSocket`] closes its sending side.
#[derive(Clone, Default)]
pub(super) struct HalfClose(Arc<Mutex<SendingSide>>);

#[derive(Default)]
enum SendingSide {
    #[default]
    Open,
    OpenUntil(BoxFuture<'static, ()>),
    Closing,
    Closed,
}

impl HalfClose {
    /// Schedules the half-close after the body of `request` and its [`ClientEnd`], instead of those of an earlier request.
    pub(super) fn follow(&self, request: Request<RelayBody>) -> Request<RelayBody> {
        let Some(ClientEnd(end)) = request.extensions().get().cloned() else {
            *self.lock() = SendingSide::Open;
            return request;
        };
        let written = CancellationToken::new();
        let guard = written.clone().drop_guard();
        *self.lock() = SendingSide::OpenUntil(Box::pin(async move {
            end.cancelled().await;
            written.cancelled().await;
            tokio::time::sleep(DELAY).await;
        }));
        // hyper drops the body, and with it the guard, when the whole request is in its buffer.
        let holds_guard = move |error| {
            let _held = &guard;
            error
        };
        request.map(|body| body.map_err(holds_guard).boxed_unsync())
    }

    pub(super) fn has_begun(&self) -> bool {
        matches!(*self.lock(), SendingSide::Closing | SendingSide::Closed)
    }

    fn lock(&self) -> MutexGuard<'_, SendingSide> {
        self.0.lock()
    }
}

impl fmt::Debug for HalfClose {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("HalfClose").finish_non_exhaustive()
    }
}

#[derive(Debug)]
pub(super) struct TargetSocket {
    pub(super) socket: Box<dyn Socket>,
    pub(super) half_close: HalfClose,
}

impl AsyncRead for TargetSocket {
    delegate!(socket: poll_read);
}

impl AsyncWrite for TargetSocket {
    delegate!(socket: writes);

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let mut side = this.half_close.lock();
        if let SendingSide::OpenUntil(due) = &mut *side
            && due.as_mut().poll(cx).is_ready()
        {
            *side = SendingSide::Closing;
        }
        match *side {
            SendingSide::Open | SendingSide::OpenUntil(_) => {
                Pin::new(&mut this.socket).poll_flush(cx)
            }
            SendingSide::Closing => Pin::new(&mut this.socket)
                .poll_shutdown(cx)
                .map_ok(|()| *side = SendingSide::Closed),
            SendingSide::Closed => Poll::Ready(Ok(())),
        }
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.half_close.has_begun() {
            return self.poll_flush(cx);
        }
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

impl Socket for TargetSocket {
    delegate!(socket: wrapped, set_reset_on_close, peer_addr);

    fn rehome(self: Box<Self>) -> io::Result<Box<dyn Socket>> {
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::net::assert_writes_vectored;

    #[tokio::test]
    async fn writes_are_vectored() {
        assert_writes_vectored(|socket| ClientSocket::new(socket, ConnectionState::new(true)))
            .await;
        assert_writes_vectored(|socket| TargetSocket {
            socket,
            half_close: HalfClose::default(),
        })
        .await;
    }
}
