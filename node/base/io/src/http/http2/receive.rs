//! The body of a received message.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::{Reason, RecvStream};
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use http_body::{Body, Frame, SizeHint};
use hyper::rt::Executor as _;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;

use super::inbox::Inbox;
use super::load::CountedRequest;
use super::windows::{BodyMeter, Windows};
use crate::http::body::BodyError;
use crate::http::connection::LINGER;
use crate::http::executor::TrackedExecutor;

/// A body that only END_STREAM completes, and no RST_STREAM or GOAWAY with NO_ERROR (RFC 9113, section 8.1).
#[derive(Debug)]
pub struct Http2Body {
    /// `None` if the message has ended with its head.
    inbox: Option<Arc<Mutex<Inbox>>>,
    /// The bytes that were not read yet, if the length is known.
    remaining: Option<u64>,
    meter: Option<BodyMeter>,
    request: Option<SentRequest>,
    /// Runs the task that discards the rest of an upload: see [`Self::discard_on_drop`].
    discarder: Option<Box<TrackedExecutor>>,
}

/// The request to which a response belongs.
#[derive(Debug)]
pub(super) struct SentRequest {
    pub(super) _counted: Arc<CountedRequest>,
    /// Ends an upload that continues. While it waits for the target, it would not notice that its user has left.
    pub(super) cancel_upload: Option<oneshot::Sender<()>>,
}

impl Drop for Http2Body {
    fn drop(&mut self) {
        let cancel = self
            .request
            .as_mut()
            .and_then(|request| request.cancel_upload.take());
        if let Some(cancel) = cancel.filter(|_| !self.is_end_stream()) {
            let _ = cancel.send(());
        }
        // Before the discarding task can release the unread data.
        self.meter = None;
        if let Some(executor) = self.discarder.take()
            && !self.is_end_stream()
            && Handle::try_current().is_ok()
            && let Some(inbox) = self.inbox.take()
        {
            executor.execute(discard(inbox));
        }
    }
}

impl Http2Body {
    /// `request` is set for a response, whose request counts until this body is dropped.
    pub(super) fn new(
        stream: RecvStream,
        headers: &HeaderMap,
        windows: &Arc<Windows>,
        request: Option<SentRequest>,
    ) -> Self {
        let has_ended = stream.is_end_stream();
        let remaining = content_length(headers).or(has_ended.then_some(0));
        let inbox = (!has_ended).then(|| Arc::new(Mutex::new(Inbox::new(stream))));
        let meter = inbox
            .as_ref()
            .and_then(|inbox| windows.watch(inbox, remaining));
        Self {
            inbox,
            remaining,
            meter,
            request,
            discarder: None,
        }
    }

    /// Keeps an upload of known length open for a moment after it was dropped. h2 would reset it directly after an early
    /// response, such as a 403, and curl 7 then reports an error instead of that response.
    pub(super) fn discard_on_drop(mut self, executor: &TrackedExecutor) -> Self {
        if self.remaining.is_some_and(|bytes| bytes > 0) {
            self.discarder = Some(Box::new(executor.clone()));
        }
        self
    }

    fn count(&mut self, bytes: usize) {
        if let Some(remaining) = &mut self.remaining {
            *remaining = remaining.saturating_sub(bytes as u64);
        }
        if let Some(meter) = &self.meter {
            meter.record_frame(bytes);
        }
    }
}

impl Body for Http2Body {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Some(inbox) = &self.inbox else {
            return Poll::Ready(None);
        };
        let polled = ready!(inbox.lock().poll_frame(cx));
        Poll::Ready(match polled {
            Ok(Some(frame)) => {
                self.count(frame.data_ref().map_or(0, Bytes::len));
                Some(Ok(frame))
            }
            Err(error) if error.reason() != Some(Reason::NO_ERROR) => Some(Err(error.into())),
            Ok(None) | Err(_) => (!self.is_end_stream()).then_some(Err(BodyError::Unfinished)),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.inbox
            .as_ref()
            .is_none_or(|inbox| inbox.lock().is_end_stream())
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map(SizeHint::with_exact).unwrap_or_default()
    }
}

async fn discard(inbox: Arc<Mutex<Inbox>>) {
    let to_end =
        async { while let Ok(Some(_)) = poll_fn(|cx| inbox.lock().poll_frame(cx)).await {} };
    let _ = timeout(LINGER, to_end).await;
}

/// h2 has checked that all such headers agree, and enforces the length.
fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}
