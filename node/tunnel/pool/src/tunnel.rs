//! The pool of a *tunnel*: a proxy's connections to the proxies of another cluster.
//!
//! The proxy connects as if it were an agent of that cluster, which can then open streams to targets in this one
//! without reaching it over the network. A [`TunnelPool`] therefore runs the same driver as an agent, [`crate::run`],
//! with a [`ForeignCluster`] in place of the agent. The proxy starts one for each tunnel
//! (`node/tunnel/proxy/src/tunnels/maintain.rs`).

use std::path::PathBuf;
use std::sync::{Arc, Weak};

use certs::ForeignAuthority;
use mesh_config::{AgentConfig, AgentSpec, DenyList};
use mesh_io::live::Live;
use mesh_io::tasks::Tasks;
use mesh_link::connect::CLOSE_GRACE;
use mesh_link::denied::{Authorities, DenialRole, Denials};
use mesh_proto::name::Cluster;
use mesh_proto::pool::Counts;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::PoolContext;
pub use super::PoolParts;
use super::foreign::ForeignCluster;
use super::leave::Leave;

/// A running pool. Dropping it cuts all streams immediately; use [`TunnelPool::leave`] to leave in order.
#[derive(Debug)]
pub struct TunnelPool {
    context: Arc<PoolContext>,
    pool: Tasks,
}

/// A handle through which other tasks inspect a pool. It does not keep the pool running.
#[derive(Debug, Clone)]
pub struct PoolHandle(Arc<PoolContext>);

/// The denials that the pools of one tunnel enforce: the signed records of the other cluster, and the proxy's own list.
///
/// The own list counts as a local file does, so it is never sent. The pools connect only after [`Self::persist`] has
/// begun.
#[derive(Debug)]
pub struct TunnelDenials {
    denials: Arc<Denials>,
    configs: Arc<PoolConfigs>,
}

/// The configs of a tunnel's pools, including those that are leaving, because a drain may take hours.
#[derive(Debug, Default)]
struct PoolConfigs(Mutex<Vec<Weak<Live<AgentSpec>>>>);

impl TunnelDenials {
    /// Creates the empty list of the other cluster. Call [`Self::configure`] next.
    pub fn new(cluster: Cluster) -> Self {
        let authorities = Authorities::Foreign(None);
        let denials = Denials::new(DenialRole::Agent, cluster, authorities, Arc::default());
        let configs = Arc::new(PoolConfigs::default());
        let enforced = configs.clone();
        denials.enforce_with(move |list| enforced.set_deny_list(&list));
        Self { denials, configs }
    }

    /// Sets the proxy's own list in force, and the authority of the other cluster.
    pub fn configure(&self, own: &Arc<DenyList>, authority: ForeignAuthority) {
        let local = DenyList {
            base: Some(own.clone()),
            ..DenyList::default()
        };
        let authorities = Authorities::Foreign(Some(authority));
        let enforce = |list| self.configs.set_deny_list(&list);
        self.denials
            .reload(Some(Arc::new(local)), Some(authorities), enforce);
    }

    /// Loads the records from `path`, and saves them after each change. Completes only without a path.
    pub async fn persist(&self, path: Option<PathBuf>) {
        let Some(path) = path else {
            return self.denials.load(None);
        };
        self.denials.load_in_time(&path).await;
        self.denials.clone().save_to(path).await;
    }

    fn enforce_in(&self, config: &Arc<Live<AgentSpec>>) {
        self.configs.0.lock().push(Arc::downgrade(config));
        let enforce = |list| self.configs.set_deny_list(&list);
        self.denials.reload(None, None, enforce);
    }
}

impl PoolConfigs {
    fn set_deny_list(&self, list: &Arc<DenyList>) {
        let mut configs = self.0.lock();
        configs.retain(|config| config.strong_count() > 0);
        for config in configs.iter().filter_map(Weak::upgrade) {
            config.edit(|config| config.deny = list.clone());
        }
    }
}

impl TunnelPool {
    /// Starts a pool of connections to `foreign` on the caller's runtime. Cancelling `cut` ends its connections and
    /// streams at once.
    pub fn start(
        parts: PoolParts,
        config: AgentSpec,
        foreign: ForeignCluster,
        denials: &TunnelDenials,
        cut: &CancellationToken,
    ) -> Self {
        let shards = parts.shards.clone();
        let foreign = Arc::new(foreign);
        let context = PoolContext::new(
            parts,
            config,
            Some(foreign.clone()),
            denials.denials.clone(),
            cut.child_token(),
        );
        denials.enforce_in(&context.config);
        let mut pool = Tasks::new("connection pool of a tunnel");
        pool.spawn(super::run(context.clone(), foreign, shards));
        Self { context, pool }
    }

    /// Replaces the settings with those that `settings` derives from the current ones. Open connections keep their
    /// identity and limits.
    ///
    /// The pool keeps the addresses and the connection count with which it was started, and its deny list.
    pub fn configure(&self, settings: impl FnOnce(AgentConfig) -> AgentSpec) {
        let base = self.context.config().base.clone();
        let new = settings(base);
        self.context.config.edit(|config| {
            *config = AgentSpec {
                deny: config.deny.clone(),
                ..new.clone()
            };
        });
    }

    /// Returns a handle that does not keep the pool running.
    pub fn handle(&self) -> PoolHandle {
        PoolHandle(self.context.clone())
    }

    /// Completes when a connection is open.
    pub async fn connected(&self) {
        let mut connected = self.context.connections.count();
        // The wait cannot fail, because `self` keeps the sender alive.
        let _ = connected.wait_for(|connected| *connected > 0).await;
    }

    /// Completes when at least one connection, and the desired number of them, is open.
    pub async fn fully_connected(&self) {
        // Watches the pool, because the desired number can decrease without a change of the connections.
        let mut steps = self.context.state.steps();
        self.connected().await;
        loop {
            let counts = self.context.state.counts();
            if counts.connected > 0 && counts.connected >= counts.desired {
                return;
            }
            steps.changed().await;
        }
    }

    /// Closes connections to proxies whose certificate the currently trusted authority did not issue.
    pub fn enforce_trust(&self) {
        let Some(foreign) = &self.context.foreign else {
            return;
        };
        for connection in self.context.connections.all() {
            foreign.enforce_trust(&connection.quic);
        }
    }

    /// Leaves in order: notifies the proxies, waits for streams until `until`, and cuts the others.
    pub async fn leave(mut self, until: Instant) {
        self.context
            .leaving
            .send_replace(Some(Leave::at_once(until)));
        let _ = tokio::time::timeout_at(until, self.pool.join_all()).await;
        self.context.cut.cancel();
        // A connection that is cut waits up to `CLOSE_GRACE` twice: for its streams, and then for its endpoint.
        self.pool.shutdown(CLOSE_GRACE * 2).await;
    }
}

impl Drop for TunnelPool {
    fn drop(&mut self) {
        self.context.cut.cancel();
    }
}

impl PoolHandle {
    /// Returns the pool's counts, its last failure, and when its last connection ended.
    pub fn report(&self) -> (Counts, Option<String>, Instant) {
        let pool = &self.0.state;
        let connections = &self.0.connections;
        (pool.counts(), pool.last_failure(), connections.down_since())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use certs::{Authority, Kind, Validity};
    use mesh_config::{DenyEntry, SharedDenials};

    use super::*;

    #[test]
    fn a_tunnel_enforces_the_list_of_its_proxy_without_a_copy() {
        let other: Cluster = "b.example.com".parse().unwrap();
        let authority = Authority::create(other.clone(), &Validity::days(1).unwrap()).unwrap();
        let pem = authority.ca_pem().as_bytes();
        let foreign = ForeignAuthority::from_pem(&other, Path::new("ca.pem"), pem).unwrap();
        let proxy = |name: &str| authority.identity(Kind::Proxy, &name.parse().unwrap());
        let own = Arc::new(DenyList {
            shared: Some(Arc::new(SharedDenials {
                cluster: "a.example.com".parse().unwrap(),
                signed: BTreeSet::new(),
                unsigned: BTreeSet::from([DenyEntry::Identity(proxy("b1"))]),
            })),
            ..DenyList::of(DenyEntry::Identity(proxy("b2")))
        });

        let tunnel = TunnelDenials::new(other);
        tunnel.configure(&own, foreign);
        let mut list = Arc::new(DenyList::default());
        tunnel.denials.reload(None, None, |new| list = new);

        assert!(list.entries.is_empty());
        assert!(Arc::ptr_eq(list.base.as_ref().unwrap(), &own));
        assert!(list.has_identity(&proxy("b1")));
        assert!(list.has_identity(&proxy("b2")));
        assert!(!list.has_identity(&proxy("b3")));
    }
}
