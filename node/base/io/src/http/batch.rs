//! Joins the frames that an HTTP/2 connection writes in one poll.
//!
//! h2 writes and flushes each DATA frame alone. That takes a system call and a TLS record for each small response, and
//! two records for each full frame, which is 9 bytes longer than a record.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{Buf as _, BufMut as _, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// The maximum size of a batch, in bytes: four TLS records, which rustls accepts in one write.
const BATCH_BYTES_MAX: usize = (64 << 10) - LEAD_BYTES;

/// The unused bytes before a batch. Large allocations begin at a page, and rustls copies each record to the sixth byte
/// of one. AMD's processors copy up to 25 times more slowly to an offset in a page that is just above the source's.
const LEAD_BYTES: usize = 64;

/// Returns the socket for a connection, and the flusher that must run that connection.
pub(super) fn batched<T>(io: T) -> (BatchedIo<T>, Flusher<T>) {
    let batch = Arc::new(Mutex::new(Batch {
        io,
        bytes: BytesMut::new(),
        is_unflushed: false,
        is_writer_blocked: false,
        failure: None,
    }));
    (BatchedIo(batch.clone()), Flusher(batch))
}

/// A socket whose flushes are left to its [`Flusher`].
#[derive(Debug)]
pub(super) struct BatchedIo<T>(Arc<Mutex<Batch<T>>>);

/// Sends the bytes that were written to a [`BatchedIo`].
#[derive(Debug)]
pub(super) struct Flusher<T>(Arc<Mutex<Batch<T>>>);

impl<T: AsyncWrite + Unpin> Flusher<T> {
    /// Runs `connection`, and flushes the socket after each poll of it. No data waits for a timer or for further data.
    pub(super) fn run<F: Future>(self, connection: F) -> impl Future<Output = F::Output> {
        // An async function would reserve memory for the connection twice.
        let mut connection = Box::pin(connection);
        poll_fn(move |cx| {
            let polled = connection.as_mut().poll(cx);
            let mut batch = self.0.lock();
            if let Poll::Ready(Err(error)) = batch.poll_end_of_turn(cx) {
                batch.is_unflushed = false;
                batch.failure = Some(error);
                cx.waker().wake_by_ref();
            }
            polled
        })
    }
}

#[derive(Debug)]
struct Batch<T> {
    io: T,
    /// Holds no memory while it is empty.
    bytes: BytesMut,
    is_unflushed: bool,
    /// A write of the connection in this poll waits for `io`.
    is_writer_blocked: bool,
    /// The error of the last flush, which the connection receives from its next read or write.
    failure: Option<io::Error>,
}

impl<T> Batch<T> {
    fn check(&mut self) -> io::Result<()> {
        self.failure.take().map_or(Ok(()), Err)
    }
}

impl<T: AsyncWrite + Unpin> Batch<T> {
    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.bytes.is_empty() {
            match ready!(Pin::new(&mut self.io).poll_write(cx, &self.bytes))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                written => self.bytes.advance(written),
            }
        }
        self.bytes = BytesMut::new();
        Poll::Ready(Ok(()))
    }

    fn poll_end_of_turn(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        // Progress here could consume the readiness for which the writer waits.
        if std::mem::take(&mut self.is_writer_blocked) {
            return Poll::Pending;
        }
        if self.is_unflushed {
            ready!(self.poll_send(cx))?;
            ready!(Pin::new(&mut self.io).poll_flush(cx))?;
            self.is_unflushed = false;
        }
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for BatchedIo<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let batch = &mut *self.0.lock();
        batch.check()?;
        Pin::new(&mut batch.io).poll_read(cx, buf)
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for BatchedIo<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let batch = &mut *self.0.lock();
        batch.check()?;
        if batch.bytes.len() == batch.bytes.capacity() {
            let sent = batch.poll_send(cx)?;
            batch.is_writer_blocked = sent.is_pending();
            ready!(sent);
            batch.bytes = BytesMut::with_capacity(LEAD_BYTES + BATCH_BYTES_MAX);
            batch.bytes.put_bytes(0, LEAD_BYTES);
            batch.bytes.advance(LEAD_BYTES);
        }
        let before = batch.bytes.len();
        for buf in bufs {
            let taken = buf.len().min(batch.bytes.capacity() - batch.bytes.len());
            batch.bytes.extend_from_slice(&buf[..taken]);
        }
        batch.is_unflushed = true;
        Poll::Ready(Ok(batch.bytes.len() - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(self.0.lock().check())
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let batch = &mut *self.0.lock();
        batch.check()?;
        // From now on, the connection itself sends the rest.
        batch.is_unflushed = false;
        ready!(batch.poll_send(cx))?;
        Pin::new(&mut batch.io).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use bytes::Bytes;
    use futures_util::future::join_all;
    use http::{Request, Response};
    use http_body_util::Full;
    use hyper::service::service_fn;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::http::connection::{ConnectionState, UserIo};
    use crate::http::executor::TrackedExecutor;
    use crate::http::server::HttpServer;
    use crate::net::observed::{SocketObserver, observe};
    use crate::net::pipe;

    /// The size of each write.
    #[derive(Clone, Default)]
    struct Writes(Arc<Mutex<Vec<usize>>>);

    impl SocketObserver for Writes {
        fn on_read(&mut self, _: &[u8]) {}

        fn on_write<'a>(&mut self, slices: impl Iterator<Item = &'a [u8]>) {
            self.0.lock().push(slices.map(<[u8]>::len).sum());
        }
    }

    #[tokio::test]
    async fn concurrent_responses_share_a_write() {
        let (client, accepted) = pipe::pair();
        let writes = Writes::default();
        let accepted = observe(accepted, writes.clone());
        tokio::spawn(async move {
            let state = ConnectionState::new(false);
            let io = UserIo::new(accepted, Bytes::new(), state);
            let body = || Full::new(Bytes::from_static(&[0; 2000]));
            let service =
                service_fn(move |_| std::future::ready(Ok::<_, h2::Error>(Response::new(body()))));
            let server = HttpServer::new(TrackedExecutor::new(CancellationToken::new()));
            let _ = server.serve(io, service, pending()).await;
        });
        let (mut sender, connection) = h2::client::handshake(client).await.unwrap();
        tokio::spawn(connection);
        let request = || Request::get("http://web/").body(()).unwrap();
        let responses = (0..16).map(|_| sender.send_request(request(), true).unwrap().0);
        for response in join_all(responses).await {
            response.unwrap().body_mut().data().await.unwrap().unwrap();
        }
        let writes = writes.0.lock();
        let with_data = writes.iter().filter(|bytes| **bytes > 2000);
        assert_eq!(with_data.count(), 1, "{writes:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_reader_receives_all_bytes_without_a_shutdown() {
        let sent: Vec<u8> = (0..=250).cycle().take(3 * BATCH_BYTES_MAX + 7).collect();
        let (near, mut far) = tokio::io::duplex(1000);
        let (mut io, flusher) = batched(tokio::io::BufWriter::new(near));
        let writing = flusher.run(async {
            io.write_all(&sent).await.unwrap();
            pending::<()>().await;
        });
        let mut received = vec![0; sent.len()];
        tokio::select! {
            () = writing => {}
            read = far.read_exact(&mut received) => assert!(read.is_ok()),
        }
        assert!(received == sent);
    }

    #[tokio::test(start_paused = true)]
    async fn a_blocked_socket_holds_one_batch() {
        let (near, _far) = tokio::io::duplex(1);
        let mut accepted = 0;
        let (mut io, flusher) = batched(near);
        let writing = flusher.run(async {
            while let Ok(written) = io.write(&[0; 1000]).await {
                accepted += written;
            }
        });
        let _ = tokio::time::timeout(std::time::Duration::from_secs(1), writing).await;
        assert_eq!(accepted, BATCH_BYTES_MAX);
    }

    #[tokio::test]
    async fn the_connection_receives_the_error_of_a_flush() {
        let (reader, _open) = tokio::io::duplex(1);
        let (writer, closed) = tokio::io::duplex(1);
        drop(closed);
        let (mut io, flusher) = batched(tokio::io::join(reader, writer));
        let read = flusher.run(async {
            io.write_all(b"lost").await.unwrap();
            io.read_u8().await
        });
        assert_eq!(read.await.unwrap_err().kind(), io::ErrorKind::BrokenPipe);
    }
}
