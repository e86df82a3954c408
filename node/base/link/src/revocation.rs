//! Reports a stream or a request that ends because it is no longer allowed.
//!
//! The owner of a stream passes the checks of its admission to [`mesh_io::changes::Changes::first_error`], and drops the
//! stream at an error.

use std::fmt::Display;
use std::time::Duration;

use mesh_proto::wire::TraceContext;

use crate::log_target;

/// The value of `cut` in the access log.
pub const CUT: &str = "revoked";

/// Logs the end. `trace` leads to the line of the access log, which has the agent, the target and the client.
pub fn log(principal: &dyn Display, trace: Option<TraceContext>, why: &str) {
    let trace = trace.map(|trace| tracing::field::display(trace.id()));
    tracing::warn!(target: log_target::REVOCATION, %principal, why, trace, "ended a stream that is no longer allowed");
}

/// Logs that the stream ends after `delay`, unless its right returns.
pub fn log_pending(
    principal: &dyn Display,
    trace: Option<TraceContext>,
    why: &str,
    delay: Duration,
) {
    let trace = trace.map(|trace| tracing::field::display(trace.id()));
    tracing::warn!(target: log_target::REVOCATION, %principal, why, trace, ends_in = ?delay, "a stream is no longer allowed, and will end unless the config allows it again");
}
