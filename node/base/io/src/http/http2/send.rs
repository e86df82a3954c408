//! The head and the body of a message that is sent.

use std::error::Error;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use h2::{Reason, SendStream};
use http::header::{CONNECTION, CONTENT_LENGTH, TE, TRANSFER_ENCODING, UPGRADE};
use http::{HeaderMap, HeaderName};
use http_body::{Body, Frame};

/// The headers that HTTP/2 forbids (RFC 9113, section 8.2.2).
static CONNECTION_HEADERS: [HeaderName; 5] = [
    CONNECTION,
    TRANSFER_ENCODING,
    UPGRADE,
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
];

/// Removes the headers for which h2 would reject a message, and adds the length of `body` if it is known.
pub(super) fn prepare_head(headers: &mut HeaderMap, body: &impl Body) {
    for name in &CONNECTION_HEADERS {
        headers.remove(name);
    }
    if headers.get_all(TE).iter().any(|value| value != "trailers") {
        headers.remove(TE);
    }
    if !body.is_end_stream()
        && let Some(length) = body.size_hint().exact()
    {
        headers
            .entry(CONTENT_LENGTH)
            .or_insert_with(|| length.into());
    }
}

/// Sends a body on its stream.
pub(super) struct BodySender<B> {
    pub(super) body: B,
    stream: SendStream<Bytes>,
    /// Data for which the stream has no room yet, and whether it is the last.
    waiting: Option<(Bytes, bool)>,
    /// Whether the stream has sent or waited before. A new one waits once, until it is open.
    is_open: bool,
}

impl<B> BodySender<B>
where
    B: Body<Data = Bytes, Error: Into<Box<dyn Error + Send + Sync>>> + Unpin,
{
    pub(super) fn new(stream: SendStream<Bytes>, body: B) -> Self {
        Self {
            body,
            stream,
            waiting: None,
            is_open: false,
        }
    }

    pub(super) fn is_waiting(&self) -> bool {
        self.waiting.is_some()
    }

    /// Whether the last poll ended because the peer takes no more data.
    pub(super) fn is_blocked(&self) -> bool {
        self.is_open && self.waiting.is_some()
    }

    /// Completes when the body has ended or the peer has reset the stream. If the body fails, resets the stream with the
    /// code in its error.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.is_open |= self.waiting.is_some();
        if let Err(reason) = ready!(self.poll_send(cx)) {
            // Has no effect if the stream is closed.
            self.stream.send_reset(reason);
        }
        self.waiting = None;
        Poll::Ready(())
    }

    fn poll_send(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Reason>> {
        let Self {
            body,
            stream,
            waiting,
            is_open,
        } = self;
        let failed = |_: h2::Error| Reason::INTERNAL_ERROR;
        while stream.poll_reset(cx).is_pending() {
            if waiting.is_some() {
                while stream.capacity() == 0 {
                    ready!(stream.poll_capacity(cx))
                        .ok_or(Reason::INTERNAL_ERROR)?
                        .map_err(failed)?;
                }
            }
            if let Some((data, is_last)) = waiting.take() {
                stream.send_data(data, is_last).map_err(failed)?;
                *is_open = true;
                if is_last {
                    break;
                }
            }
            let frame = ready!(Pin::new(&mut *body).poll_frame(cx)).transpose();
            let Some(frame) = frame.map_err(|error| reset_reason(&*error.into()))? else {
                return Poll::Ready(stream.send_data(Bytes::new(), true).map_err(failed));
            };
            match frame.into_data().map_err(Frame::into_trailers) {
                // Peers limit the number of empty frames.
                Ok(data) if data.is_empty() => {}
                Ok(data) => {
                    // Only now, and only one byte, because reserved room is missing for the connection's other streams.
                    stream.reserve_capacity(1);
                    *waiting = Some((data, body.is_end_stream()));
                }
                Err(Ok(trailers)) => {
                    return Poll::Ready(stream.send_trailers(trailers).map_err(failed));
                }
                Err(Err(_)) => {}
            }
        }
        Poll::Ready(Ok(()))
    }
}

fn reset_reason(error: &(dyn Error + 'static)) -> Reason {
    std::iter::successors(Some(error), |&cause| cause.source())
        .find_map(|cause| cause.downcast_ref::<h2::Error>()?.reason())
        .unwrap_or(Reason::INTERNAL_ERROR)
}
