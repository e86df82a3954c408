//! Fetches the cluster's deny list from a proxy other than the one that the agent has.
//!
//! A revoked proxy withholds the record that denies it, and may claim to be the only proxy. The agent therefore
//! connects to its configured addresses itself: about once an hour, and soon after its start if it has a single proxy.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use mesh_link::connect::Remote;
use mesh_proto::name::NodeName;
use rand::RngExt as _;
use rand::seq::SliceRandom as _;
use tokio::time::sleep;

use super::{PoolContext, connect};
use crate::log_target;

/// The time after the first connection in which the pool usually reaches a second proxy.
const START_DELAY: Duration = Duration::from_secs(10);

const INTERVAL: RangeInclusive<Duration> = Duration::from_mins(45)..=Duration::from_mins(55);

/// The fewest connection attempts before a check gives up. A load balancer may choose another proxy for each source
/// port.
const ATTEMPTS_MIN: usize = 4;

const ATTEMPTS_MAX: usize = 32;

/// The configured addresses that a check tries.
#[derive(Clone, Copy)]
enum Addresses {
    /// Each without a connection, once. A fleet that starts must not repeat its handshakes at a cluster's only proxy.
    Unused,
    All,
}

/// Runs the checks until the agent leaves.
pub(super) async fn run(context: Arc<PoolContext>) {
    let mut leaving = context.leaving.subscribe();
    tokio::select! {
        biased;
        _ = leaving.wait_for(Option::is_some) => {}
        () = context.cut.cancelled() => {}
        () = check_repeatedly(&context) => {}
    }
}

async fn check_repeatedly(context: &PoolContext) {
    let mut rng = context.random.generator();
    connected(context).await;
    sleep(START_DELAY + rng.random_range(Duration::ZERO..=context.state.spread())).await;
    connected(context).await;
    if only_proxy(context).is_some() {
        Box::pin(check(context, Addresses::Unused)).await;
    }
    loop {
        sleep(rng.random_range(INTERVAL)).await;
        connected(context).await;
        Box::pin(check(context, Addresses::All)).await;
    }
}

/// Waits for a connection. Without one, the pool itself tries the configured addresses.
async fn connected(context: &PoolContext) {
    let mut count = context.connections.count();
    let _ = count.wait_for(|count| *count > 0).await;
}

/// Returns the proxy to which all connections lead, if there is one.
fn only_proxy(context: &PoolContext) -> Option<NodeName> {
    let connections = context.connections.all();
    let proxy = &connections.first()?.proxy;
    let is_only = connections.iter().all(|other| other.proxy == *proxy);
    is_only.then(|| proxy.clone())
}

/// Tries one address after the other, until an exchange has succeeded. If the agent has a single proxy, that one does
/// not count. If it has several, any proxy does, because they may be all that the cluster has.
async fn check(context: &PoolContext, addresses: Addresses) {
    let only = only_proxy(context);
    let mut remotes = connect::resolve_configured(context).await;
    remotes.shuffle(&mut context.random.generator());
    // The addresses of open connections come last, because they are the least likely to lead to another proxy.
    let connections = context.connections.all().into_iter();
    let in_use: Vec<_> = connections.map(|open| open.quic.remote_address()).collect();
    let is_in_use = |remote: &Remote| {
        remote
            .address
            .is_some_and(|address| in_use.contains(&address))
    };
    remotes.sort_by_key(is_in_use);

    let attempts = match addresses {
        Addresses::Unused => remotes
            .partition_point(|remote| !is_in_use(remote))
            .min(ATTEMPTS_MAX),
        Addresses::All => remotes.len().clamp(ATTEMPTS_MIN, ATTEMPTS_MAX),
    };
    for remote in remotes.iter().cycle().take(attempts) {
        match connect::exchange_denials(context, remote.clone(), only.as_ref()).await {
            Ok(()) => return,
            Err(failed) => {
                tracing::debug!(target: log_target::POOL, cluster = %context.cluster, %remote, "cannot compare the deny list with another proxy: {}", failed.message);
            }
        }
    }
}
