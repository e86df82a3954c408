//! The bodies of relayed messages. An incomplete body never ends like a complete one.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, Full};

use crate::http::body::ReceivedBody;
use crate::http::connection::ConnectionState;

/// The body of a request or a response. A wrapper must keep `is_end_stream` and `size_hint`.
pub type RelayBody = UnsyncBoxBody<Bytes, io::Error>;

/// Returns a body with these bytes.
pub fn full(bytes: impl Into<Bytes>) -> RelayBody {
    Full::new(bytes.into())
        .map_err(|never| match never {})
        .boxed_unsync()
}

pub fn received(body: ReceivedBody) -> RelayBody {
    body.map_err(io::Error::other).boxed_unsync()
}

/// Reports the progress of one request and its response to the client's socket.
pub struct ExchangeProgress(Arc<ConnectionState>);

impl ExchangeProgress {
    pub fn begin(state: Arc<ConnectionState>, body: RelayBody) -> (Arc<Self>, RelayBody) {
        state.request_began(body.is_end_stream());
        let progress = Arc::new(Self(state));
        let body = ReportingBody {
            inner: body,
            progress: progress.clone(),
            is_request: true,
        };
        (progress, body.boxed_unsync())
    }

    pub fn response(self: Arc<Self>, inner: RelayBody) -> RelayBody {
        if inner.is_end_stream() {
            self.0.response_ended();
        }
        ReportingBody {
            inner,
            progress: self,
            is_request: false,
        }
        .boxed_unsync()
    }
}

impl Drop for ExchangeProgress {
    fn drop(&mut self) {
        self.0.request_over();
    }
}

struct ReportingBody {
    inner: RelayBody,
    progress: Arc<ExchangeProgress>,
    is_request: bool,
}

impl Body for ReportingBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx)).transpose()?;
        let state = &self.progress.0;
        if self.is_request && frame.is_none() && state.may_cut_body() {
            return Poll::Ready(Some(Err(io::ErrorKind::UnexpectedEof.into())));
        }
        if frame.as_ref().is_none_or(Frame::is_trailers) || self.inner.is_end_stream() {
            if self.is_request {
                state.request_ended();
            } else {
                state.response_ended();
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
