//! Tunnels to other clusters: a pool of connections for each tunnel resource. The pool is the one that agents use, with
//! the identity of this proxy. In the other cluster, the proxy appears as an instance of the agent that has the name of
//! this cluster.

use std::collections::BTreeMap;
use std::sync::Arc;

use mesh_io::tasks::Tasks;
use mesh_proto::name::Cluster;
use mesh_proto::tunnel::Tunnel;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;

use super::maintain::{self, PoolSpec, PoolStatus, TunnelContext};
use super::{TunnelRunner, TunnelState};
use crate::context::lifecycle::Phase;
use crate::log_target;

/// The maximum number of tunnels of a proxy. Further ones, in the order of names, are not kept.
const TUNNELS_MAX: usize = 16_384;

/// The tunnels of a proxy.
#[derive(Debug)]
pub struct Tunnels {
    wanted: watch::Sender<BTreeMap<Cluster, PoolSpec>>,
    statuses: Mutex<BTreeMap<Cluster, Arc<PoolStatus>>>,
}

impl Tunnels {
    pub(crate) fn new() -> Self {
        Self {
            wanted: watch::Sender::default(),
            statuses: Mutex::default(),
        }
    }

    /// Replaces the set of tunnels, and returns at once. Starts new tunnels, closes missing ones
    /// gracefully, and moves those whose addresses or connection count have changed. Streams of
    /// closed connections have `drain_deadline` to end. Of several tunnels to one cluster, the last
    /// one applies.
    pub fn apply(&self, tunnels: Vec<Tunnel>) {
        let mut wanted: BTreeMap<Cluster, PoolSpec> = tunnels
            .into_iter()
            .map(|tunnel| (tunnel.cluster().clone(), PoolSpec::of(&tunnel)))
            .collect();
        let surplus = wanted.len().saturating_sub(TUNNELS_MAX);
        for _ in 0..surplus {
            wanted.pop_last();
        }
        if surplus > 0 {
            tracing::error!(
                target: log_target::TUNNELS,
                surplus,
                "there are more than {TUNNELS_MAX} tunnel resources, the limit of a proxy; the last ones in the order of names are not kept"
            );
        }
        self.wanted.send_if_modified(|now| {
            let changed = *now != wanted;
            *now = wanted;
            changed
        });
    }

    /// Returns the state of each kept tunnel, ordered by cluster.
    #[must_use]
    pub fn states(&self) -> Vec<(Cluster, TunnelState)> {
        self.lock()
            .iter()
            .map(|(cluster, status)| (cluster.clone(), status.state()))
            .collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Cluster, Arc<PoolStatus>>> {
        self.statuses.lock()
    }

    /// Keeps the tunnels until the proxy drains, and then closes all of them.
    pub(crate) async fn run(self: Arc<Self>, context: Arc<TunnelContext>) {
        let mut wanted = self.wanted.subscribe();
        let mut phase = context.lifecycle.phases();
        let mut tasks = Tasks::new("tunnel");
        let mut maintainers: BTreeMap<Cluster, watch::Sender<Option<PoolSpec>>> = BTreeMap::new();
        loop {
            let now = *phase.borrow_and_update();
            let drains = now == Phase::Draining;
            let specs = match now {
                Phase::Serving | Phase::Notice => wanted.borrow_and_update().clone(),
                // A joining proxy does not know the agents yet. It would refuse dials of the other
                // cluster that another proxy could serve.
                Phase::Joining | Phase::Draining => BTreeMap::new(),
            };
            maintainers.retain(|cluster, maintainer| {
                let stays = specs.contains_key(cluster);
                if !stays {
                    tracing::info!(target: log_target::TUNNELS, %cluster, "leaving a tunnel");
                    maintainer.send_replace(None);
                    self.lock().remove(cluster);
                }
                stays
            });
            for (cluster, spec) in specs {
                if let Some(maintainer) = maintainers.get(&cluster) {
                    maintainer.send_if_modified(|now| {
                        let changed = now.as_ref() != Some(&spec);
                        *now = Some(spec);
                        changed
                    });
                    continue;
                }
                tracing::info!(target: log_target::TUNNELS, %cluster, addresses = spec.addresses.join(","), connections = spec.connections, "keeping a tunnel");
                let (maintainer, specs) = watch::channel(Some(spec));
                let status = Arc::new(PoolStatus::default());
                self.lock().insert(cluster.clone(), status.clone());
                tasks.spawn(maintain::run(
                    context.clone(),
                    cluster.clone(),
                    specs,
                    status,
                ));
                maintainers.insert(cluster, maintainer);
            }
            if drains {
                break;
            }
            tokio::select! {
                biased;
                () = context.lifecycle.cut.cancelled() => break,
                _ = phase.changed() => {}
                _ = wanted.changed() => {}
                () = tasks.reap() => {}
            }
        }
        // Closing tunnels may still have open streams.
        tasks.join_all().await;
    }
}

impl TunnelRunner for Tunnels {
    fn apply(&self, wanted: Vec<Tunnel>) {
        Self::apply(self, wanted);
    }

    fn states(&self) -> Vec<(Cluster, TunnelState)> {
        Self::states(self)
    }
}
