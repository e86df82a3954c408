//! Replaces a connection that does not acknowledge what a stream has written, so that the death of a proxy pauses an
//! active stream for seconds, and not for the idle timeout.

use std::pin::Pin;
use std::sync::Weak;
use std::task::Context;

use tokio::time::{Instant, Sleep, sleep_until};

use crate::user::MoveReason;
use crate::user::connection::UserConnection;
use crate::user::dial::SILENCE;

/// It has no timer while nothing is written.
#[derive(Default)]
pub(super) struct SilenceWatch {
    /// It ends [`SILENCE`] after a write. With the time of the last write.
    timer: Option<(Pin<Box<Sleep>>, Instant)>,
}

impl SilenceWatch {
    /// `has_written` refers to the time since the last call.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        has_written: bool,
        connection: &Weak<UserConnection>,
    ) {
        if has_written {
            let now = Instant::now();
            let start = || (Box::pin(sleep_until(now + SILENCE)), now);
            self.timer.get_or_insert_with(start).1 = now;
        }
        while let Some((timer, written_at)) = &mut self.timer
            && timer.as_mut().poll(cx).is_ready()
        {
            let (watched_write, last_write) = (timer.deadline() - SILENCE, *written_at);
            let Some(connection) = connection.upgrade() else {
                self.timer = None;
                return;
            };
            let quiet_time = connection.quic.quiet_time();
            if quiet_time >= watched_write.elapsed() {
                connection.leave(MoveReason::Silent);
            } else if last_write > watched_write && quiet_time >= last_write.elapsed() {
                timer.as_mut().reset(last_write + SILENCE);
                continue;
            }
            self.timer = None;
        }
    }
}
