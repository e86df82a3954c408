//! The access log of an agent: one line for each requested dial, when it has ended.

use std::sync::Arc;

use mesh_proto::name::NodeName;
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::{Dial, Refused};
use tokio::time::Instant;

use crate::observe::metrics::StreamMeter;

/// One dial. It is logged when this is dropped, exactly once on every path.
#[derive(Debug)]
pub(super) struct AccessEntry<'a> {
    pub(super) agent: &'a NodeName,
    /// The proxy from which the dial arrived.
    pub(super) proxy: &'a NodeName,
    pub(super) dial: &'a Dial,
    pub(super) protocol: IpProtocol,
    pub(super) meter: Arc<StreamMeter>,
    pub(super) started: Instant,
    /// The answer, or `None` if the dial was cancelled before.
    pub(super) result: Option<Result<(), Refused>>,
}

impl Drop for AccessEntry<'_> {
    fn drop(&mut self) {
        let totals = self.meter.totals();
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
            duration_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX),
            sent_bytes = totals.sent_bytes,
            received_bytes = totals.received_bytes,
            cut = totals.cut,
            // Proxies of earlier versions send no trace.
            trace = self.dial.trace.as_ref().map(|trace| tracing::field::display(trace.id())),
            "served"
        );
    }
}
