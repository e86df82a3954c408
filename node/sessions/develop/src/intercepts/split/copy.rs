//! Copies of requests for sessions. The original never waits for a copy: one that falls behind is cut.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream;
use http::Request;
use http_body::{Body, Frame, SizeHint};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::rt::Executor as _;
use mesh_io::http::executor::TrackedExecutor;
use mesh_io::http::transparent::{ClientEnd, RelayBody, full, send_once};
use mesh_io::net::Socket;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_util::sync::{CancellationToken, DropGuard};

/// The memory that a copy takes for its head and its connection, in bytes.
const OVERHEAD_BYTES: u32 = 64 << 10;

/// How far the body of a copy may fall behind, in bytes.
const BACKLOG_BYTES_MAX: usize = 4 << 20;

/// The same in frames.
const BACKLOG_FRAMES_MAX: usize = 1024;

/// The longest time for a copy and its response.
const COPY_TIMEOUT: Duration = Duration::from_secs(60);

/// The copies of an agent or a tap. They may outlast the connections of their requests.
#[derive(Debug)]
pub(crate) struct Copies {
    tasks: TrackedExecutor,
    memory: Arc<Semaphore>,
}

impl Copies {
    /// All waiting copies share `bytes_max`.
    pub(crate) fn new(cut: CancellationToken, bytes_max: usize) -> Self {
        Self {
            tasks: TrackedExecutor::new(cut),
            memory: Arc::new(Semaphore::new(bytes_max)),
        }
    }

    /// Waits until all copies have ended.
    pub(crate) async fn join(&self) {
        self.tasks.join().await;
    }

    /// Sends a copy to `session` until `leaving`. Returns the request for the original, whose body feeds the copy.
    pub(super) fn copy(
        &self,
        request: Request<RelayBody>,
        session: impl Future<Output = Option<Box<dyn Socket>>> + Send + 'static,
        leaving: impl Future<Output = ()> + Send + 'static,
    ) -> Request<RelayBody> {
        let Ok(overhead) = self.memory.clone().try_acquire_many_owned(OVERHEAD_BYTES) else {
            return request;
        };
        let cut = CancellationToken::new();
        let (head, body) = request.into_parts();
        let (body, copied) = self.tee(body, &cut);
        let mut copy = Request::from_parts(head.clone(), copied);
        // The copy continues after the client has got its response and left.
        copy.extensions_mut().remove::<ClientEnd>();
        let executor = TrackedExecutor::new(cut.clone());
        let deliver = Box::pin(async move {
            let mut body = send_once(session.await?, copy, &executor)
                .await
                .ok()?
                .into_body();
            while let Some(Ok(_)) = body.frame().await {}
            drop(body);
            executor.join().await;
            Some(())
        });
        self.tasks.execute(async move {
            let _held = (overhead, cut.clone().drop_guard());
            tokio::select! {
                biased;
                () = cut.cancelled() => {}
                () = leaving => {}
                _ = tokio::time::timeout(COPY_TIMEOUT, deliver) => {}
            }
        });
        Request::from_parts(head, body)
    }

    /// Returns the bodies for the original and for the copy. Cancels `cut` if the second cannot be completed.
    fn tee(&self, inner: RelayBody, cut: &CancellationToken) -> (RelayBody, RelayBody) {
        if inner.is_end_stream() {
            return (inner, full(""));
        }
        let (frames, mut queue) = mpsc::channel(BACKLOG_FRAMES_MAX);
        let backlog = Some(Backlog {
            cut: cut.clone().drop_guard(),
            frames,
            limits: [
                Arc::new(Semaphore::new(BACKLOG_BYTES_MAX)),
                self.memory.clone(),
            ],
        });
        let cut = cut.clone();
        let copied = stream::poll_fn(move |cx| {
            Poll::Ready(match ready!(queue.poll_recv(cx)) {
                Some((frame, _memory)) => Some(Ok(frame)),
                None => cut
                    .is_cancelled()
                    .then(|| Err(io::ErrorKind::UnexpectedEof.into())),
            })
        });
        (
            TeeBody { inner, backlog }.boxed_unsync(),
            StreamBody::new(copied).boxed_unsync(),
        )
    }
}

/// The frames that a copy has not sent yet. Dropping it cuts the copy.
struct Backlog {
    /// Dropped before `frames`, so that their end is not mistaken for that of the body.
    cut: DropGuard,
    frames: mpsc::Sender<(Frame<Bytes>, [OwnedSemaphorePermit; 2])>,
    /// The free bytes of this copy, and of the agent.
    limits: [Arc<Semaphore>; 2],
}

impl Backlog {
    /// Returns `None` if the frame does not fit.
    fn push(&self, frame: &Frame<Bytes>) -> Option<()> {
        let bytes = u32::try_from(frame.data_ref().map_or(0, Bytes::len)).ok()?;
        let [own, total] = self
            .limits
            .clone()
            .map(|limit| limit.try_acquire_many_owned(bytes).ok());
        let memory = [own?, total?];
        let copy = match frame.data_ref() {
            // A shared slice would keep hyper's whole buffer.
            Some(data) => Frame::data(Bytes::copy_from_slice(data)),
            None => Frame::trailers(frame.trailers_ref()?.clone()),
        };
        self.frames.try_send((copy, memory)).ok()
    }
}

struct TeeBody {
    inner: RelayBody,
    backlog: Option<Backlog>,
}

impl Body for TeeBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx));
        let backlog = self.backlog.take();
        let frame = frame.transpose()?;
        if let Some(backlog) = backlog
            && frame
                .as_ref()
                .is_none_or(|frame| backlog.push(frame).is_some())
        {
            if frame.as_ref().is_none_or(Frame::is_trailers) || self.inner.is_end_stream() {
                backlog.cut.disarm();
            } else {
                self.backlog = Some(backlog);
            }
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    const TOTAL_BYTES_MAX: usize = 64 << 20;

    #[tokio::test]
    async fn a_copy_is_complete_or_fails() {
        let copies = Copies::new(CancellationToken::new(), TOTAL_BYTES_MAX);
        for (bytes, is_read, is_complete) in [
            (0, false, true),
            (9, false, false),
            (BACKLOG_BYTES_MAX, true, true),
            (BACKLOG_BYTES_MAX + 1, true, false),
        ] {
            let (original, copy) = copies.tee(full(vec![1; bytes]), &CancellationToken::new());
            if is_read {
                assert_eq!(original.collect().await.unwrap().to_bytes().len(), bytes);
            } else {
                drop(original);
            }
            let copied = copy.collect().await.ok().map(|body| body.to_bytes().len());
            assert_eq!(copied, is_complete.then_some(bytes));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_copies_are_bounded_and_release_their_memory() {
        let copies = Copies::new(CancellationToken::new(), TOTAL_BYTES_MAX);
        for _ in 0..2000 {
            let request = copies.copy(Request::new(full("")), pending(), pending());
            assert!(request.is_end_stream());
        }
        assert_eq!(copies.memory.available_permits(), 0);
        copies.join().await;
        assert_eq!(copies.memory.available_permits(), TOTAL_BYTES_MAX);
    }
}
