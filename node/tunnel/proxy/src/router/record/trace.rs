//! Trace ids. All nodes on the path of a dial log the same id, so that one search finds all log lines of the dial.
//!
//! A trace that arrives with a request (an HTTP `traceparent`, or the one in a [`mesh_proto::wire::Dial`]) is
//! continued. Otherwise a new trace begins.

use std::fmt;

use mesh_proto::wire::TraceContext;
use mesh_quic::random::Random;
use parking_lot::Mutex;
use rand::Rng as _;
use rand::rngs::StdRng;

/// Generates trace ids.
pub(crate) struct Traces(Mutex<StdRng>);

impl fmt::Debug for Traces {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Traces")
    }
}

impl Traces {
    /// Uses one generator for all traces, because the system's randomness would take a system call for each dial.
    pub(crate) fn new(random: &Random) -> Self {
        Self(Mutex::new(random.generator()))
    }

    /// Begins a trace. Its `sampled` flag is not set, because the mesh only logs the ids and exports no spans.
    pub(crate) fn begin(&self) -> TraceContext {
        let mut trace = TraceContext {
            trace_id: [0; 16],
            span_id: [0; 8],
            flags: 0,
        };
        let mut random = self.0.lock();
        while !trace.is_valid() {
            random.fill_bytes(&mut trace.trace_id);
            random.fill_bytes(&mut trace.span_id);
        }
        trace
    }

    /// Returns the received trace if it is valid, otherwise a new one.
    pub(crate) fn continue_trace(&self, received: Option<TraceContext>) -> TraceContext {
        received
            .filter(TraceContext::is_valid)
            .unwrap_or_else(|| self.begin())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_valid_traces_are_continued() {
        let traces = Traces::new(&Random::seeded(1));
        let brought = traces.begin();
        assert!(brought.is_valid());
        assert_eq!(traces.continue_trace(Some(brought)), brought);
        let invalid = TraceContext {
            span_id: [0; 8],
            ..brought
        };
        for none in [None, Some(invalid)] {
            let begun = traces.continue_trace(none);
            assert!(begun.is_valid() && begun.trace_id != brought.trace_id);
        }
    }
}
