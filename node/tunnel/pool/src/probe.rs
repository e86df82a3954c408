//! Runs a *probe*: a short connection to a proxy that measures the round trip, and does not register the agent.
//!
//! The state machine requests probes to find the near proxies, and to look for a proxy that it has lost
//! (`mesh-proto/src/pool/probe.rs` has the schedule). [`crate::run`] spawns [`run`] for each, which connects with
//! [`connect::measure`].

use std::sync::Arc;

use mesh_link::connect::AddressUse;
use mesh_proto::name::NodeName;
use mesh_proto::pool::{Probe, RoundTrips};

use super::{PoolContext, connect};
use crate::log_target;

/// Reports the result to the state machine when it is dropped, also after a panic or a cancellation. The state machine
/// starts no further probe before that.
struct RunningProbe<'a> {
    context: &'a PoolContext,
    proxy: &'a NodeName,
    /// The proxy that has answered, and its round trips. At the fallback address, that may be another one than `proxy`.
    result: Option<(NodeName, RoundTrips)>,
}

impl Drop for RunningProbe<'_> {
    fn drop(&mut self) {
        self.context.state.probed(self.proxy, self.result.take());
    }
}

/// Probes one proxy at its advertised addresses. If the probe has a `fallback`, that configured address is tried too,
/// and any proxy may answer there.
pub(super) async fn run(context: Arc<PoolContext>, probe: Probe) {
    let Probe {
        proxy,
        addresses,
        fallback,
    } = probe;
    let mut running = RunningProbe {
        context: &context,
        proxy: &proxy,
        result: None,
    };

    let addresses: Vec<_> = addresses
        .into_iter()
        .map(|address| (address, AddressUse::Advertised))
        .chain(fallback.map(|address| (address, AddressUse::Configured)))
        .collect();
    let mut leaving = context.leaving.subscribe();
    let result = tokio::select! {
        biased;
        // The agent shuts down. Dropping `running` reports the probe as failed.
        _ = leaving.wait_for(Option::is_some) => return,
        () = context.cut.cancelled() => return,
        result = Box::pin(connect::measure(&context, Some(&proxy), &addresses)) => result,
    };

    match &result {
        Ok((proxy, measured)) => {
            tracing::debug!(target: log_target::POOL, %proxy, rtt = ?measured.own, "measured the distance to a proxy");
        }
        Err(failed) => {
            tracing::debug!(target: log_target::POOL, %proxy, "cannot measure the distance to a proxy: {}", failed.message);
        }
    }
    running.result = result.ok();
    drop(running);
}
