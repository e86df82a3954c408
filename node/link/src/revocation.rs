//! Reports a stream or a request that ends because it is no longer allowed.
//!
//! The owner of a stream passes the checks of its admission to [`mesh_io::changes::Changes::first_error`], and drops the
//! stream at an error. `end_revoked` only selects these checks, so it also applies to streams that are older than the key.

use std::fmt::Display;

use mesh_proto::wire::TraceContext;

const LOG_TARGET: &str = "node::revocation";

/// The value of `cut` in the access log.
pub const CUT: &str = "revoked";

/// Logs the end. `trace` leads to the line of the access log, which has the agent, the target and the client.
pub fn log(principal: &dyn Display, trace: Option<TraceContext>, why: &str) {
    let trace = trace.map(|trace| tracing::field::display(trace.id()));
    tracing::warn!(target: LOG_TARGET, %principal, why, trace, "ended a stream that is no longer allowed");
}
