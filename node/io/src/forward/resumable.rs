//! Forwards a stream that can continue on another tunnel, by [`mesh_proto::resume`]. [`Relay`] is one end; its owner
//! finds the next path. [`pass`] is a proxy between the ends.
//!
//! The code with which a path is reset decides whether another one may follow: see [`ResetCode::forbids_resumption`].

mod local;
mod path;

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join;
use mesh_proto::close::ResetCode;
use mesh_proto::resume::{ResumableStream, TICK, Violation};
use mesh_quic::stall::KeptBytes;
use mesh_quic::{StreamError, TunnelStream};
use tokio::time::{Sleep, sleep};

use self::local::LocalEnd;
use self::path::{Path, PathError};
use super::direction::TURN_BYTES;
use super::ending::DELIVERY_GRACE;
use super::{ForwardError, relay};
use crate::net::Socket;

/// Received bytes count this many times less towards a turn than sent ones, because they take no room from others.
const RECEIVED_DISCOUNT: usize = 8;

/// The time that both ends wait beyond the timeout of a stream, in which nodes can connect again after an outage.
pub const RECONNECT_GRACE: Duration = Duration::from_secs(2);

/// Why a stream has ended before both directions had ended in order.
#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    #[error(transparent)]
    Forward(#[from] ForwardError),
    #[error("the other end has exited, or an operator has closed a connection on the way")]
    Ended,
    #[error("the other end has violated the protocol: {0}")]
    Violation(Violation),
    #[error("{loss}, and the stream could not resume: {why}")]
    NotResumed { loss: StreamError, why: String },
}

impl RelayError {
    /// Returns the name of the cause for logs, unless it is the local socket.
    pub fn cause(&self) -> Option<&'static str> {
        match self {
            Self::Forward(ForwardError::Socket(_)) => None,
            Self::Forward(ForwardError::Stream(error)) | Self::NotResumed { loss: error, .. } => {
                Some(error.cause())
            }
            Self::Ended => Some(ResetCode::Cancelled.as_str()),
            Self::Violation(_) => Some(ResetCode::ProtocolError.as_str()),
        }
    }
}

impl From<StreamError> for RelayError {
    fn from(error: StreamError) -> Self {
        Self::Forward(error.into())
    }
}

/// What the owner of a [`Relay`] must act on.
#[derive(Debug)]
pub enum RelayEvent {
    /// The path has failed, and another one may follow.
    Detached(StreamError),
    /// The path still works, but the other end is about to leave it.
    MoveRequested,
    /// Call [`Relay::end`] with this.
    Ended(Result<(), RelayError>),
}

/// One end of a resumable stream. Dropping it resets its socket and that of the other end.
pub struct Relay {
    stream: ResumableStream,
    local: LocalEnd,
    path: Option<Path>,
    /// The path is neither read nor written, because a request to replace it is under way.
    is_suspended: bool,
    kept: KeptBytes,
    tick: Option<Pin<Box<Sleep>>>,
    /// After a failure of the socket: the end of the wait for the other end, and its count at the start.
    patience: Option<(Pin<Box<Sleep>>, u64)>,
}

impl Relay {
    /// Begins on a first path. `answer` is written to it first.
    pub fn new(
        stream: ResumableStream,
        socket: Box<dyn Socket>,
        (tunnel, answer): (TunnelStream, Bytes),
        kept: KeptBytes,
    ) -> Self {
        Self {
            stream,
            local: LocalEnd::new(socket),
            path: Some(Path::new(tunnel, answer)),
            is_suspended: false,
            kept,
            tick: None,
            patience: None,
        }
    }

    pub const fn stream(&self) -> &ResumableStream {
        &self.stream
    }

    /// Continues on a new path, on which the other end has reported what it has `received`. An error changes nothing.
    pub fn attach(
        &mut self,
        (tunnel, answer): (TunnelStream, Bytes),
        received: u64,
    ) -> Result<(), Violation> {
        self.stream.handle_new_path(received)?;
        self.path = Some(Path::new(tunnel, answer));
        self.patience = None;
        Ok(())
    }

    /// Ends the path. The other end notices that even if it does not read.
    pub fn detach(&mut self) -> RelayEvent {
        self.abort(ResetCode::Cancelled);
        RelayEvent::Detached(StreamError::Closed)
    }

    /// Sets whether the path rests, so that [`ResumableStream::received_count`] stays valid.
    pub fn set_suspended(&mut self, is_suspended: bool) {
        self.is_suspended = is_suspended;
    }

    pub fn request_move(&mut self) {
        self.stream.request_move();
    }

    /// Forwards until the next event. Cancel safe.
    pub fn next_event(&mut self) -> impl Future<Output = RelayEvent> {
        poll_fn(|cx| self.poll(cx))
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<RelayEvent> {
        if self.kept.poll_cut(cx).is_ready() {
            return Poll::Ready(RelayEvent::Ended(Err(StreamError::Stalled.into())));
        }
        self.stream.limit_in_flight(self.kept.limit());
        let polled = self.poll_path(cx);
        let event = polled.map(|ended| match ended {
            Ok(()) => RelayEvent::Ended(Ok(())),
            Err(error) => self.lose_path(cx, error),
        });
        let moved = self.stream.acknowledged_count() + self.stream.delivered_bytes();
        self.kept.update(self.stream.held_bytes(), moved);
        self.poll_tick(cx);
        if self.stream.is_reset_by_peer() {
            let reset = StreamError::Reset(ResetCode::SocketFailed.code().into());
            return Poll::Ready(RelayEvent::Ended(Err(reset.into())));
        }
        if event.is_pending() && self.stream.take_move_request() {
            return Poll::Ready(RelayEvent::MoveRequested);
        }
        event
    }

    /// Moves bytes in both directions. Completes when the path has ended.
    fn poll_path(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), PathError>> {
        let (stream, local) = (&mut self.stream, &mut self.local);
        let Some(path) = self.path.as_mut().filter(|_| !self.is_suspended) else {
            let _ = local.poll_deliver(cx, stream);
            return Poll::Pending;
        };
        let mut turn_bytes = 0;
        loop {
            let reads_path = stream.wants_path_bytes();
            let received = if reads_path {
                path.receive(cx, stream)?
            } else {
                0
            };
            let _ = local.poll_deliver(cx, stream);
            let has_changed = if path.is_writable() && stream.wants_socket_bytes() {
                local.read(cx, stream)
            } else {
                local.watch(cx, stream)
            };
            let sent = path.transmit(cx, stream)?;
            if received + sent == 0 && !has_changed && reads_path == stream.wants_path_bytes() {
                break;
            }
            turn_bytes += sent + received / RECEIVED_DISCOUNT;
            if turn_bytes >= TURN_BYTES {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }
        if path.is_finished() {
            // A draining node closes the connection when its streams have ended, and would lose the last frames.
            return path.poll_stopped(cx).map(|_| Ok(()));
        }
        if !stream.wants_path_bytes()
            && let Poll::Ready(error) = path.poll_stopped(cx)
        {
            return Poll::Ready(Err(PathError::Stream(error)));
        }
        self.poll_patience(cx).map(Ok)
    }

    /// Completes if the socket has failed, and the other end takes none of its last bytes.
    fn poll_patience(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.local.error.is_none() {
            return Poll::Pending;
        }
        let count = self.stream.acknowledged_count();
        self.patience.take_if(|(_, before)| *before != count);
        let start = || (Box::pin(sleep(DELIVERY_GRACE)), count);
        self.patience.get_or_insert_with(start).0.as_mut().poll(cx)
    }

    fn poll_tick(&mut self, cx: &mut Context<'_>) {
        if self.tick.is_none() && self.stream.needs_tick() {
            self.tick = Some(Box::pin(sleep(TICK)));
        }
        if let Some(tick) = &mut self.tick
            && tick.as_mut().poll(cx).is_ready()
        {
            self.tick = None;
            self.stream.handle_tick();
            cx.waker().wake_by_ref();
        }
    }

    fn lose_path(&mut self, cx: &mut Context<'_>, error: PathError) -> RelayEvent {
        let error = match error {
            PathError::Stream(error) => error,
            PathError::Violation(why) => return RelayEvent::Ended(Err(RelayError::Violation(why))),
        };
        let Some(mut path) = self.path.take() else {
            return RelayEvent::Detached(error);
        };
        // No other path may follow to bring what has arrived here, and it can include the end.
        while let Ok(1..) = path.receive(cx, &mut self.stream) {}
        let code = path::reset_code(&error, &[&path.tunnel]);
        path.tunnel.abort(code);
        if error.reset_code() == ResetCode::Refused {
            RelayEvent::Ended(Err(RelayError::Ended))
        } else if code.forbids_resumption() || !self.stream.is_resumable() {
            RelayEvent::Ended(Err(error.into()))
        } else {
            RelayEvent::Detached(error)
        }
    }

    /// Ends the stream. After a failure, the socket gets the bytes that have arrived, and then a reset. A stream whose
    /// directions have both ended in order has not failed, whatever has happened to its path.
    pub async fn end(&mut self, result: Result<(), RelayError>) -> Result<(), RelayError> {
        if self.stream.is_complete() {
            self.local.close_in_order();
            return Ok(());
        }
        let error = match (self.local.error.take(), result) {
            (Some(error), _) => ForwardError::Socket(error).into(),
            (None, result) => result.err().unwrap_or(RelayError::Ended),
        };
        let code = match &error {
            RelayError::Forward(error) => error.reset_code(),
            RelayError::Violation(_) => ResetCode::ProtocolError,
            RelayError::Ended | RelayError::NotResumed { .. } => ResetCode::SocketFailed,
        };
        self.abort(code);
        if error.cause().is_some() && code != ResetCode::StalledTooLong {
            // Boxed, so that streams without a failure do not reserve memory for its state.
            Box::pin(self.local.deliver_rest(&mut self.stream)).await;
        }
        Err(error)
    }

    fn abort(&mut self, code: ResetCode) {
        if let Some(mut path) = self.path.take().filter(|path| !path.is_finished()) {
            path.tunnel.abort(code);
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.abort(ResetCode::SocketFailed);
    }
}

/// Forwards between two tunnels of a resumable stream. Unlike [`super::tunnels`], it passes a failure on at once: the
/// ends keep the bytes, and their timeouts run. When `superseded` completes, it ends the path, so that they find a better one.
///
/// When `revoked` completes, the stream ends for good at `b`. The origin at `a` requests another path, and so receives
/// the reason.
pub async fn pass(
    mut a: TunnelStream,
    mut b: TunnelStream,
    superseded: impl Future<Output = ()>,
    revoked: impl Future<Output = ()>,
) -> Result<(), ForwardError> {
    let both = try_join(
        relay(&mut a.recv, &mut b.send),
        relay(&mut b.recv, &mut a.send),
    );
    let relayed = tokio::select! {
        biased;
        () = revoked => None,
        relayed = both => Some(relayed.map_err(|(error, _)| error)),
        () = superseded => Some(Err(StreamError::Closed)),
    };
    let Some(relayed) = relayed else {
        a.abort(ResetCode::Cancelled);
        b.abort(ResetCode::Refused);
        return Err(StreamError::Closed.into());
    };
    let Err(error) = relayed else {
        tokio::join!(a.send.stopped(), b.send.stopped());
        return Ok(());
    };
    let code = path::reset_code(&error, &[&a, &b]);
    a.abort(code);
    b.abort(code);
    Err(error.into())
}
