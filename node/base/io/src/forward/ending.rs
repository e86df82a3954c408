//! Helpers that notice the failure of a forwarded connection, and deliver the bytes that were sent before it.
//!
//! A failure is passed on as a reset, but a reset discards the bytes that a socket has not sent yet. They may be a
//! complete response. So `forward.rs` and `forward/resumable.rs` end a failed connection in steps:
//!
//! 1. A read, a write or a [`FailureWatch`] reports the failure.
//! 2. [`while_moving`] copies the remaining bytes of the failed side, for as long as that makes progress.
//! 3. [`deliver_written`] waits until the surviving socket has sent them. The caller then drops that socket, which
//!    resets it.
//!
//! During the last two steps, [`Discard`] reads and drops what the surviving socket receives.

use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::io::AsyncRead;
use tokio::time::{Instant, Sleep, sleep, timeout};

use super::direction::poll_read_block;
use crate::net::{BoxFuture, Socket};

/// How long the delivery of a failed stream's remaining bytes may make no progress.
pub(super) const DELIVERY_GRACE: Duration = Duration::from_secs(10);

/// How long a socket stays open after all bytes were written to it, while the bytes that it sends are discarded. An
/// earlier reset could destroy bytes that its peer has not received yet.
const LINGER: Duration = Duration::from_secs(2);

/// Pause between reads of discarded bytes, so that their sender can continue but does not keep this thread busy.
const DISCARD_PAUSE: Duration = Duration::from_millis(1);

/// How long a socket must be unread before it is watched for a failure. Watching costs four system calls, and most
/// pauses are shorter.
const WATCH_DELAY: Duration = Duration::from_millis(100);

/// Notices the failure of a socket that is not read.
///
/// Usually a read reports a failure. But a socket is not read after its end of file, or while the other side accepts no
/// bytes. Call [`Self::poll`] during such times, and [`Self::stop`] when reading continues.
#[derive(Default)]
pub(crate) struct FailureWatch {
    /// The delay of [`WATCH_DELAY`] before the watch begins.
    unread: Option<Pin<Box<Sleep>>>,
    /// Completes when the socket fails. It is created after that delay.
    broken: Option<BoxFuture<'static, ()>>,
}

impl FailureWatch {
    /// Completes with an error when the socket has failed. After that, call [`Self::stop`] before you poll again.
    ///
    /// `watch` must return the future of [`Socket::broken`]. It is called only when the watch begins.
    pub(crate) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        watch: impl FnOnce() -> BoxFuture<'static, ()>,
    ) -> Poll<io::Error> {
        if self.broken.is_none() {
            let unread = self
                .unread
                .get_or_insert_with(|| Box::pin(sleep(WATCH_DELAY)));
            ready!(unread.as_mut().poll(cx));
        }
        ready!(self.broken.get_or_insert_with(watch).as_mut().poll(cx));
        Poll::Ready(io::ErrorKind::ConnectionReset.into())
    }

    /// Ends the watch. Call this when the socket is read again, because watching needs a second file descriptor.
    pub(crate) fn stop(&mut self) {
        *self = Self::default();
    }
}

/// Polls `work` until it is ready, or makes no progress for [`DELIVERY_GRACE`]. `work` also returns the number of
/// bytes that it has moved so far.
pub(super) async fn while_moving(mut work: impl FnMut(&mut Context<'_>) -> (Poll<()>, u64)) {
    let mut deadline = pin!(sleep(DELIVERY_GRACE));
    let mut moved_before = 0;
    poll_fn(|cx| {
        let (polled, moved) = work(cx);
        if polled.is_ready() {
            return polled;
        }
        if moved != moved_before {
            moved_before = moved;
            deadline.as_mut().reset(Instant::now() + DELIVERY_GRACE);
        }
        deadline.as_mut().poll(cx)
    })
    .await;
}

/// Waits until a socket that is set to reset on close has sent the bytes that were written to it, for at most
/// [`DELIVERY_GRACE`].
///
/// `is_whole` means that this direction is complete: all bytes and the FIN were written. The function then waits up to
/// [`LINGER`] for the peer's FIN instead. If that arrives, the socket closes without a reset.
pub(super) async fn deliver_written(socket: &mut Box<dyn Socket>, is_whole: bool) {
    let mut unwanted = Discard::default();
    if is_whole {
        let ended = poll_fn(|cx| unwanted.poll(cx, socket));
        if let Ok(Ok(())) = timeout(LINGER, ended).await {
            socket.set_reset_on_close(false);
        }
        return;
    }

    let mut sent = socket.sent();
    let sent = poll_fn(|cx| {
        let _ = unwanted.poll(cx, socket);
        sent.as_mut().poll(cx)
    });
    let _ = timeout(DELIVERY_GRACE, sent).await;
}

/// Reads and drops bytes that can no longer be forwarded. Their sender may only read after it has written all of them,
/// and would otherwise never receive the remaining bytes of the other direction.
#[derive(Default)]
pub(super) struct Discard {
    /// The wait of [`DISCARD_PAUSE`] before the next read.
    pause: Option<Pin<Box<Sleep>>>,
    /// Whether the source has ended or failed.
    is_over: bool,
}

impl Discard {
    /// Completes at the end of the source, or when it fails.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut (dyn AsyncRead + Unpin),
    ) -> Poll<io::Result<()>> {
        while !self.is_over {
            if let Some(pause) = &mut self.pause {
                ready!(pause.as_mut().poll(cx));
            }
            let read = ready!(poll_read_block(cx, from));
            self.is_over = read.as_ref().map_or(true, Bytes::is_empty);
            read?;
            self.pause = Some(Box::pin(sleep(DISCARD_PAUSE)));
        }
        Poll::Ready(Ok(()))
    }
}
