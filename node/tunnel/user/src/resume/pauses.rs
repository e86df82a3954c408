//! Reports once when the first stream of a client pauses, and once when the last one no longer does.

use std::time::Duration;

use mesh_link::quic::StreamError;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::task::task_tracker::TaskTrackerToken;

use crate::{ClientContext, TransportEvent};

#[derive(Debug, Default)]
pub(crate) struct Pauses(Mutex<Option<Pause>>);

#[derive(Debug)]
struct Pause {
    since: Instant,
    paused: u64,
    resumed: u64,
    reset: u64,
    why: Option<String>,
}

/// Counts one stream as paused. Dropping it counts the stream as reset, unless it [has resumed](Self::resumed).
pub(super) struct PauseGuard<'a> {
    context: &'a ClientContext,
    outcome: Result<(), Option<String>>,
    _waiting: TaskTrackerToken,
}

impl<'a> PauseGuard<'a> {
    pub(super) fn new(context: &'a ClientContext, loss: &StreamError, timeout: Duration) -> Self {
        let mut pause = context.pauses.0.lock();
        let is_first = pause.is_none();
        let start = || Pause {
            since: Instant::now(),
            paused: 0,
            resumed: 0,
            reset: 0,
            why: None,
        };
        pause.get_or_insert_with(start).paused += 1;
        drop(pause);
        if is_first && context.ended_login().is_none() {
            let why = match loss {
                StreamError::Reset(_) => {
                    "a proxy on the way has left, or has lost the agent or another proxy".to_owned()
                }
                StreamError::ConnectionLost(_) | StreamError::Stalled | StreamError::Closed => {
                    loss.to_string()
                }
            };
            (context.on_transport)(&TransportEvent::Paused { why, timeout });
        }
        Self {
            context,
            outcome: Err(None),
            _waiting: context.transports.waiting_streams.token(),
        }
    }

    pub(super) fn resumed(mut self) {
        self.outcome = Ok(());
    }

    pub(super) fn failed(mut self, why: String) {
        self.outcome = Err(Some(why));
    }
}

impl Drop for PauseGuard<'_> {
    fn drop(&mut self) {
        let ended = self.context.pauses.0.lock().take_if(|pause| {
            match &mut self.outcome {
                Ok(()) => pause.resumed += 1,
                Err(why) => {
                    pause.reset += 1;
                    pause.why = why.take().or(pause.why.take());
                }
            }
            pause.paused -= 1;
            pause.paused == 0
        });
        if let Some(pause) = ended.filter(|_| self.context.ended_login().is_none()) {
            (self.context.on_transport)(&TransportEvent::PauseEnded {
                after: pause.since.elapsed(),
                resumed: pause.resumed,
                reset: pause.reset,
                why: pause.why,
            });
        }
    }
}
