//! A connection to the original from before an intercept. Its bytes pass unchanged. During an intercept it closes when
//! idle, and HTTP/1 moves to the relay with its next request, because a busy connection is never idle for long.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;
use std::{fmt, io};

use mesh_io::changes::Watcher;
use mesh_io::net::observed::written_slices;
use mesh_io::net::rewound::Rewound;
use mesh_io::net::{BoxFuture, Socket, delegate, pipe};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::activity::Activity;

/// How long a connection may be idle during an intercept.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long an HTTP connection may be idle while the agent leaves.
const LEAVING_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether one service is intercepted.
pub(crate) trait InterceptWatch: Send + Sync {
    fn is_intercepted(&self) -> bool;

    fn changes(&self) -> Watcher;

    /// Completes when the agent starts to leave.
    fn leaving(&self) -> BoxFuture<'static, ()>;
}

/// The sockets for the relay: that of the client, and that of the original.
type Handover = (Box<dyn Socket>, Box<dyn Socket>);

/// One task must both read and write it.
pub(crate) struct UnsplitSocket {
    socket: Box<dyn Socket>,
    service: Arc<dyn InterceptWatch>,
    activity: Activity,
    idle: Option<BoxFuture<'static, ()>>,
    handover: Option<oneshot::Sender<Handover>>,
    /// Cancelled when `socket` is no longer that of the original.
    replaced: CancellationToken,
}

impl UnsplitSocket {
    /// The receiver fails if the connection ends without a handover.
    pub(crate) fn new(
        original: Box<dyn Socket>,
        service: Arc<dyn InterceptWatch>,
        is_http: bool,
    ) -> (Self, oneshot::Receiver<Handover>) {
        let (handover, receiver) = oneshot::channel();
        let socket = Self {
            socket: original,
            service,
            activity: if is_http {
                Activity::Unused
            } else {
                Activity::Tcp {
                    awaits_answer: false,
                }
            },
            idle: None,
            handover: Some(handover),
            replaced: CancellationToken::new(),
        };
        (socket, receiver)
    }

    /// Continues with `socket`, and returns that of the original.
    fn replace(&mut self, socket: Box<dyn Socket>) -> Box<dyn Socket> {
        (self.activity, self.idle, self.handover) = (Activity::Unknown, None, None);
        self.replaced.cancel();
        socket.set_reset_on_close(true);
        std::mem::replace(&mut self.socket, socket)
    }

    /// Restarts the idle time after bytes have passed, except for the pings and settings of HTTP/2.
    fn note_traffic(&mut self) {
        if !(matches!(self.activity, Activity::Http2(_)) && self.activity.is_idle()) {
            self.idle = None;
        }
    }
}

/// Completes when a connection that stays idle should close.
async fn idle_timeout(service: Arc<dyn InterceptWatch>, is_http: bool) {
    tokio::select! {
        biased;
        () = service.leaving(), if is_http => tokio::time::sleep(LEAVING_IDLE_TIMEOUT).await,
        () = intercept_timeout(&*service) => {}
    }
}

/// Completes after [`IDLE_TIMEOUT`] of an intercept.
async fn intercept_timeout(service: &dyn InterceptWatch) {
    let mut changes = service.changes();
    loop {
        while !service.is_intercepted() {
            changes.changed().await;
        }
        tokio::time::sleep(IDLE_TIMEOUT).await;
        if service.is_intercepted() {
            return;
        }
    }
}

impl AsyncRead for UnsplitSocket {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        if let Poll::Ready(result) = Pin::new(&mut this.socket).poll_read(cx, buf) {
            match &buf.filled()[before..] {
                [] => this.activity = Activity::Unknown,
                bytes => this.activity.target_sent(bytes),
            }
            this.note_traffic();
            return Poll::Ready(result);
        }
        if !this.activity.is_idle() {
            return Poll::Pending;
        }
        let is_http = !matches!(this.activity, Activity::Tcp { .. });
        let idle = this
            .idle
            .get_or_insert_with(|| Box::pin(idle_timeout(this.service.clone(), is_http)));
        ready!(idle.as_mut().poll(cx));
        let (closed, _) = pipe::pair();
        let closed = Rewound::new(this.activity.closing_bytes(), closed);
        this.replace(Box::new(closed)).set_reset_on_close(false);
        Pin::new(&mut this.socket).poll_read(cx, buf)
    }
}

impl AsyncWrite for UnsplitSocket {
    delegate!(socket: is_write_vectored, poll_flush);

    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[io::IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.activity.permits_handover()
            && self.service.is_intercepted()
            && let Some(handover) = self.handover.take()
        {
            let (socket, client) = pipe::pair();
            let _ = handover.send((client, self.replace(socket)));
            // A pending read waits for the previous socket.
            cx.waker().wake_by_ref();
        }
        let written = ready!(Pin::new(&mut self.socket).poll_write_vectored(cx, bufs))?;
        for bytes in written_slices(bufs, written) {
            self.activity.client_sent(bytes);
        }
        self.note_traffic();
        if self.idle.is_none() && self.activity.is_idle() {
            // The next read starts the idle time.
            cx.waker().wake_by_ref();
        }
        Poll::Ready(Ok(written))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.activity = Activity::Unknown;
        Pin::new(&mut self.socket).poll_shutdown(cx)
    }
}

impl Socket for UnsplitSocket {
    delegate!(socket: wrapped, set_reset_on_close, peer_addr);

    fn broken(&self) -> BoxFuture<'static, ()> {
        let (broken, replaced) = (self.socket.broken(), self.replaced.clone());
        if replaced.is_cancelled() {
            return broken;
        }
        Box::pin(async move {
            replaced.run_until_cancelled(broken).await;
            if replaced.is_cancelled() {
                std::future::pending::<()>().await;
            }
        })
    }

    fn rehome(self: Box<Self>) -> io::Result<Box<dyn Socket>> {
        Ok(self)
    }
}

impl fmt::Debug for UnsplitSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UnsplitSocket")
            .field("socket", &self.socket)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use mesh_io::live::Live;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::time::timeout;

    use super::*;

    const LEAVES_AFTER: Duration = Duration::from_secs(600);
    const REQUEST: &[u8] = b"GET / HTTP/1.1\r\n\r\n";
    const RESPONSE: &[u8] = b"HTTP/1.1 204 No Content\r\n\r\n";

    impl InterceptWatch for Live<bool> {
        fn is_intercepted(&self) -> bool {
            *self.now()
        }

        fn changes(&self) -> Watcher {
            Live::changes(self)
        }

        fn leaving(&self) -> BoxFuture<'static, ()> {
            Box::pin(tokio::time::sleep(LEAVES_AFTER))
        }
    }

    /// Returns `None` if the socket stays open and silent.
    async fn read(socket: &mut (impl AsyncRead + Unpin)) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        timeout(IDLE_TIMEOUT * 3, socket.read_buf(&mut bytes))
            .await
            .ok()?
            .unwrap();
        Some(bytes)
    }

    #[tokio::test(start_paused = true)]
    async fn a_leaving_agent_closes_only_idle_http() {
        for is_http in [false, true] {
            let (near, _original) = pipe::pair();
            let (mut socket, _) = UnsplitSocket::new(near, Arc::new(Live::new(false)), is_http);
            assert_eq!(
                timeout(LEAVES_AFTER * 2, socket.read_u8()).await.is_ok(),
                is_http
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_open_request_completes_before_the_close_or_the_handover() {
        for (is_http, sends_again) in [(false, false), (true, false), (true, true)] {
            let intercepted = Arc::new(Live::new(false));
            let (near, mut original) = pipe::pair();
            near.set_reset_on_close(true);
            let (mut socket, mut handover) = UnsplitSocket::new(near, intercepted.clone(), is_http);
            assert_eq!(read(&mut socket).await, None);
            socket.write_all(REQUEST).await.unwrap();
            assert_eq!(read(&mut original).await.unwrap(), REQUEST);
            intercepted.replace(true);
            assert_eq!(read(&mut socket).await, None);
            original.write_all(RESPONSE).await.unwrap();
            assert_eq!(read(&mut socket).await.unwrap(), RESPONSE);
            if sends_again {
                socket.write_all(REQUEST).await.unwrap();
                let (mut client, _kept) = handover.try_recv().unwrap();
                assert_eq!(read(&mut client).await.unwrap(), REQUEST);
                assert_eq!(read(&mut original).await, None);
            } else {
                assert_eq!(read(&mut socket).await.unwrap(), b"");
                assert_eq!(read(&mut original).await.unwrap(), b"");
                assert!(handover.await.is_err());
            }
        }
    }
}
