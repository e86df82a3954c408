//! Received bodies, whose end is reliable.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::Version;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;

/// Why a received body is incomplete.
#[derive(Debug, thiserror::Error)]
pub(crate) enum BodyError {
    /// Keeps hyper's error as its source, because a relay passes on the HTTP/2 code in it.
    #[error("{0}")]
    Broken(#[from] hyper::Error),
    #[error("the HTTP/2 stream was closed before the end of its body")]
    Unfinished,
}

/// A body that fails unless its sender has completed it. hyper alone reports a regular end after RST_STREAM or GOAWAY
/// with NO_ERROR, although only END_STREAM completes a message (RFC 9113, section 8.1).
#[derive(Debug)]
pub(crate) struct ReceivedBody {
    inner: Incoming,
    is_http2: bool,
}

impl ReceivedBody {
    /// `version` is that of the message as it was received.
    pub(crate) fn new(inner: Incoming, version: Version) -> Self {
        Self {
            inner,
            is_http2: version == Version::HTTP_2,
        }
    }
}

impl Body for ReceivedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx)).transpose()?;
        if frame.is_none() && self.is_http2 && !self.inner.is_end_stream() {
            return Poll::Ready(Some(Err(BodyError::Unfinished)));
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
