//! Forwarding of bodies. Bytes are counted, and an incomplete body never ends like a complete one.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use mesh_io::http::body::{BodyError, ReceivedBody};
use mesh_io::http::http2::ReplayBody;
use mesh_link::quic::StreamError;

use super::access::AccessLogEntry;
use super::forwarded;
use super::login::IdentityHeaders;
use crate::log_target;

/// The longest body that [`UserBody::measure`] finds the length of.
const MEASURED_BYTES_MAX: usize = 64 << 10;

/// How long it waits for the end, and so the longest delay of the beginning of a stream. It allows for one
/// retransmission of TCP.
const MEASURE_TIMEOUT: Duration = Duration::from_millis(500);

/// The request's body is incomplete, because the user disconnected or violated the protocol.
#[derive(Debug, thiserror::Error)]
pub(super) enum UserBodyError {
    #[error("the request's body ended early: {0}")]
    Broken(BodyError),
    /// The connection was closed, so a truncated body cannot be distinguished from a complete one.
    #[error("the request's connection was closed before its body had ended")]
    Closed,
}

/// The body of a request to the target.
pub(super) type RequestBody = ReplayBody<UserBody>;

/// The body of a request from the user.
#[derive(Debug)]
pub(super) struct UserBody {
    /// The frames that [`Self::measure`] has read. They precede those of `inner`.
    read_ahead: VecDeque<Frame<Bytes>>,
    /// `None` if no more frames follow, as in a repeated request.
    inner: Option<ReceivedBody>,
    removed_trailers: IdentityHeaders,
    access: Arc<AccessLogEntry>,
}

impl UserBody {
    pub(super) fn new(inner: Option<ReceivedBody>, access: Arc<AccessLogEntry>) -> Self {
        Self {
            read_ahead: VecDeque::new(),
            inner,
            removed_trailers: IdentityHeaders::default(),
            access,
        }
    }

    pub(super) fn without_trailers(self, removed_trailers: IdentityHeaders) -> Self {
        Self {
            removed_trailers,
            ..self
        }
    }

    /// Reads ahead, and returns the length of a short body that ends soon and has no trailers.
    pub(super) async fn measure(&mut self) -> Result<Option<usize>, UserBodyError> {
        let (mut data, mut trailers) = (BytesMut::new(), None);
        let reading = async {
            while data.len() <= MEASURED_BYTES_MAX && trailers.is_none() {
                match self.frame().await.transpose()?.map(Frame::into_data) {
                    Some(Ok(piece)) => data.extend_from_slice(&piece),
                    Some(Err(frame)) => trailers = Some(frame),
                    None => return Ok(Some(data.len())),
                }
            }
            Ok::<_, UserBodyError>(None)
        };
        let length = tokio::time::timeout(MEASURE_TIMEOUT, reading)
            .await
            .unwrap_or(Ok(None))?;
        if length.is_some() {
            self.inner = None;
        }
        let data = (!data.is_empty()).then(|| Frame::data(data.freeze()));
        self.read_ahead.extend(data.into_iter().chain(trailers));
        // The request now waits for its target, which counts towards `response_timeout`.
        self.access.body_polled(true);
        Ok(length)
    }
}

impl Body for UserBody {
    type Data = Bytes;
    type Error = UserBodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, UserBodyError>>> {
        let this = self.get_mut();
        // An upload can outlast the response, and with it the task that a revocation aborts.
        if this.access.is_revoked() {
            return Poll::Ready(Some(Err(UserBodyError::Closed)));
        }
        if let Some(frame) = this.read_ahead.pop_front() {
            this.access.body_polled(true);
            return Poll::Ready(Some(Ok(frame)));
        }
        let Some(inner) = &mut this.inner else {
            return Poll::Ready(None);
        };
        let polled = Pin::new(&mut *inner).poll_frame(cx);
        this.access.body_polled(polled.is_ready());
        let mut frame = ready!(polled);
        if let Some(Ok(frame)) = &mut frame
            && let Some(trailers) = frame.trailers_mut()
        {
            this.removed_trailers.remove_from(trailers);
            // Some servers merge trailers into the header, and a proxy in front does not overwrite them.
            forwarded::remove_headers(trailers);
        }
        if frame.is_none() && this.access.may_cut_body() {
            return Poll::Ready(Some(Err(UserBodyError::Closed)));
        }
        if let Some(Ok(frame)) = &frame
            && let Some(data) = frame.data_ref()
        {
            this.access.add_received(data.len() as u64);
        }
        if frame.is_none() || inner.is_end_stream() {
            this.access.request_ended();
        }
        Poll::Ready(frame.map(|frame| frame.map_err(UserBodyError::Broken)))
    }

    fn is_end_stream(&self) -> bool {
        self.read_ahead.is_empty() && self.inner.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let read = self.read_ahead.iter().filter_map(Frame::data_ref);
        let read: u64 = read.map(|data| data.len() as u64).sum();
        let rest = self
            .inner
            .as_ref()
            .map_or(Some(0), |inner| inner.size_hint().exact());
        rest.map_or_else(SizeHint::new, |rest| SizeHint::with_exact(read + rest))
    }
}

/// The body of a response to the user, from the target or from this proxy.
#[derive(Debug)]
pub(super) struct ResponseBody {
    inner: Inner,
    access: Arc<AccessLogEntry>,
}

#[derive(Debug)]
enum Inner {
    Target(ReceivedBody),
    /// Empty after the end of any body, and in the response to a HEAD request.
    Text(VecDeque<Bytes>),
}

impl ResponseBody {
    /// Returns the body of a target's response.
    pub(super) fn target(inner: ReceivedBody, access: Arc<AccessLogEntry>) -> Self {
        Self::new(Inner::Target(inner), access)
    }

    /// Returns the body of a response by this proxy or a login service.
    pub(super) fn text(text: Option<Bytes>, access: Arc<AccessLogEntry>) -> Self {
        Self::pieces(Vec::from_iter(text), access)
    }

    /// Like [`Self::text`], for a text whose pieces are shared with other responses.
    pub(super) fn pieces(pieces: Vec<Bytes>, access: Arc<AccessLogEntry>) -> Self {
        Self::new(Inner::Text(pieces.into()), access)
    }

    fn new(inner: Inner, access: Arc<AccessLogEntry>) -> Self {
        let body = Self { inner, access };
        body.note_end();
        body
    }

    fn note_end(&self) {
        if self.is_end_stream() {
            self.access.response_ended();
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = self.get_mut();
        let frame = match &mut this.inner {
            Inner::Target(inner) => ready!(Pin::new(inner).poll_frame(cx)),
            Inner::Text(text) => text.pop_front().map(|text| Ok(Frame::data(text))),
        };
        match &frame {
            None => {
                this.inner = Inner::Text(VecDeque::new());
                this.note_end();
            }
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    this.access.add_sent(data.len() as u64);
                }
                if frame.is_trailers() {
                    this.inner = Inner::Text(VecDeque::new());
                }
                this.note_end();
            }
            Some(Err(error)) => {
                // If no stream broke, the target itself has ended its response too early.
                let cause = StreamError::find_in(error).map_or("target", StreamError::cause);
                this.access.cut(cause);
                tracing::debug!(target: log_target::INGRESS, %error, cause, "a response from the target failed");
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &self.inner {
            Inner::Target(inner) => inner.is_end_stream(),
            Inner::Text(text) => text.is_empty(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.inner {
            Inner::Target(inner) => inner.size_hint(),
            Inner::Text(text) => {
                SizeHint::with_exact(text.iter().map(|piece| piece.len() as u64).sum())
            }
        }
    }
}
