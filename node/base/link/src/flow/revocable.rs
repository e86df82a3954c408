//! Ends a flow when a reload has removed its permission or changed its target, or when it has a better path.
//!
//! A device that keeps sending from one port never begins a new flow, so the checks of a dial alone would not reach it.

use std::task::{Context, Poll};

use bytes::Bytes;
use mesh_io::net::BoxFuture;
use mesh_io::tasks::when_woken;

use super::{FlowEnd, FlowError};

/// Returns an end that closes in order when `revoked` completes. The client's next packet then dials again.
pub fn until<'a>(
    end: Box<dyn FlowEnd + 'a>,
    revoked: impl Future<Output = ()> + Send + 'a,
) -> Box<dyn FlowEnd + 'a> {
    Box::new(RevocableEnd {
        end,
        revoked: Box::pin(when_woken(Box::pin(revoked))),
    })
}

struct RevocableEnd<'a> {
    end: Box<dyn FlowEnd + 'a>,
    revoked: BoxFuture<'a, ()>,
}

impl FlowEnd for RevocableEnd<'_> {
    fn poll_recv(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<Bytes>, FlowError>> {
        match self.revoked.as_mut().poll(cx) {
            Poll::Ready(()) => Poll::Ready(Ok(None)),
            Poll::Pending => self.end.poll_recv(cx),
        }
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
        self.end.close(error);
    }
}
