//! Measures the distance to a proxy for the pool, or looks for a lost one, with a connection that does not register the
//! agent.

use std::sync::Arc;

use mesh_link::connect::AddressUse;
use mesh_proto::name::NodeName;
use mesh_proto::pool::{Probe, RoundTrips};

use super::{PoolContext, connect};

const LOG_TARGET: &str = "node::agent::pool";

/// Reports the result to the pool when it is dropped, also after a panic.
struct RunningProbe<'a> {
    context: &'a PoolContext,
    proxy: &'a NodeName,
    result: Option<(NodeName, RoundTrips)>,
}

impl Drop for RunningProbe<'_> {
    fn drop(&mut self) {
        self.context.state.probed(self.proxy, self.result.take());
    }
}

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
        _ = leaving.wait_for(Option::is_some) => return,
        () = context.cut.cancelled() => return,
        result = Box::pin(connect::measure(&context, Some(&proxy), &addresses)) => result,
    };
    match &result {
        Ok((proxy, measured)) => {
            tracing::debug!(target: LOG_TARGET, %proxy, rtt = ?measured.own, "measured the distance to a proxy");
        }
        Err(failed) => {
            tracing::debug!(target: LOG_TARGET, %proxy, "cannot measure the distance to a proxy: {}", failed.message);
        }
    }
    running.result = result.ok();
    drop(running);
}
