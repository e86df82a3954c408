//! Finds out whether the target of a UDP flow runs.
//!
//! UDP has no handshake, so the dial of a flow succeeds whether or not its target runs. Only the flow itself shows
//! that: the target answers, or its host reports a closed port. [`on_verdict`] wraps the target's end of a flow, and
//! reports what it sees as a [`FlowVerdict`]. The UDP ingress uses it, and so does the choice among several agents, to
//! avoid one whose target is down.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use mesh_link::flow::{FlowEnd, FlowError};
use tokio::time::{Sleep, sleep};

/// How long to wait for a packet or for the report of a closed port, before the verdict is [`FlowVerdict::Silent`].
const REFUSAL_TIME_MAX: Duration = Duration::from_secs(3);

/// What a flow has shown about its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FlowVerdict {
    /// A packet of the target has arrived.
    Answered,
    /// Neither a packet nor a refusal has arrived within [`REFUSAL_TIME_MAX`], or before the flow was closed. This is
    /// no failure: many targets never answer, such as those of syslog.
    Silent,
    /// The target's port is closed.
    Refused,
}

/// Wraps `end`, and calls `report` with the first verdict and with each change of it.
pub(crate) fn on_verdict(
    end: Box<dyn FlowEnd>,
    report: impl Fn(FlowVerdict) + Send + 'static,
) -> Box<dyn FlowEnd> {
    Box::new(JudgedFlow {
        end,
        report,
        silence: Box::pin(sleep(REFUSAL_TIME_MAX)),
        verdict: None,
    })
}

/// Passes all calls to `end`, and derives the verdict from what it receives.
struct JudgedFlow<F> {
    end: Box<dyn FlowEnd>,
    report: F,
    silence: Pin<Box<Sleep>>,
    verdict: Option<FlowVerdict>,
}

impl<F: Fn(FlowVerdict)> JudgedFlow<F> {
    fn judge(&mut self, verdict: FlowVerdict) {
        if self.verdict.replace(verdict) != Some(verdict) {
            (self.report)(verdict);
        }
    }
}

impl<F: Fn(FlowVerdict) + Send> FlowEnd for JudgedFlow<F> {
    fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, FlowError>> {
        if self.verdict.is_none() && self.silence.as_mut().poll(cx).is_ready() {
            self.judge(FlowVerdict::Silent);
        }
        let received = ready!(self.end.poll_recv(cx));
        match received {
            Ok(Some(_)) => self.judge(FlowVerdict::Answered),
            Err(FlowError::Refused) => self.judge(FlowVerdict::Refused),
            Ok(None) | Err(FlowError::Stream(_)) => {}
        }
        Poll::Ready(received)
    }

    fn send(&mut self, packet: &[u8]) -> u64 {
        self.end.send(packet)
    }

    fn flush(&mut self, cx: &mut Context<'_>) {
        self.end.flush(cx);
    }

    fn take_dropped(&mut self) -> u64 {
        self.end.take_dropped()
    }

    fn close(&mut self, error: Option<&FlowError>) {
        if error.is_none() && self.verdict.is_none() {
            self.judge(FlowVerdict::Silent);
        }
        self.end.close(error);
    }
}
