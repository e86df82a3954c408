//! Copies bytes between a tunnel and a socket, between two tunnels, or between two sockets.
//!
//! A *tunnel* here is a [`TunnelStream`]: the QUIC stream that carries one user's connection between two nodes. Once a
//! connection to a target is established, each node on the way runs one of these functions until it ends:
//!
//! | function | copies between | typical caller |
//! |---|---|---|
//! | [`socket`] | a socket and a tunnel | a proxy with a user's socket, an agent with a target's |
//! | [`tunnels`] | two tunnels | a proxy between two other nodes |
//! | [`sockets`] | two sockets | a proxy that connects to the target itself |
//! | [`stream`] | any byte stream and a tunnel | a command that forwards its standard input and output |
//!
//! [`resumable`] does the same for streams that can continue on another tunnel. `forward/direction.rs` has the loops
//! that copy one direction, and `forward/ending.rs` the helpers for failures.
//!
//! # Buffers
//!
//! Chunks from QUIC are written as they arrived. Bytes from a socket are read into large blocks that are shared with
//! QUIC, not copied. A buffer is held only while it contains bytes, so that an idle stream needs no buffers.
//!
//! # Ends and failures
//!
//! The end of a direction is forwarded: an end of file becomes FIN, and FIN becomes an end of file; the other direction
//! continues. If one side fails, both directions of the other side fail, because a TCP connection cannot fail in one
//! direction only. Bytes that were sent before the failure are delivered first, because a service may respond and close
//! before it has read the whole request. A TCP socket can still read what arrived before the reset; in the mesh,
//! [`TunnelStream::break_off`] provides the same.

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
    let reads_report_write_errors = true;
    let Err(failure) = run(
        &mut socket,
        tunnel,
        |socket| socket.broken(),
        reads_report_write_errors,
    )
    .await
    else {
        socket.set_reset_on_close(false);
        return Ok(());
    };
    // If the tunnel has failed, the socket still works. It must send what was written to it before it is dropped,
    // because the reset discards unsent bytes.
    if let ForwardError::Stream(_) = failure.error {
        Box::pin(deliver_written(&mut socket, failure.has_io_received_all)).await;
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
    // While one socket accepts no bytes, the other is not read, so no read would report its failure. These futures
    // report it instead.
    let mut one_broken = one.broken();
    let mut other_broken = other.broken();

    let mut one_to_other = SocketToSocket::default();
    let mut other_to_one = SocketToSocket::default();
    // Errors carry whether `one` is the socket that failed.
    let result = poll_fn(|cx| {
        let sent = one_to_other.poll(cx, &mut one, &mut other);
        let sent = sent.map_err(|(error, side)| (error, side == Side::Source))?;
        let received = other_to_one.poll(cx, &mut other, &mut one);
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

    // Deliver the bytes that the failed socket had received before its failure. Meanwhile, discard what the surviving
    // socket sends, because its peer may only read after it has written everything.
    let (mut failed, mut surviving, mut rest) = if has_one_failed {
        (one, other, one_to_other)
    } else {
        (other, one, other_to_one)
    };
    let mut unwanted = Discard::default();
    while_moving(|cx| {
        let _ = unwanted.poll(cx, &mut surviving);
        let polled = rest.poll(cx, &mut failed, &mut surviving);
        (polled.map(drop), rest.bytes)
    })
    .await;
    deliver_written(&mut surviving, rest.end == End::Done).await;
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
    // A plain byte stream cannot report a failure while it is not read, so its watch never completes.
    let reads_report_write_errors = false;
    run(
        io,
        tunnel,
        |_| Box::pin(std::future::pending()),
        reads_report_write_errors,
    )
    .await
    .map_err(|failure| failure.error)
}

/// The result of [`run`] when forwarding failed.
struct Failure {
    error: ForwardError,
    /// Whether the byte stream has received all bytes from the tunnel, and their end of file.
    has_io_received_all: bool,
}

/// Forwards between `io` and `tunnel` until both directions have ended. After a failure, it delivers the remaining
/// bytes and ends the tunnel; the caller closes `io`.
///
/// `watch` creates a future that completes when `io` fails, for the times in which `io` is not read.
/// `reads_report_write_errors` is true if, after a failed write, reads of `io` fail too and do not return a plain end
/// of file. That holds for a [`Socket`].
async fn run<S>(
    io: &mut S,
    mut tunnel: TunnelStream,
    watch: impl Fn(&S) -> BoxFuture<'static, ()>,
    reads_report_write_errors: bool,
) -> Result<(), Failure>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let mut to_tunnel = SocketToTunnel::default();
    let mut from_tunnel = TunnelToSocket::default();
    let mut failure = FailureWatch::default();
    // Completes if the node resets the stream because it has been unread for too long (`mesh_quic::stall`).
    let cut = tunnel.recv.cut();

    let both = poll_fn(|cx| {
        let sent = to_tunnel.poll(cx, io, &mut tunnel.send)?;
        let received = from_tunnel.poll(cx, io, &mut tunnel)?;
        if sent.is_ready() && received.is_ready() {
            return Poll::Ready(Ok(()));
        }
        // While `io` is not read, no read would report its failure.
        if !to_tunnel.is_reading() {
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
        // A node that shuts down closes the connection when its streams have ended, which would lose the bytes that the
        // peer has not received. `stopped` also completes when the peer has received all of a finished stream.
        tunnel.send.stopped().await;
        return Ok(());
    };

    // Boxed, so that streams without a failure do not reserve memory for its state.
    Box::pin(deliver_rest(
        &error,
        io,
        &mut tunnel,
        &mut to_tunnel,
        &mut from_tunnel,
        reads_report_write_errors,
    ))
    .await;
    Err(Failure {
        error,
        has_io_received_all: from_tunnel.end == End::Done,
    })
}

/// Delivers the bytes that the failed side had sent before the failure, and ends the tunnel. The delivery is given up
/// if it makes no progress for [`DELIVERY_GRACE`]. `reads_report_write_errors` is as in [`run`].
async fn deliver_rest<S>(
    error: &ForwardError,
    io: &mut S,
    tunnel: &mut TunnelStream,
    to_tunnel: &mut SocketToTunnel,
    from_tunnel: &mut TunnelToSocket,
    reads_report_write_errors: bool,
) where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let code = error.reset_code();
    match error {
        ForwardError::Socket(error) => {
            // If a write has consumed the error, reads of `io` report a plain end of file, which must not be forwarded
            // as an orderly end. A broken pipe is the exception: it means that the peer had already ended its direction
            // in order.
            to_tunnel.is_end_failure =
                !reads_report_write_errors && error.kind() != io::ErrorKind::BrokenPipe;
            while_moving(|cx| {
                let polled = to_tunnel.poll(cx, io, &mut tunnel.send);
                let sent = tunnel.meter().totals().sent_bytes;
                (polled.unwrap_or(Poll::Ready(())), sent)
            })
            .await;
            tunnel.break_off(code, DELIVERY_GRACE).await;
        }
        ForwardError::Stream(error) => {
            tunnel.send.reset(code);
            // The tunnel can still return bytes if the socket behind its peer has failed, or if they arrived before the
            // connection was lost. Meanwhile, the bytes from `io` are discarded, because its peer may only read after
            // it has written everything.
            if error.may_still_receive() {
                let mut unwanted = Discard::default();
                while_moving(|cx| {
                    let _ = unwanted.poll(cx, io);
                    let polled = from_tunnel.poll(cx, io, tunnel);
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
        let a_to_b = pin!(relay(&mut a.recv, &mut b.send));
        let b_to_a = pin!(relay(&mut b.recv, &mut a.send));
        let (Either::Left((first, other)) | Either::Right((first, other))) =
            select(a_to_b, b_to_a).await;
        match first {
            Ok(()) => other.await.map_err(|(error, _)| error),
            Err((error, side)) => {
                // A tunnel that accepts no more bytes may still deliver those that the socket behind it had sent before
                // it failed. The other direction forwards them.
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

/// Copies one direction between two tunnels, and finishes `to` at the end of `from`. An error comes with the side that
/// has failed.
async fn relay(from: &mut TunnelRecv, to: &mut TunnelSend) -> Result<(), (StreamError, Side)> {
    let mut chunks = Chunks::default();
    // A pending write does not notice that the node has reset `from` because it was unread for too long.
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
