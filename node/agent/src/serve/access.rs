//! The access log of an agent: one line for each requested dial, when it has ended, and one for each request to resume.

use std::sync::Arc;

use mesh_io::clock::whole_ms;
use mesh_link::observe::metrics::{StreamMeter, StreamTotals};
use mesh_link::revocation;
use mesh_proto::name::{Cluster, NodeName};
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::{Dial, Refused};
use tokio::time::Instant;

/// One dial. With a meter, it is logged when this is dropped, exactly once on every path.
#[derive(Debug)]
pub(super) struct AccessEntry<'a> {
    pub(super) agent: &'a NodeName,
    pub(super) cluster: &'a Cluster,
    /// The proxy from which the dial arrived.
    pub(super) proxy: &'a NodeName,
    pub(super) dial: &'a Dial,
    pub(super) protocol: IpProtocol,
    /// `None` for a resumable stream, which calls [`Self::log`] itself.
    pub(super) meter: Option<Arc<StreamMeter>>,
    pub(super) started: Instant,
    /// The answer, or `None` if the dial was cancelled before.
    pub(super) result: Option<Result<(), Refused>>,
}

impl Drop for AccessEntry<'_> {
    fn drop(&mut self) {
        if let Some(meter) = &self.meter {
            self.log(meter.totals(), None);
        }
    }
}

impl AccessEntry<'_> {
    pub(super) fn note_revoked(&self) {
        if let Some(meter) = &self.meter {
            meter.note_cut(revocation::CUT);
        }
    }

    /// `resumptions` is the number of later paths of a resumable stream.
    pub(super) fn log(&self, totals: StreamTotals, resumptions: Option<u64>) {
        let (result, why) = match &self.result {
            Some(Ok(())) => ("ok", None),
            Some(Err(refused)) => (refused.reason.as_str(), Some(&refused.message)),
            None => ("cancelled", None),
        };
        tracing::info!(
            target: "access",
            kind = "served",
            agent = %self.agent,
            proxy = %self.proxy,
            target = %self.protocol.to(&self.dial.target),
            principal = %self.dial.principal,
            result,
            why,
            duration_ms = whole_ms(self.started.elapsed()),
            sent_bytes = totals.sent_bytes,
            received_bytes = totals.received_bytes,
            cut = totals.cut,
            resumptions,
            // Proxies of earlier versions send no trace.
            trace = self.dial.trace.as_ref().map(|trace| tracing::field::display(trace.id())),
            agent_fqdn = %format_args!("{}.{}", self.agent, self.cluster),
            probe_by = self.dial.probe_by(),
            groups = self.dial.attributes().log_field(),
            "served"
        );
    }
}

/// Logs the answer to a request to resume the stream of the dial `first`.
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
