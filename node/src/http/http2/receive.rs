//! The body of a received message.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::{Reason, RecvStream};
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use http_body::{Body, Frame, SizeHint};

use super::windows::{BodyMeter, Windows};
use crate::http::body::BodyError;

/// A body that only END_STREAM completes, and no RST_STREAM or GOAWAY with NO_ERROR (RFC 9113, section 8.1).
#[derive(Debug)]
pub(crate) struct Http2Body {
    stream: RecvStream,
    /// The bytes that were not read yet, if the length is known.
    remaining: Option<u64>,
    meter: Option<BodyMeter>,
}

impl Http2Body {
    pub(super) fn new(mut stream: RecvStream, headers: &HeaderMap, windows: &Arc<Windows>) -> Self {
        let has_ended = stream.is_end_stream();
        let remaining = content_length(headers).or(has_ended.then_some(0));
        let meter = if has_ended {
            None
        } else {
            windows.watch(stream.flow_control(), remaining)
        };
        Self {
            stream,
            remaining,
            meter,
        }
    }

    fn poll_stream(
        &mut self,
        cx: &mut Context<'_>,
    ) -> Poll<Result<Option<Frame<Bytes>>, h2::Error>> {
        let Some(data) = ready!(self.stream.poll_data(cx)).transpose()? else {
            let trailers = ready!(self.stream.poll_trailers(cx))?;
            return Poll::Ready(Ok(trailers.map(Frame::trailers)));
        };
        // Fails only for more bytes than were received.
        let _ = self.stream.flow_control().release_capacity(data.len());
        if let Some(remaining) = &mut self.remaining {
            *remaining = remaining.saturating_sub(data.len() as u64);
        }
        if let Some(meter) = &self.meter {
            meter.record_frame(data.len());
        }
        Poll::Ready(Ok(Some(Frame::data(data))))
    }
}

impl Body for Http2Body {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        Poll::Ready(match ready!(self.poll_stream(cx)) {
            Ok(Some(frame)) => Some(Ok(frame)),
            Err(error) if error.reason() != Some(Reason::NO_ERROR) => Some(Err(error.into())),
            Ok(None) | Err(_) => (!self.is_end_stream()).then_some(Err(BodyError::Unfinished)),
        })
    }

    fn is_end_stream(&self) -> bool {
        self.stream.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.remaining.map(SizeHint::with_exact).unwrap_or_default()
    }
}

/// h2 has checked that all such fields agree, and enforces the length.
fn content_length(headers: &HeaderMap) -> Option<u64> {
    headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok()
}
