//! Bodies and sockets that pass their bytes unchanged, and report them to a recording.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use http_body_util::BodyExt as _;
use mesh_io::http::transparent::RelayBody;
use mesh_io::net::Socket;
use mesh_io::net::observed::{SocketObserver, observe};

use super::store::{Entry, Message, Recording, detached};

/// Selects the request or the response.
type SelectMessage = fn(&mut Entry) -> &mut Message;

/// Stores a body while it is read.
pub(super) fn body(
    inner: RelayBody,
    recording: Arc<Recording>,
    message: SelectMessage,
) -> RelayBody {
    if inner.is_end_stream() {
        recording.update(|entry| message(entry).is_complete = true);
        return inner;
    }
    RecordedBody {
        inner,
        recording,
        message,
    }
    .boxed_unsync()
}

/// Counts the bytes of a client's socket.
pub(super) fn socket(inner: Box<dyn Socket>, recording: Arc<Recording>) -> Box<dyn Socket> {
    observe(inner, ByteCounter(recording))
}

struct RecordedBody {
    inner: RelayBody,
    recording: Arc<Recording>,
    message: SelectMessage,
}

impl Body for RecordedBody {
    type Data = Bytes;
    type Error = io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<io::Result<Frame<Bytes>>>> {
        let frame = ready!(Pin::new(&mut self.inner).poll_frame(cx))
            .transpose()
            .inspect_err(|error| self.recording.fail(error))?;
        let is_complete =
            frame.as_ref().is_none_or(Frame::is_trailers) || self.inner.is_end_stream();
        self.recording.update(|entry| {
            let message = (self.message)(entry);
            message.is_complete |= is_complete;
            if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
                message.append(data);
            } else if let Some(trailers) = frame.as_ref().and_then(Frame::trailers_ref) {
                message.trailers = detached(trailers);
            }
        });
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.inner.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.inner.size_hint()
    }
}

struct ByteCounter(Arc<Recording>);

impl SocketObserver for ByteCounter {
    fn on_read(&mut self, bytes: &[u8]) {
        self.0
            .update(|entry| entry.request.bytes += bytes.len() as u64);
    }

    fn on_write<'a>(&mut self, slices: impl Iterator<Item = &'a [u8]>) {
        let written: usize = slices.map(<[u8]>::len).sum();
        self.0
            .update(|entry| entry.response.bytes += written as u64);
    }
}
