//! Copies bytes between a tunnel stream and a socket, between two tunnels, or between two sockets.
//!
//! Chunks from QUIC are written as they arrived. Bytes from a socket are read into large blocks that are shared
//! with QUIC, not copied. A buffer is held only while it contains bytes, so that an idle stream needs no buffers.
//!
//! The end of a direction is forwarded: an end of file becomes FIN, and FIN becomes an end of file; the other
//! direction continues. If one side fails, both directions of the other side fail, because a TCP connection cannot
//! fail in one direction only. Bytes that were sent before the failure are delivered first, because a service may
//! respond and close before it has read the whole request. A TCP socket can still read what arrived before the
//! reset; in the mesh, [`TunnelStream::break_off`] provides the same.
//!
//! `resumable.rs` does the same for streams that can continue on another tunnel.

mod direction;
mod ending;
pub mod resumable;

use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::task::{Poll, ready};

use futures_util::future::{Either, select};
use mesh_proto::close::ResetCode;
use mesh_quic::{StreamError, TunnelRecv, TunnelSend, TunnelStream};
use tokio::io::{AsyncRead, AsyncWrite};

use self::direction::{Chunks, End, Side, SocketToSocket, SocketToTunnel, TunnelToSocket};
pub(crate) use self::ending::FailureWatch;
use self::ending::{DELIVERY_GRACE, Discard, deliver_written, while_moving};
use crate::net::{BoxFuture, Socket};

/// A failure that ended forwarding before both directions had ended in order.
#[derive(Debug, thiserror::Error)]
pub enum ForwardError {
    /// The socket failed.
    #[error("the socket failed: {0}")]
    Socket(io::Error),
    /// The tunnel's stream failed.
    #[error("the tunnel stream failed: {0}")]
    Stream(#[from] StreamError),
}

impl ForwardError {
    /// Returns the code with which the other side is reset.
    fn reset_code(&self) -> ResetCode {
        match self {
            Self::Socket(_) => ResetCode::SocketFailed,
            Self::Stream(error) => error.reset_code(),
        }
    }
}

/// Forwards between `socket` and `tunnel` until both directions have ended and the tunnel's peer has received all
/// bytes.
///
/// Dropping the future resets both, so that neither side mistakes a partial transfer for a complete one.
///
/// # Errors
/// Returns a [`ForwardError`] if either side fails. The bytes that were sent before the failure are delivered first,
/// and both sides are reset.
pub async fn socket(mut socket: Box<dyn Socket>, tunnel: TunnelStream) -> Result<(), ForwardError> {
    // The socket is reset on every early exit, including cancellation and panics.
    socket.set_reset_on_close(true);
    let Err(failure) = run(&mut socket, tunnel, |socket| socket.broken(), true).await else {
        socket.set_reset_on_close(false);
        return Ok(());
    };
    if let ForwardError::Stream(_) = failure.error {
        Box::pin(deliver_written(&mut socket, failure.is_io_whole)).await;
    }
    Err(failure.error)
}

/// Forwards between two sockets until both directions have ended.
///
/// Dropping the future resets both.
///
/// # Errors
/// Returns [`ForwardError::Socket`] if either socket fails. The bytes that were sent before the failure are delivered
/// first, and both sockets are reset.
pub async fn sockets(
    mut one: Box<dyn Socket>,
    mut other: Box<dyn Socket>,
) -> Result<(), ForwardError> {
    one.set_reset_on_close(true);
    other.set_reset_on_close(true);
    // While one side accepts no bytes, the other is not read, so that no read would report its failure.
    let (mut one_broken, mut other_broken) = (one.broken(), other.broken());
    let (mut there, mut back) = (SocketToSocket::default(), SocketToSocket::default());
    // Errors carry whether `one` is the socket that failed.
    let result = poll_fn(|cx| {
        let sent = there.poll(cx, &mut one, &mut other);
        let sent = sent.map_err(|(error, side)| (error, side == Side::Source))?;
        let received = back.poll(cx, &mut other, &mut one);
        let received = received.map_err(|(error, side)| (error, side == Side::Sink))?;
        if sent.is_ready() && received.is_ready() {
            return Poll::Ready(Ok(()));
        }
        for (broken, is_one) in [(&mut one_broken, true), (&mut other_broken, false)] {
            if broken.as_mut().poll(cx).is_ready() {
                return Poll::Ready(Err((io::ErrorKind::ConnectionReset.into(), is_one)));
            }
        }
        Poll::Pending
    })
    .await;
    let Err((error, has_one_failed)) = result else {
        one.set_reset_on_close(false);
        other.set_reset_on_close(false);
        return Ok(());
    };
    let (mut failed, mut left, mut rest) = if has_one_failed {
        (one, other, there)
    } else {
        (other, one, back)
    };
    let mut unwanted = Discard::default();
    while_moving(|cx| {
        let _ = unwanted.poll(cx, &mut left);
        let polled = rest.poll(cx, &mut failed, &mut left);
        (polled.map(drop), rest.bytes)
    })
    .await;
    deliver_written(&mut left, rest.end == End::Done).await;
    Err(ForwardError::Socket(error))
}

/// Forwards between any byte stream and `tunnel` until both directions have ended.
///
/// # Errors
/// Returns a [`ForwardError`] if either side fails. The tunnel is reset; the caller must close `io`.
pub async fn stream<S>(io: &mut S, tunnel: TunnelStream) -> Result<(), ForwardError>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    run(io, tunnel, |_| Box::pin(std::future::pending()), false)
        .await
        .map_err(|failure| failure.error)
}

/// The result of [`run`] when forwarding failed.
struct Failure {
    error: ForwardError,
    /// The direction from the tunnel to the byte stream had ended in order.
    is_io_whole: bool,
}

/// Forwards until both directions have ended. The future of `watch` completes when `io` fails while it is not read.
/// `keeps_error` means that reads of `io` also report the failure of an earlier write, like those of a [`Socket`].
async fn run<S>(
    io: &mut S,
    mut tunnel: TunnelStream,
    watch: impl Fn(&S) -> BoxFuture<'static, ()>,
    keeps_error: bool,
) -> Result<(), Failure>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut up = SocketToTunnel::default();
    let mut down = TunnelToSocket::default();
    let mut failure = FailureWatch::default();
    let cut = tunnel.recv.cut();
    let both = poll_fn(|cx| {
        let sent = up.poll(cx, io, &mut tunnel.send)?;
        let received = down.poll(cx, io, &mut tunnel)?;
        if sent.is_ready() && received.is_ready() {
            return Poll::Ready(Ok(()));
        }
        // While `io` is not read, no read would report its failure.
        if !up.is_reading() {
            let error = ready!(failure.poll(cx, || watch(io)));
            return Poll::Ready(Err(ForwardError::Socket(error)));
        }
        failure.stop();
        Poll::Pending
    });
    let result = tokio::select! {
        biased;
        result = both => result,
        () = cut => Err(ForwardError::Stream(StreamError::Stalled)),
    };
    let Err(error) = result else {
        // A draining node closes the connection when its streams have ended. Bytes that the peer has not received
        // by then would be lost.
        tunnel.send.stopped().await;
        return Ok(());
    };
    // Boxed, so that streams without a failure do not reserve memory for its state.
    Box::pin(deliver_rest(
        &error,
        io,
        &mut tunnel,
        &mut up,
        &mut down,
        keeps_error,
    ))
    .await;
    Err(Failure {
        error,
        is_io_whole: down.end == End::Done,
    })
}

/// Delivers the bytes that the failed side had sent before the failure, and ends the tunnel.
async fn deliver_rest<S>(
    error: &ForwardError,
    io: &mut S,
    tunnel: &mut TunnelStream,
    up: &mut SocketToTunnel,
    down: &mut TunnelToSocket,
    keeps_error: bool,
) where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let code = error.reset_code();
    match error {
        ForwardError::Socket(error) => {
            up.is_end_failure = !keeps_error && error.kind() != io::ErrorKind::BrokenPipe;
            while_moving(|cx| {
                let polled = up.poll(cx, io, &mut tunnel.send);
                let sent = tunnel.meter().totals().sent_bytes;
                (polled.unwrap_or(Poll::Ready(())), sent)
            })
            .await;
            tunnel.break_off(code, DELIVERY_GRACE).await;
        }
        ForwardError::Stream(error) => {
            tunnel.send.reset(code);
            if error.may_still_receive() {
                let mut unwanted = Discard::default();
                while_moving(|cx| {
                    let _ = unwanted.poll(cx, io);
                    let polled = down.poll(cx, io, tunnel);
                    let received = tunnel.meter().totals().received_bytes;
                    (polled.unwrap_or(Poll::Ready(())), received)
                })
                .await;
            }
            tunnel.recv.stop(code);
        }
    }
}

/// Forwards between two tunnels until both directions have ended.
///
/// # Errors
/// Returns a [`ForwardError`] if either tunnel fails. The bytes that were sent before the failure are forwarded first,
/// and both tunnels are reset.
pub async fn tunnels(mut a: TunnelStream, mut b: TunnelStream) -> Result<(), ForwardError> {
    let result = {
        let there = pin!(relay(&mut a.recv, &mut b.send));
        let back = pin!(relay(&mut b.recv, &mut a.send));
        let (Either::Left((first, other)) | Either::Right((first, other))) =
            select(there, back).await;
        match first {
            Ok(()) => other.await.map_err(|(error, _)| error),
            Err((error, side)) => {
                // The failed side may still deliver what its socket had sent before.
                if side == Side::Sink && error.may_still_receive() {
                    let _ = other.await;
                }
                Err(error)
            }
        }
    };
    match result {
        // Waits for the peers to receive all bytes, as in `run`.
        Ok(()) => {
            tokio::join!(a.send.stopped(), b.send.stopped());
            Ok(())
        }
        Err(error) => {
            let error = ForwardError::from(error);
            let code = error.reset_code();
            let ended = async {
                tokio::join!(
                    a.break_off(code, DELIVERY_GRACE),
                    b.break_off(code, DELIVERY_GRACE)
                );
            };
            Box::pin(ended).await;
            Err(error)
        }
    }
}

async fn relay(from: &mut TunnelRecv, to: &mut TunnelSend) -> Result<(), (StreamError, Side)> {
    let mut chunks = Chunks::default();
    let cut = from.cut();
    // A pending read does not notice that the receiver has stopped the stream.
    let refused = to.refused();
    let copy = async {
        while poll_fn(|cx| chunks.poll_fill(cx, from))
            .await
            .map_err(|error| (error, Side::Source))?
        {
            let written = to.write_all_chunks(chunks.waiting()).await;
            written.map_err(|error| (error, Side::Sink))?;
            chunks.clear();
        }
        to.finish();
        Ok(())
    };
    tokio::select! {
        biased;
        result = copy => result,
        () = cut => Err((StreamError::Stalled, Side::Source)),
        error = refused => Err((error, Side::Sink)),
    }
}
