//! The tunnel that currently carries a resumable stream.

use std::task::{Context, Poll};

use bytes::Bytes;
use mesh_proto::close::ResetCode;
use mesh_proto::resume::{ResumableStream, Violation};
use mesh_quic::{StreamError, TunnelStream};

use crate::forward::direction::Chunks;
use crate::net::BoxFuture;

/// Why a path cannot be used any more.
pub(super) enum PathError {
    Stream(StreamError),
    Violation(Violation),
}

/// Dropping it resets the tunnel with a code that permits another path.
pub(super) struct Path {
    pub(super) tunnel: TunnelStream,
    /// The rest of the last frames.
    unwritten: [Bytes; 2],
    /// Polled while the tunnel is not read.
    stopped: Option<BoxFuture<'static, StreamError>>,
    has_peer_finished: bool,
}

impl Path {
    /// `answer` is sent before all frames of the stream.
    pub(super) fn new(tunnel: TunnelStream, answer: Bytes) -> Self {
        Self {
            tunnel,
            unwritten: [answer, Bytes::new()],
            stopped: None,
            has_peer_finished: false,
        }
    }

    /// Whether the tunnel has taken all frames so far.
    pub(super) fn is_writable(&self) -> bool {
        self.unwritten.iter().all(Bytes::is_empty)
    }

    /// Reads once, and returns the number of bytes.
    pub(super) fn receive(
        &mut self,
        cx: &mut Context<'_>,
        stream: &mut ResumableStream,
    ) -> Result<usize, PathError> {
        let (mut chunks, mut bytes) = (Chunks::default(), 0);
        match chunks.poll_fill(cx, &mut self.tunnel.recv) {
            Poll::Pending => {}
            Poll::Ready(Err(error)) => return Err(PathError::Stream(error)),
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

    /// Writes what the stream has to send, as far as it fits. Returns the number of bytes.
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

    /// Whether both ends have finished the tunnel.
    pub(super) fn is_finished(&self) -> bool {
        self.has_peer_finished && self.tunnel.send.is_finished()
    }

    /// Completes when the tunnel fails, or when the peer has received all of a finished one. Do not poll again then.
    pub(super) fn poll_stopped(&mut self, cx: &mut Context<'_>) -> Poll<StreamError> {
        let stopped = self.stopped.get_or_insert_with(|| {
            let (refused, cut) = (self.tunnel.send.refused(), self.tunnel.recv.cut());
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

/// Returns the code that passes on the `error` of one of `tunnels`.
pub(super) fn reset_code(error: &StreamError, tunnels: &[&TunnelStream]) -> ResetCode {
    let code = error.reset_code();
    if !code.forbids_resumption() && tunnels.iter().any(|tunnel| tunnel.is_closed_for_good()) {
        return ResetCode::Refused;
    }
    code
}
