//! Checks that the addresses in `agent.proxies` still reach a proxy, so that the agent could connect after a restart.
//!
//! An agent keeps its connections through a reload, and follows its proxies to the addresses that they advertise. A
//! wrong `agent.proxies` would therefore show only at the next start. The agent runs [`run`] beside its pool to find
//! that out earlier, and to report it as a problem.
//!
//! Ordinary connections usually suffice: a proxy that has answered at a configured address is *evidence* that the
//! config works. The agent connects for this check only when no evidence is left, which happens when
//!
//! - those proxies have left the cluster, or are down;
//! - a reload has removed an address or an authority, or has changed the transport settings;
//! - the agent has connected at a cached address, from an earlier connection or DNS lookup, which a restart would lose.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mesh_config::AgentSpec;
use mesh_io::changes::Changes;
use mesh_io::tasks::or_pending;
use mesh_link::connect::{AddressUse, Remote};
use mesh_proto::name::NodeName;
use mesh_proto::wire::problems::AgentProblem;
use mesh_proto::wire::{MemberState, Members};
use parking_lot::Mutex;
use rand::RngExt as _;

use super::{PoolContext, connect};
use crate::log_target;

const PROBLEM: AgentProblem = AgentProblem::ProxyAddresses;

/// The time in which a proxy may restart without causing a check.
const RESTART_GRACE: Duration = Duration::from_secs(15);

/// The wait after the first failed check. It doubles with each further failure.
const RETRY_MIN: Duration = Duration::from_secs(10);

/// The longest wait after a failed check.
const RETRY_MAX: Duration = Duration::from_secs(3600);

/// The most proxies that are kept as evidence.
const PROXIES_MAX: usize = 4;

/// The proxies that have answered at a configured address, and have not left since.
#[derive(Debug, Default)]
pub(super) struct AddressEvidence {
    /// The one that has answered last comes first.
    proxies: Mutex<Vec<NodeName>>,
    /// Notified for each new connection, and when a proxy has left. It wakes [`run`].
    changes: Changes,
    /// The last version of the config for which [`run`] has discarded the evidence that no longer counts.
    config_version: AtomicU64,
}

impl AddressEvidence {
    /// Records that `proxy` has accepted the agent at `remote`. If that is a cached address, the config may no longer
    /// work, and all evidence is discarded.
    pub(super) fn connected(&self, proxy: &NodeName, remote: &Remote, context: &PoolContext) {
        let is_configured = context
            .config()
            .proxies
            .iter()
            .any(|address| remote.comes_from(address));
        // A remembered address is that of an earlier connection. A stale one is from an earlier DNS lookup, because the
        // latest has failed. A new process would have neither.
        if remote.is_remembered() || (is_configured && context.transports.is_stale(remote)) {
            self.proxies.lock().clear();
        } else if is_configured {
            self.add(proxy);
        }
        self.changes.notify();
    }

    /// Removes the proxies that a `Members` frame reports as having left or being down.
    pub(super) fn members(&self, members: &Members) {
        let gone = members
            .members
            .iter()
            .filter(|member| matches!(member.state, MemberState::Left | MemberState::Down));
        let mut proxies = self.proxies.lock();
        let count = proxies.len();
        proxies.retain(|proxy| gone.clone().all(|member| member.name != *proxy));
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

/// Whether no proxy has answered yet at an address of the current config. Until one has, the absence of the problem
/// proves nothing.
pub fn is_untested(context: &PoolContext) -> bool {
    let evidence = &context.address_evidence;
    evidence.config_version.load(Ordering::Acquire) != context.config.version()
        || evidence.proxies.lock().is_empty()
}

/// Runs a check whenever no evidence is left, and ends the problem when there is some again. Never completes.
///
/// `config` is the config with which the agent started, so that a reload before the first poll is noticed too.
pub async fn run(context: Arc<PoolContext>, mut config: Arc<AgentSpec>) {
    let evidence = &context.address_evidence;
    let mut reloads = context.config.changes();
    let mut events = evidence.changes.watch();
    let mut check = None;
    loop {
        let version = context.config.version();
        let before = std::mem::replace(&mut config, context.config());
        let is_reload = !Arc::ptr_eq(&before, &config);
        if is_reload && may_lose_proxies(&before, &config) {
            evidence.proxies.lock().clear();
        }
        drop(before);
        evidence.config_version.store(version, Ordering::Release);

        // Before the first connection, the pool itself tries the configured addresses and reports their failure. The
        // version counts notifications, and the first one is for that connection.
        let has_connected = evidence.changes.version() > 0;
        let is_failing = context.problems.kinds().contains(PROBLEM);
        if !evidence.proxies.lock().is_empty() {
            check = None;
            context.problems.set_described(PROBLEM, None);
        } else if has_connected && (check.is_none() || is_reload || is_failing) {
            // Start the check, or restart it. If the proxies have only left, they may be restarting, so wait for them
            // first. After a reload, or a new event while the check fails, check at once, because the result may have
            // changed.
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

/// Whether a proxy that could be reached with the config `before` may be out of reach with the config `now`.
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

/// Waits for `grace`, and then tries the configured addresses, as a new process would, until a proxy answers. Returns
/// that proxy. Each failure is reported as a problem.
async fn check_until_reached(context: &PoolContext, grace: Duration) -> NodeName {
    tokio::time::sleep(grace).await;
    let mut wait = RETRY_MIN;
    loop {
        // The check waits for a connection. Without one, the pool itself tries these addresses and reports the failure.
        let _ = context
            .connections
            .count()
            .wait_for(|count| *count > 0)
            .await;
        // A whole fleet may have the same reason for a check, so each agent waits for a random time.
        let jitter = context
            .random
            .generator()
            .random_range(Duration::ZERO..=context.state.spread());
        tokio::time::sleep(jitter).await;

        // `Tested` addresses are resolved without the results of earlier lookups. `measure` makes a short connection to
        // any proxy, which does not register the agent.
        let configured = |address: &String| (address.clone(), AddressUse::Tested);
        let addresses: Vec<_> = context.config().proxies.iter().map(configured).collect();
        let error = match Box::pin(connect::measure(context, None, &addresses)).await {
            Ok((proxy, _)) => return proxy,
            Err(failed) => failed.message,
        };

        if !context.problems.kinds().contains(PROBLEM) {
            tracing::warn!(target: log_target::POOL, error, "no address in agent.proxies works; correct that before the next start");
        }
        let what = format!(
            "no address in agent.proxies works, so the agent may not connect after its next start: {error}"
        );
        context.problems.set_described(PROBLEM, Some(what));

        tokio::time::sleep(wait).await;
        wait = RETRY_MAX.min(wait * 2);
    }
}
