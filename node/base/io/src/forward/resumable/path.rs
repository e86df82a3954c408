//! The *path* of a resumable stream: the tunnel (a QUIC stream) that currently carries it towards its other end.
//!
//! [`Relay`](super::Relay) uses this file to move frames between the tunnel and the [`ResumableStream`], the state
//! machine that encodes them and keeps unacknowledged bytes. A path therefore holds nothing that must survive it, and
//! the relay can replace it with another one. `local.rs` does the same for the socket.

use std::task::{Context, Poll};

use bytes::Bytes;
use mesh_proto::close::ResetCode;
use mesh_proto::resume::{ResumableStream, Violation};
use mesh_quic::{StreamError, TunnelStream};

use crate::forward::direction::Chunks;
use crate::net::BoxFuture;

/// Why a path cannot be used any more.
pub(super) enum PathError {
    /// The tunnel has failed. Depending on the error, another path may follow.
    Stream(StreamError),
    /// The other end has violated the protocol, which ends the stream.
    Violation(Violation),
}

/// One tunnel of a resumable stream.
///
/// The relay calls [`Self::receive`] and [`Self::transmit`] until neither makes progress. Neither waits: if the tunnel
/// is not ready, they register the task to be woken. Each end finishes the tunnel once the whole stream is complete.
///
/// Dropping an unfinished path resets the tunnel with a code that permits another path.
pub(super) struct Path {
    pub(super) tunnel: TunnelStream,
    /// What the tunnel has not yet accepted of the last frames, in two parts: their headers, and the payload.
    unwritten: [Bytes; 2],
    /// The future behind [`Self::poll_stopped`], which is created at its first use.
    stopped: Option<BoxFuture<'static, StreamError>>,
    /// Whether the other end's FIN has arrived.
    has_peer_finished: bool,
}

impl Path {
    /// Wraps `tunnel`. `answer` is sent before all frames of the stream: it is the agent's response to the request that
    /// opened the tunnel, and is empty at the user's end.
    pub(super) fn new(tunnel: TunnelStream, answer: Bytes) -> Self {
        Self {
            tunnel,
            unwritten: [answer, Bytes::new()],
            stopped: None,
            has_peer_finished: false,
        }
    }

    /// Returns whether the tunnel has accepted all frames so far.
    pub(super) fn is_writable(&self) -> bool {
        self.unwritten.iter().all(Bytes::is_empty)
    }

    /// Reads the tunnel once, and passes the bytes to `stream`. Returns their number, which is 0 if the read is pending
    /// or the tunnel has ended.
    pub(super) fn receive(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut ResumableStream,
    ) -> Result<usize, PathError> {
        let mut chunks = Chunks::default();
        let mut bytes = 0;
        match chunks.poll_fill(cx, &mut self.tunnel.recv) {
            Poll::Pending => {}
            Poll::Ready(Err(error)) => return Err(PathError::Stream(error)),
            // The other end's FIN has arrived.
            Poll::Ready(Ok(false)) => {
                stream.handle_path_end().map_err(PathError::Violation)?;
                self.has_peer_finished = true;
            }
            Poll::Ready(Ok(true)) => {
                for chunk in chunks.waiting().iter_mut().map(std::mem::take) {
                    bytes += chunk.len();
                    let handled = stream.handle_path_bytes(chunk);
                    handled.map_err(PathError::Violation)?;
                }
                chunks.clear();
            }
        }
        Ok(bytes)
    }

    /// Writes the frames that `stream` has to send, as far as flow control permits, and finishes the tunnel when the
    /// stream is complete. Returns the number of written bytes.
    pub(super) fn transmit(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut ResumableStream,
    ) -> Result<usize, PathError> {
        let unwritten_bytes = |path: &Self| path.unwritten.iter().map(Bytes::len).sum::<usize>();
        let mut bytes = 0;
        while !self.tunnel.send.is_finished() {
            if self.is_writable() {
                let Some(frames) = stream.poll_transmit() else {
                    if stream.should_finish_path() {
                        self.tunnel.send.finish();
                    }
                    break;
                };
                self.unwritten = frames;
            }

            let before = unwritten_bytes(self);
            match self.tunnel.send.poll_write_chunks(cx, &mut self.unwritten) {
                Poll::Pending => break,
                Poll::Ready(written) => written.map_err(PathError::Stream)?,
            };
            bytes += before - unwritten_bytes(self);
        }
        Ok(bytes)
    }

    /// Returns whether both ends have finished the tunnel.
    pub(super) fn is_finished(&self) -> bool {
        self.has_peer_finished && self.tunnel.send.is_finished()
    }

    /// Completes when the tunnel fails, or when the peer has received all of a finished one. The relay polls this while
    /// it does not read the tunnel. Do not poll again after it has completed.
    pub(super) fn poll_stopped(&mut self, cx: &mut Context<'_>) -> Poll<StreamError> {
        let stopped = self.stopped.get_or_insert_with(|| {
            let refused = self.tunnel.send.refused();
            // Completes if the node resets the tunnel because it has been unread for too long.
            let cut = self.tunnel.recv.cut();
            Box::pin(async {
                tokio::select! {
                    biased;
                    () = cut => StreamError::Stalled,
                    error = refused => error,
                }
            })
        });
        stopped.as_mut().poll(cx)
    }
}

/// Returns the code with which to reset `tunnels` after one of them has failed with `error`.
///
/// A lost connection usually permits another path. But if the connection of one of the tunnels was closed for good, for
/// example because its peer has exited, the code is `Refused`, which ends the stream.
pub(super) fn reset_code(error: &StreamError, tunnels: &[&TunnelStream]) -> ResetCode {
    let code = error.reset_code();
    if !code.forbids_resumption() && tunnels.iter().any(|tunnel| tunnel.is_closed_for_good()) {
        return ResetCode::Refused;
    }
    code
}
