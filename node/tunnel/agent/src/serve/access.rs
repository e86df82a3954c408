//! The access log of an agent, which is written to the `tracing` target `access`.
//!
//! | `kind` | written | by |
//! |---|---|---|
//! | `served` | once for each dial, when it was refused or cancelled, or its stream has ended | [`AccessEntry`] |
//! | `resume` | once for each answered request to continue a resumable stream on a new path | [`log_resumption`] |

use std::sync::Arc;

use mesh_io::clock::whole_ms;
use mesh_link::observe::metrics::{StreamMeter, StreamTotals};
use mesh_link::quic::StreamError;
use mesh_link::revocation;
use mesh_pool::PoolContext;
use mesh_proto::name::{Cluster, NodeName};
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::{Dial, Refused};
use tokio::time::Instant;

use crate::targets::DialledAddress;

/// The line of the access log for one dial.
///
/// The task of the dial creates it before it connects, and sets `result` when the answer is known. If the entry has a
/// meter, dropping it writes the line. Each dial is therefore logged exactly once, even if its task is cancelled.
#[derive(Debug)]
pub(super) struct AccessEntry<'a> {
    pub(super) pool: &'a PoolContext,
    /// The proxy from which the dial arrived.
    pub(super) proxy: &'a NodeName,
    pub(super) dial: &'a Dial,
    pub(super) protocol: IpProtocol,
    /// Counts the bytes of the stream. `None` for a resumable stream, which outlives the meter of its first QUIC
    /// stream, and calls [`Self::log`] itself.
    pub(super) meter: Option<Arc<StreamMeter>>,
    pub(super) started: Instant,
    /// The answer to the dial, or `None` if the dial was cancelled before it had one. The box keeps the task of every
    /// stream small.
    pub(super) result: Option<Result<(), Box<Refused>>>,
    /// `None` if the agent has dialled no address.
    pub(super) address: Option<DialledAddress>,
}

impl Drop for AccessEntry<'_> {
    fn drop(&mut self) {
        if let Some(meter) = &self.meter {
            let mut totals = meter.totals();
            totals.cut = totals.cut.or_else(|| self.shutdown_cause());
            self.log(totals, None);
        }
    }
}

impl AccessEntry<'_> {
    /// Records that the stream ends because a reload no longer allows it. That becomes the field `cut` of the line.
    ///
    /// It does nothing without a meter. A resumable stream passes its own cause to [`Self::log`] instead.
    pub(super) fn note_revoked(&self) {
        if let Some(meter) = &self.meter {
            meter.note_cut(revocation::CUT);
        }
    }

    /// Returns the `cut` of a stream that ends now, if the agent's shutdown ends it. A drain ends UDP flows from its
    /// start, and the others at its end.
    fn shutdown_cause(&self) -> Option<&'static str> {
        let is_drained_flow =
            self.protocol == IpProtocol::Udp && self.pool.leaving.borrow().is_some();
        (is_drained_flow || self.pool.cut.is_cancelled()).then_some(StreamError::LOST)
    }

    /// Writes the line. For a resumable stream, `resumptions` is how often it has continued on a new path.
    pub(super) fn log(&self, totals: StreamTotals, resumptions: Option<u64>) {
        let (result, why) = match &self.result {
            Some(Ok(())) => ("ok", None),
            Some(Err(refused)) => (refused.reason.as_str(), Some(&refused.message)),
            None => ("cancelled", None),
        };
        tracing::info!(
            target: "access",
            kind = "served",
            agent = %self.pool.name,
            proxy = %self.proxy,
            target = %self.protocol.to(&self.dial.target),
            principal = %self.dial.principal,
            result,
            why,
            duration_ms = whole_ms(self.started.elapsed()),
            sent_bytes = totals.sent_bytes,
            received_bytes = totals.received_bytes,
            // Why the stream was cut off before its orderly end, if it was.
            cut = totals.cut,
            resumptions,
            trace = self.dial.trace.as_ref().map(|trace| tracing::field::display(trace.id())),
            agent_fqdn = %format_args!("{}.{}", self.pool.name, self.pool.cluster),
            address = self.address.as_ref().map(tracing::field::display),
            // Who has requested the dial, if it is only a test dial of `mesh explain`.
            probe_by = self.dial.probe_by(),
            // The principal's groups.
            groups = self.dial.attributes().log_field(),
            "served"
        );
    }
}

/// Logs the answer to `dial`, a request to resume. If the request has succeeded, `first` is the dial that opened the
/// stream. Otherwise `refused` is set.
pub(super) fn log_resumption(
    agent: &NodeName,
    cluster: &Cluster,
    proxy: &NodeName,
    dial: &Dial,
    first: Option<&Dial>,
    refused: Option<&Refused>,
) {
    let trace = |dial: &Dial| dial.trace.map(|trace| tracing::field::display(trace.id()));
    tracing::info!(
        target: "access",
        kind = "resume",
        %agent,
        %proxy,
        target = %dial.target,
        principal = %dial.principal,
        result = refused.map_or("ok", |refused| refused.reason.as_str()),
        why = refused.map(|refused| &refused.message),
        trace = trace(dial),
        first_trace = first.and_then(trace),
        agent_fqdn = %format_args!("{agent}.{cluster}"),
        groups = dial.attributes().log_field(),
        "resume"
    );
}
