//! One tunnel: its current pool, the pool that it replaces, and the trust in the other cluster.

use std::sync::Arc;
use std::time::Duration;

use certs::TrustedClusters as _;
use mesh_config::{AgentConfig, AgentSpec, CommonConfig};
use mesh_io::tasks::Tasks;
use mesh_pool::foreign::ForeignCluster;
use mesh_pool::tunnel::{PoolHandle, PoolParts, TunnelDenials, TunnelPool};
use mesh_proto::name::Cluster;
use mesh_proto::tunnel::Tunnel;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;

use super::inbound::TunnelStreamHandler;
use super::{TunnelState, denials};
use crate::context::lifecycle::Lifecycle;
use crate::context::settings::ProxySettings;
use crate::log_target;
use crate::router::Router;

/// How long a new pool must have all its connections before the former one is closed. The delay is
/// needed because only the first connection brings the list of proxies, and with it the intended number.
const SETTLE_TIME: Duration = Duration::from_secs(1);

/// How long a former pool is kept if the new one has some, but not all connections. One of the
/// proxies may never be reachable.
const REPLACE_TIMEOUT: Duration = Duration::from_secs(60);

/// The parts of the proxy that tunnels use.
pub(crate) struct TunnelContext {
    pub(crate) settings: Arc<ProxySettings>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) router: Arc<Router>,
    pub(crate) parts: PoolParts,
}

/// The settings of a tunnel resource that affect its pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct PoolSpec {
    pub(super) addresses: Vec<String>,
    pub(super) connections: u32,
}

impl PoolSpec {
    pub(super) fn of(tunnel: &Tunnel) -> Self {
        Self {
            addresses: tunnel.addresses().iter().map(ToString::to_string).collect(),
            connections: tunnel.connections(),
        }
    }
}

/// The status of a tunnel, as reported.
#[derive(Debug, Default)]
pub(super) struct PoolStatus(Mutex<Snapshot>);

#[derive(Debug, Default)]
struct Snapshot {
    pool: Option<PoolHandle>,
    former: Option<PoolHandle>,
    /// Why there is no pool, and since when.
    blocked: Option<(String, Instant)>,
}

impl PoolStatus {
    fn lock(&self) -> MutexGuard<'_, Snapshot> {
        self.0.lock()
    }

    fn block(&self, why: String) {
        let mut snapshot = self.lock();
        let since = match &snapshot.blocked {
            Some((before, since)) if *before == why => *since,
            Some(_) | None => {
                tracing::warn!(target: log_target::TUNNELS, why, "cannot connect a tunnel");
                Instant::now()
            }
        };
        *snapshot = Snapshot {
            blocked: Some((why, since)),
            ..Snapshot::default()
        };
    }

    fn set_pools(&self, pool: Option<&TunnelPool>, former: Option<&TunnelPool>) {
        *self.lock() = Snapshot {
            pool: pool.map(TunnelPool::handle),
            former: former.map(TunnelPool::handle),
            blocked: None,
        };
    }

    pub(super) fn state(&self) -> TunnelState {
        let snapshot = self.lock();
        if let Some((why, since)) = &snapshot.blocked {
            return TunnelState::Failing {
                why: why.clone(),
                since: *since,
            };
        }
        let Some(pool) = &snapshot.pool else {
            return TunnelState::Connecting;
        };
        let (counts, failing, since) = pool.report();
        if counts.held > 0 {
            return TunnelState::Connected {
                connections: counts.held,
                wanted: counts.desired,
            };
        }
        let Some(why) = failing else {
            return TunnelState::Connecting;
        };
        let former = snapshot
            .former
            .as_ref()
            .map(|former| former.report().0.held);
        let meanwhile = match former {
            Some(held) if held > 0 => {
                format!("; meanwhile {held} connections by the former addresses are kept")
            }
            Some(_) | None => String::new(),
        };
        TunnelState::Failing {
            why: format!("{why}{meanwhile}"),
            since,
        }
    }
}

/// The pools of one tunnel.
struct TunnelMaintainer<'a> {
    context: Arc<TunnelContext>,
    cluster: Cluster,
    denials: &'a TunnelDenials,
    status: Arc<PoolStatus>,
    current: Option<(PoolSpec, TunnelPool)>,
    /// The previous pool, until the current one has replaced it.
    former: Option<TunnelPool>,
    /// When the current pool got its first connection, while there is a former one.
    connected_since: Option<Instant>,
    /// Pools that are closing.
    leaving: Tasks,
}

/// Keeps a tunnel until `specs` has `None`, and then closes its pools gracefully.
pub(super) async fn run(
    context: Arc<TunnelContext>,
    cluster: Cluster,
    specs: watch::Receiver<Option<PoolSpec>>,
    status: Arc<PoolStatus>,
) {
    let list = TunnelDenials::new(cluster.clone());
    tokio::select! {
        biased;
        () = denials::maintain(&list, &context.settings, &cluster) => {}
        () = maintain_pools(&context, cluster.clone(), &list, specs, status) => {}
    }
}

async fn maintain_pools(
    context: &Arc<TunnelContext>,
    cluster: Cluster,
    denials: &TunnelDenials,
    mut specs: watch::Receiver<Option<PoolSpec>>,
    status: Arc<PoolStatus>,
) {
    let mut trust = context.settings.trust.changes();
    let mut config = context.settings.changes();
    let mut maintainer = TunnelMaintainer {
        context: context.clone(),
        cluster,
        denials,
        status,
        current: None,
        former: None,
        connected_since: None,
        leaving: Tasks::new("closing pool of a tunnel"),
    };
    loop {
        trust.mark_unchanged();
        let Some(spec) = specs.borrow_and_update().clone() else {
            break;
        };
        maintainer.reconcile(spec);
        let moved = async {
            match (&maintainer.current, &maintainer.former) {
                (Some((_, pool)), Some(_)) => {
                    wait_until_ready(pool, &mut maintainer.connected_since).await;
                }
                _ => std::future::pending().await,
            }
        };
        let has_moved = tokio::select! {
            biased;
            () = context.lifecycle.cut.cancelled() => break,
            changed = specs.changed() => if changed.is_ok() { false } else { break },
            () = trust.changed() => false,
            () = config.changed() => {
                maintainer.configure();
                false
            }
            () = maintainer.leaving.reap() => false,
            () = moved => true,
        };
        if has_moved && let Some(former) = maintainer.former.take() {
            maintainer.leave(former);
        }
    }
    maintainer.leave_all(maintainer.drain_until());
    maintainer.leaving.join_all().await;
}

/// Completes when a pool has had all its connections for `SETTLE_TIME`, or some of them for
/// `REPLACE_TIMEOUT`.
async fn wait_until_ready(pool: &TunnelPool, connected_since: &mut Option<Instant>) {
    pool.connected().await;
    let since = *connected_since.get_or_insert_with(Instant::now);
    let all = async {
        pool.fully_connected().await;
        tokio::time::sleep(SETTLE_TIME).await;
        pool.fully_connected().await;
    };
    let _ = tokio::time::timeout_at(since + REPLACE_TIMEOUT, all).await;
    pool.connected().await;
}

impl TunnelMaintainer<'_> {
    /// Applies a changed config of the proxy to the pools.
    fn configure(&self) {
        for pool in self.pools() {
            pool.configure(|base| self.pool_settings(base));
        }
    }

    /// Returns `base` with the part of the proxy's settings that applies to the pools.
    fn pool_settings(&self, mut base: AgentConfig) -> AgentSpec {
        let own = self.context.settings.config();
        base.common = CommonConfig::new(own.common.credentials.clone());
        base.common.quic = own.common.quic.clone();
        base.common.drain_deadline = own.common.drain_deadline;
        AgentSpec {
            transport: own.transport.clone(),
            ..AgentSpec::new(base)
        }
    }

    /// Replaces the pool if the spec has changed, or closes all pools if the other cluster is not trusted.
    fn reconcile(&mut self, spec: PoolSpec) {
        let blocked = self.blocked_reason();
        // Closes untrusted connections first, so that the other side receives the reason.
        for pool in self.pools() {
            pool.enforce_trust();
        }
        if let Some(why) = blocked {
            self.leave_all(Instant::now());
            self.status.block(why);
            return;
        }
        if self.current.as_ref().is_none_or(|(now, _)| *now != spec) {
            if let Some((_, before)) = self.current.take() {
                // Of two pools to be closed, the one with connections serves until the new one is ready.
                let surplus = if self.former.is_none() || before.handle().report().0.held > 0 {
                    self.former.replace(before)
                } else {
                    Some(before)
                };
                if let Some(pool) = surplus {
                    self.leave(pool);
                }
            }
            self.connected_since = None;
            let pool = self.start(&spec);
            self.current = Some((spec, pool));
        }
        let current = self.current.as_ref().map(|(_, pool)| pool);
        self.status.set_pools(current, self.former.as_ref());
    }

    /// Returns why the tunnel cannot have a pool.
    fn blocked_reason(&self) -> Option<String> {
        let cluster = &self.cluster;
        if *cluster == self.context.settings.cluster {
            return Some(format!(
                "{cluster} is this proxy's own cluster; delete the tunnel"
            ));
        }
        self.context.settings.trust.authority(cluster).is_none().then(|| {
            format!(
                "{cluster} is not trusted here: add a [[trust]] with its name and its authority to the config of each proxy"
            )
        })
    }

    fn start(&self, spec: &PoolSpec) -> TunnelPool {
        let credentials = self.context.settings.config().common.credentials.clone();
        let mut config = AgentConfig::new(credentials, spec.addresses.clone());
        config.connection_count = Some(spec.connections);
        let other = ForeignCluster {
            cluster: self.cluster.clone(),
            trust: self.context.settings.trust.clone(),
            handler: Arc::new(TunnelStreamHandler {
                router: self.context.router.clone(),
                cluster: self.cluster.clone(),
            }),
        };
        TunnelPool::start(
            self.context.parts.clone(),
            self.pool_settings(config),
            other,
            self.denials,
            &self.context.lifecycle.cut,
        )
    }

    fn pools(&self) -> impl Iterator<Item = &TunnelPool> {
        let current = self.current.iter().map(|(_, pool)| pool);
        current.chain(&self.former)
    }

    /// The deadline for the streams of a pool that closes now.
    fn drain_until(&self) -> Instant {
        let own = Instant::now() + self.context.settings.config().common.drain_deadline;
        own.min(self.context.lifecycle.drain_until().unwrap_or(own))
    }

    /// Closes a pool gracefully.
    fn leave(&mut self, pool: TunnelPool) {
        self.leave_until(pool, self.drain_until());
    }

    /// Closes a pool by `until`.
    fn leave_until(&mut self, pool: TunnelPool, until: Instant) {
        self.leaving.spawn(pool.leave(until));
    }

    fn leave_all(&mut self, until: Instant) {
        let current = self.current.take().map(|(_, pool)| pool);
        for pool in current.into_iter().chain(self.former.take()) {
            self.leave_until(pool, until);
        }
    }
}
