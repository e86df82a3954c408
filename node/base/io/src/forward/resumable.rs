//! Forwards a *resumable* stream: one that survives the loss of a proxy or of a QUIC connection.
//!
//! Such a stream has two *ends*, each with a socket: the *origin* in the user's process, and the agent that is
//! connected to the target. A *path* is the chain of QUIC streams between them, through one or more proxies, and a
//! *tunnel* is one of those QUIC streams. Each end keeps the bytes that it has sent until the other end acknowledges
//! them, so that it can send them again on a new path.
//!
//! [`mesh_proto::resume`] has that protocol as a state machine, and this module adds the I/O:
//!
//! - [`Relay`] is one end. Its owner finds the next path when one is lost.
//! - [`pass`] is a proxy between the ends. It only copies bytes, and keeps no state for resuming.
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

/// A relay yields to other tasks after it has moved [`TURN_BYTES`], and this many received bytes count as one byte.
/// Sent bytes count in full, because they use space in the connection for which other streams may wait.
const RECEIVED_DISCOUNT: usize = 8;

/// How long both ends wait for a new path beyond the stream's timeout, so that nodes can connect again after an outage.
pub const RECONNECT_GRACE: Duration = Duration::from_secs(2);

/// Why a stream has ended before both directions had ended in order.
#[derive(Debug, thiserror::Error)]
pub enum RelayError {
    /// The local socket has failed, or the stream has failed in a way that permits no other path.
    #[error(transparent)]
    Forward(#[from] ForwardError),
    /// The stream was ended on purpose, at the other end or on the way.
    #[error("the other end has exited, or an operator has closed a connection on the way")]
    Ended,
    /// The other end has sent an invalid frame or count.
    #[error("the other end has violated the protocol: {0}")]
    Violation(Violation),
    /// The path was lost with the error `loss`, and no new one followed, for the reason `why`.
    #[error("{loss}, and the stream could not resume: {why}")]
    NotResumed { loss: StreamError, why: String },
}

impl RelayError {
    /// Returns the name of the cause for logs, or `None` if the local socket has failed.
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
    /// The path has failed. The owner may find another one, and pass it to [`Relay::attach`].
    Detached(StreamError),
    /// The path still works, but the other end is about to leave it. The owner should find another one.
    MoveRequested,
    /// The stream is over. The owner must call [`Relay::end`] with this result.
    Ended(Result<(), RelayError>),
}

/// One end of a resumable stream, which copies between a socket and the current path.
///
/// The owner calls [`Self::next_event`] in a loop; bytes move only while that future is polled. After
/// [`RelayEvent::Detached`], the relay has no path. It still writes the bytes that have arrived to the socket, but does
/// not read the socket until [`Self::attach`] provides a new path. The owner calls [`Self::end`] last, after
/// [`RelayEvent::Ended`] or when it gives up.
///
/// Dropping a relay before the stream has ended in order resets its socket. If it has a path, the socket of the other
/// end is reset too.
pub struct Relay {
    /// The state of the protocol, with the bytes that are not acknowledged or not delivered yet.
    stream: ResumableStream,
    /// The socket.
    local: LocalEnd,
    /// The tunnel that carries the stream, or `None` between two paths.
    path: Option<Path>,
    /// The path is neither read nor written, because a request to replace it is under way.
    is_suspended: bool,
    /// Counts the bytes in `stream` towards the node's memory budget, which can limit the stream, or end it if it
    /// stalls.
    kept: KeptBytes,
    /// The timer for delayed acknowledgements and other periodic work of `stream`. An idle stream has none.
    tick: Option<Pin<Box<Sleep>>>,
    /// After a failure of the socket: the timer that limits the wait for the other end to take the last bytes, and the
    /// acknowledged count at which that timer started.
    delivery_deadline: Option<(Pin<Box<Sleep>>, u64)>,
}

impl Relay {
    /// Begins on a first path, `tunnel`. `answer` is written to it before any frame of the stream: it is the agent's
    /// response to the request that opened the tunnel, and is empty at the origin.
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
            delivery_deadline: None,
        }
    }

    /// Returns the state of the protocol, for example to read its counts.
    pub const fn stream(&self) -> &ResumableStream {
        &self.stream
    }

    /// Continues on a new path, which replaces the current one. `received` is how much of this end's data the other end
    /// reports to have received; the bytes after that are sent again. `answer` is written first, as in [`Self::new`].
    ///
    /// # Errors
    /// Returns a [`Violation`] if that count is impossible. The relay then keeps its state and its path.
    pub fn attach(
        &mut self,
        (tunnel, answer): (TunnelStream, Bytes),
        received: u64,
    ) -> Result<(), Violation> {
        self.stream.handle_new_path(received)?;
        self.path = Some(Path::new(tunnel, answer));
        self.delivery_deadline = None;
        Ok(())
    }

    /// Resets the path with a code that permits another one, and returns the event for that loss. The other end notices
    /// the reset even if it is not reading.
    pub fn detach(&mut self) -> RelayEvent {
        self.abort(ResetCode::Cancelled);
        RelayEvent::Detached(StreamError::Closed)
    }

    /// Stops or continues the reading and writing of the path. The origin suspends the path while it requests a new
    /// one, so that the [`ResumableStream::received_count`] in its request stays valid.
    pub fn set_suspended(&mut self, is_suspended: bool) {
        self.is_suspended = is_suspended;
    }

    /// Asks the other end to replace the path. That end gets [`RelayEvent::MoveRequested`].
    pub fn request_move(&mut self) {
        self.stream.request_move();
    }

    /// Forwards until the next event. Cancel safe.
    pub fn next_event(&mut self) -> impl Future<Output = RelayEvent> {
        poll_fn(|cx| self.poll(cx))
    }

    /// Moves bytes, updates the memory budget and the timer, and returns the next event if there is one.
    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<RelayEvent> {
        // The node's memory budget ends a stream that has stalled.
        if self.kept.poll_cut(cx).is_ready() {
            return Poll::Ready(RelayEvent::Ended(Err(StreamError::Stalled.into())));
        }

        // While the node exceeds that budget, the stream may keep fewer unacknowledged bytes.
        self.stream.limit_in_flight(self.kept.limit());
        let polled = self.poll_path(cx);
        let event = polled.map(|ended| match ended {
            Ok(()) => RelayEvent::Ended(Ok(())),
            Err(error) => self.lose_path(cx, error),
        });

        // The budget also needs the number of bytes that have left the stream, to see whether it has stalled.
        let moved = self.stream.acknowledged_count() + self.stream.delivered_bytes();
        self.kept.update(self.stream.held_bytes(), moved);
        self.poll_tick(cx);

        // The other end's socket has failed. That is final, so it takes precedence over any event of the path.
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
        let stream = &mut self.stream;
        let local = &mut self.local;
        // Without a usable path, only the bytes that have already arrived can move.
        let Some(path) = self.path.as_mut().filter(|_| !self.is_suspended) else {
            let _ = local.poll_deliver(cx, stream);
            return Poll::Pending;
        };

        let mut turn_bytes = 0;
        loop {
            let wanted_path_bytes = stream.wants_path_bytes();
            let received = if wanted_path_bytes {
                path.receive(cx, stream)?
            } else {
                0
            };
            let _ = local.poll_deliver(cx, stream);
            // The socket is read only if the path has taken all earlier frames and the stream has room, so that a slow
            // path slows the sender down.
            let has_socket_event = if path.is_writable() && stream.wants_socket_bytes() {
                local.read(cx, stream)
            } else {
                local.watch(cx, stream)
            };
            let sent = path.transmit(cx, stream)?;

            // Stop when a pass has changed nothing. If the stream has begun to want bytes from the path, another pass
            // must read it, so that the task is woken when they arrive.
            if received + sent == 0
                && !has_socket_event
                && wanted_path_bytes == stream.wants_path_bytes()
            {
                break;
            }
            turn_bytes += sent + received / RECEIVED_DISCOUNT;
            if turn_bytes >= TURN_BYTES {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
        }

        if path.is_finished() {
            // A node that shuts down closes the connection when its streams have ended, and would lose the last frames.
            // So this waits until the peer has received them.
            return path.poll_stopped(cx).map(|_| Ok(()));
        }
        // While the path is not read, no read would report its failure.
        if !stream.wants_path_bytes()
            && let Poll::Ready(error) = path.poll_stopped(cx)
        {
            return Poll::Ready(Err(PathError::Stream(error)));
        }
        // `Ok` only ends the forwarding here. `end` then reports the socket's failure instead.
        self.poll_delivery_deadline(cx).map(Ok)
    }

    /// Completes if the socket has failed, and the other end has acknowledged none of the remaining bytes for
    /// [`DELIVERY_GRACE`]. Each acknowledgement of more bytes restarts that time.
    fn poll_delivery_deadline(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.local.error.is_none() {
            return Poll::Pending;
        }
        let count = self.stream.acknowledged_count();
        self.delivery_deadline
            .take_if(|(_, before)| *before != count);
        let start = || (Box::pin(sleep(DELIVERY_GRACE)), count);
        let (timer, _) = self.delivery_deadline.get_or_insert_with(start);
        timer.as_mut().poll(cx)
    }

    /// Runs the timer while the stream needs one. After a tick, the task is polled again to send what has become due.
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

    /// Handles the failure of the path, and decides whether the stream ends or may continue on another path.
    fn lose_path(&mut self, cx: &mut Context<'_>, error: PathError) -> RelayEvent {
        let error = match error {
            PathError::Stream(error) => error,
            PathError::Violation(why) => return RelayEvent::Ended(Err(RelayError::Violation(why))),
        };
        let Some(mut path) = self.path.take() else {
            return RelayEvent::Detached(error);
        };

        // Read what has already arrived. It can include the end of the stream, and there may be no other path on which
        // it is sent again.
        while let Ok(1..) = path.receive(cx, &mut self.stream) {}
        let code = path::reset_code(&error, &[&path.tunnel]);
        path.tunnel.abort(code);

        // The stream ends instead of waiting for another path if:
        // - another node has ended it on purpose, by resetting the path with `Refused`;
        // - `code` forbids another path, for example because the connection was closed when its peer exited.
        if error.reset_code() == ResetCode::Refused {
            RelayEvent::Ended(Err(RelayError::Ended))
        } else if code.forbids_resumption() {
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

        // A failure of the socket is the first cause, whatever `result` is.
        let error = match (self.local.error.take(), result) {
            (Some(error), _) => ForwardError::Socket(error).into(),
            (None, result) => result.err().unwrap_or(RelayError::Ended),
        };
        let code = match &error {
            RelayError::Forward(error) => error.reset_code(),
            RelayError::Violation(_) => ResetCode::ProtocolError,
            // This code forbids another path, so that the other end does not wait for one.
            RelayError::Ended | RelayError::NotResumed { .. } => ResetCode::SocketFailed,
        };
        self.abort(code);

        // Nothing is delivered if the socket itself has failed (the error then has no `cause`), or if the stream was
        // ended because it had stalled.
        if error.cause().is_some() && code != ResetCode::StalledTooLong {
            // Boxed, so that streams without a failure do not reserve memory for its state.
            Box::pin(self.local.deliver_rest(&mut self.stream)).await;
        }
        Err(error)
    }

    /// Drops the path, and resets it with `code` unless both ends have finished it.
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

/// Forwards a resumable stream at a proxy, between the tunnel `a` towards the origin and the tunnel `b` towards the
/// agent.
///
/// Unlike [`super::tunnels`], it passes a failure on at once, without the bytes before it. The ends still have those
/// bytes, and their time to find a new path is limited.
///
/// Two futures end the forwarding early:
///
/// - `superseded` completes when a better path exists. Both tunnels are reset so that the ends resume on another path.
/// - `revoked` completes when the stream is no longer permitted. The reset of `b` ends the stream for good. That of `a`
///   lets the origin request another path, so that it receives the reason in the refusal.
///
/// # Errors
/// Returns a [`ForwardError`] if either tunnel fails, or if one of these futures completes.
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

    // `None` means revoked. `Cancelled` permits another path, and `Refused` does not.
    let Some(relayed) = relayed else {
        a.abort(ResetCode::Cancelled);
        b.abort(ResetCode::Refused);
        return Err(StreamError::Closed.into());
    };
    let Err(error) = relayed else {
        // Both directions have ended in order. This waits until both peers have received all bytes.
        tokio::join!(a.send.stopped(), b.send.stopped());
        return Ok(());
    };
    let code = path::reset_code(&error, &[&a, &b]);
    a.abort(code);
    b.abort(code);
    Err(error.into())
}
