//! Checks that the config still leads to a proxy. An agent keeps its connections through a reload, and follows its
//! proxies to other addresses, so that a wrong `agent.proxies` would otherwise show only at the next start.
//!
//! Ordinary connections are evidence enough. The agent dials for this check only when that evidence is outdated.

use std::sync::Arc;
use std::time::Duration;

use mesh_config::AgentSpec;
use mesh_io::changes::Changes;
use mesh_io::tasks::or_pending;
use mesh_link::connect::{AddressUse, Remote};
use mesh_proto::name::NodeName;
use mesh_proto::wire::problems::AgentProblem;
use mesh_proto::wire::{MemberState, Members};
use parking_lot::Mutex;
use rand::Rng as _;

use super::{LOG_TARGET, PoolContext, connect};

const PROBLEM: AgentProblem = AgentProblem::ProxyAddresses;

/// The time in which a proxy may restart without causing a check.
const RESTART_GRACE: Duration = Duration::from_secs(15);

/// The wait after a failed check doubles from the first to the second.
const RETRY_MIN: Duration = Duration::from_secs(10);
const RETRY_MAX: Duration = Duration::from_secs(3600);

/// The most proxies that are kept as evidence.
const PROXIES_MAX: usize = 4;

/// The proxies that have answered at a configured address, and have not left since.
#[derive(Debug, Default)]
pub(super) struct AddressEvidence {
    proxies: Mutex<Vec<NodeName>>,
    changes: Changes,
}

impl AddressEvidence {
    /// Records that `proxy` has accepted the agent.
    pub(super) fn connected(&self, proxy: &NodeName, remote: &Remote, context: &PoolContext) {
        let is_configured = context
            .config()
            .proxies
            .iter()
            .any(|it| remote.comes_from(it));
        if remote.is_remembered() || (is_configured && context.transports.is_stale(remote)) {
            self.proxies.lock().clear();
        } else if is_configured {
            self.add(proxy);
        }
        self.changes.notify();
    }

    pub(super) fn members(&self, members: &Members) {
        let gone = members
            .members
            .iter()
            .filter(|it| matches!(it.state, MemberState::Left | MemberState::Down));
        let mut proxies = self.proxies.lock();
        let count = proxies.len();
        proxies.retain(|proxy| gone.clone().all(|it| it.name != *proxy));
        if proxies.len() < count {
            self.changes.notify();
        }
    }

    fn add(&self, proxy: &NodeName) {
        let mut proxies = self.proxies.lock();
        proxies.retain(|other| other != proxy);
        proxies.truncate(PROXIES_MAX - 1);
        proxies.insert(0, proxy.clone());
    }
}

/// Never completes. `config` is that of the agent's start.
pub async fn run(context: Arc<PoolContext>, mut config: Arc<AgentSpec>) {
    let evidence = &context.address_evidence;
    let (mut reloads, mut events) = (context.config.changes(), evidence.changes.watch());
    let mut check = None;
    loop {
        let before = std::mem::replace(&mut config, context.config());
        let is_reload = !Arc::ptr_eq(&before, &config);
        if is_reload && may_lose_proxies(&before, &config) {
            evidence.proxies.lock().clear();
        }
        drop(before);
        let has_connected = evidence.changes.version() > 0;
        let is_failing = context.problems.kinds().contains(PROBLEM);
        if !evidence.proxies.lock().is_empty() {
            check = None;
            context.problems.set_described(PROBLEM, None);
        } else if has_connected && (check.is_none() || is_reload || is_failing) {
            // Any reload or new connection may end a failure.
            let grace = if is_reload || is_failing {
                Duration::ZERO
            } else {
                RESTART_GRACE
            };
            check = Some(Box::pin(check_until_reached(&context, grace)));
        }
        tokio::select! {
            biased;
            () = reloads.changed() => {}
            () = events.changed() => {}
            proxy = or_pending(check.as_mut()) => {
                check = None;
                evidence.add(&proxy);
            }
        }
    }
}

fn may_lose_proxies(before: &AgentSpec, now: &AgentSpec) -> bool {
    before
        .proxies
        .iter()
        .any(|address| !now.proxies.contains(address))
        || before.transport != now.transport
        || !now
            .common
            .credentials
            .has_authorities_of(&before.common.credentials)
}

/// Returns the proxy that has answered.
async fn check_until_reached(context: &PoolContext, grace: Duration) -> NodeName {
    tokio::time::sleep(grace).await;
    let mut wait = RETRY_MIN;
    loop {
        // Without a connection, the pool dials these addresses and reports the failure.
        let _ = context
            .connections
            .count()
            .wait_for(|count| *count > 0)
            .await;
        // A whole fleet may have the same reason for a check.
        let jitter = context
            .random
            .generator()
            .random_range(Duration::ZERO..=context.state.spread());
        tokio::time::sleep(jitter).await;
        let configured = |address: &String| (address.clone(), AddressUse::Tested);
        let addresses = Vec::from_iter(context.config().proxies.iter().map(configured));
        let error = match Box::pin(connect::measure(context, None, &addresses)).await {
            Ok((proxy, _)) => return proxy,
            Err(failed) => failed.message,
        };
        if !context.problems.kinds().contains(PROBLEM) {
            tracing::warn!(target: LOG_TARGET, error, "no address in agent.proxies works; correct that before the next start");
        }
        let what = format!(
            "no address in agent.proxies works, so the agent may not connect after its next start: {error}"
        );
        context.problems.set_described(PROBLEM, Some(what));
        tokio::time::sleep(wait).await;
        wait = RETRY_MAX.min(wait * 2);
    }
}
