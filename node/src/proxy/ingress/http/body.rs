//! Forwarding of bodies. Bytes are counted, and an incomplete body never ends like a complete one.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use mesh_core::link::quic::StreamError;
use mesh_io::http::body::{BodyError, ReceivedBody};
use mesh_io::http::http2::ReplayBody;

use super::access::AccessLogEntry;
use super::login::IdentityFields;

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
    /// `None` without a body, as in a repeated request.
    inner: Option<ReceivedBody>,
    removed_trailers: IdentityFields,
    access: Arc<AccessLogEntry>,
}

impl UserBody {
    pub(super) fn new(inner: Option<ReceivedBody>, access: Arc<AccessLogEntry>) -> Self {
        Self {
            inner,
            removed_trailers: IdentityFields::default(),
            access,
        }
    }

    pub(super) fn without_trailers(self, removed_trailers: IdentityFields) -> Self {
        Self {
            removed_trailers,
            ..self
        }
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
        self.inner.as_ref().is_none_or(Body::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.inner
            .as_ref()
            .map_or(SizeHint::with_exact(0), Body::size_hint)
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
    /// `None` after the end of any body, and in the response to a HEAD request.
    Text(Option<Bytes>),
}

impl ResponseBody {
    /// Returns the body of a target's response.
    pub(super) fn target(inner: ReceivedBody, access: Arc<AccessLogEntry>) -> Self {
        Self::new(Inner::Target(inner), access)
    }

    /// Returns the body of a response by this proxy or a login service.
    pub(super) fn text(text: Option<Bytes>, access: Arc<AccessLogEntry>) -> Self {
        Self::new(Inner::Text(text), access)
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
            Inner::Text(text) => text.take().map(|text| Ok(Frame::data(text))),
        };
        match &frame {
            None => {
                this.inner = Inner::Text(None);
                this.note_end();
            }
            Some(Ok(frame)) => {
                if let Some(data) = frame.data_ref() {
                    this.access.add_sent(data.len() as u64);
                }
                if frame.is_trailers() {
                    this.inner = Inner::Text(None);
                }
                this.note_end();
            }
            Some(Err(error)) => {
                // If no stream broke, the target itself has ended its response too early.
                let cause = StreamError::find_in(error).map_or("target", StreamError::cause);
                this.access.cut(cause);
                tracing::debug!(%error, cause, "a response from the target failed");
            }
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        match &self.inner {
            Inner::Target(inner) => inner.is_end_stream(),
            Inner::Text(text) => text.is_none(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match &self.inner {
            Inner::Target(inner) => inner.size_hint(),
            Inner::Text(text) => {
                SizeHint::with_exact(text.as_ref().map_or(0, |text| text.len() as u64))
            }
        }
    }
}
