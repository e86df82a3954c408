//! The socket at one end of a resumable stream: the user's socket, or the agent's socket to the target.
//!
//! The socket stays open while the tunnels that carry the stream are replaced. [`Relay`](super::Relay) uses this file
//! to move bytes between the socket and the [`ResumableStream`], the state machine that buffers both directions.
//! `path.rs` does the same for the tunnel.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use mesh_proto::resume::ResumableStream;
use tokio::io::AsyncWrite as _;

use crate::forward::direction::{poll_read_block, poll_write_chunks};
use crate::forward::ending::{Discard, FailureWatch, deliver_written, while_moving};
use crate::net::Socket;

/// The socket of a resumable stream.
///
/// In each pass, the relay calls [`Self::poll_deliver`] to write, and then [`Self::read`], or [`Self::watch`] if it
/// cannot take more bytes. These methods return no errors. They store a failure in `error` and report it to the stream,
/// which sends it to the other end after the bytes before it.
///
/// Dropping it resets the socket, unless it was closed in order.
pub(super) struct LocalEnd {
    socket: Box<dyn Socket>,
    /// Whether the socket was written since its last flush.
    is_unflushed: bool,
    /// Notices a failure while the socket is not read.
    watch: FailureWatch,
    /// The first failure of the socket.
    pub(super) error: Option<io::Error>,
}

impl LocalEnd {
    pub(super) fn new(socket: Box<dyn Socket>) -> Self {
        socket.set_reset_on_close(true);
        Self {
            socket,
            is_unflushed: false,
            watch: FailureWatch::default(),
            error: None,
        }
    }

    /// Reads the socket once, and passes the bytes, the end of file or the failure to `stream`. Returns `false` if the
    /// read is pending.
    pub(super) fn read(&mut self, cx: &mut Context<'_>, stream: &mut ResumableStream) -> bool {
        match poll_read_block(cx, &mut self.socket) {
            Poll::Pending => {
                // The pending read will report a failure, so the watch is not needed.
                self.watch.stop();
                return false;
            }
            Poll::Ready(Ok(chunk)) if chunk.is_empty() => stream.handle_socket_end(),
            Poll::Ready(Ok(chunk)) => stream.handle_socket_bytes(chunk),
            Poll::Ready(Err(error)) => {
                self.error.get_or_insert(error);
                stream.handle_read_failure();
            }
        }
        true
    }

    /// Writes what the stream has received. Completes when nothing is left, or the socket has failed.
    pub(super) fn poll_deliver(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut ResumableStream,
    ) -> Poll<()> {
        if let Err(error) = ready!(self.poll_write(cx, stream)) {
            self.fail(error, stream);
        }
        Poll::Ready(())
    }

    /// Writes the received bytes, and then their end of file if it has arrived.
    fn poll_write(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut ResumableStream,
    ) -> Poll<io::Result<()>> {
        while stream.deliverable().len() > 0 {
            let chunks = stream.deliverable();
            let written = ready!(poll_write_chunks(cx, &mut self.socket, chunks))?;
            stream.handle_delivered(written);
            self.is_unflushed = true;
        }

        if stream.should_deliver_end() {
            ready!(Pin::new(&mut self.socket).poll_shutdown(cx))?;
            stream.handle_end_delivered();
        } else if self.is_unflushed {
            // A buffered socket may hold back the end of a message.
            ready!(Pin::new(&mut self.socket).poll_flush(cx))?;
        }
        self.is_unflushed = false;
        Poll::Ready(Ok(()))
    }

    /// Checks the socket for a failure while it is not read, because no read would report one. Returns whether it has
    /// just failed.
    pub(super) fn watch(&mut self, cx: &mut Context<'_>, stream: &mut ResumableStream) -> bool {
        // A failure no longer matters if one is already known, or if both directions of the socket have ended.
        if stream.can_socket_fail()
            && let Poll::Ready(error) = self.watch.poll(cx, || self.socket.broken())
        {
            self.fail(error, stream);
            return true;
        }
        false
    }

    /// Records that the socket accepts no more bytes. The bytes that it had received before can still be read.
    fn fail(&mut self, error: io::Error, stream: &mut ResumableStream) {
        self.error.get_or_insert(error);
        self.is_unflushed = false;
        stream.handle_write_failure();
    }

    /// Makes the socket close without a reset when it is dropped.
    pub(super) fn close_in_order(&self) {
        self.socket.set_reset_on_close(false);
    }

    /// Writes the bytes that arrived before the stream failed, and waits until the socket has sent them, because the
    /// reset that follows would discard them. Meanwhile, it drops incoming bytes: the socket's peer may only read after
    /// it has written everything.
    pub(super) async fn deliver_rest(&mut self, stream: &mut ResumableStream) {
        let mut unwanted = Discard::default();
        while_moving(|cx| {
            let _ = unwanted.poll(cx, &mut self.socket);
            (self.poll_deliver(cx, stream), stream.delivered_bytes())
        })
        .await;
        if self.error.is_none() {
            deliver_written(&mut self.socket, stream.is_end_delivered()).await;
        }
    }
}
