//! The trusted clusters: the authorities of their proxies, and the targets that they may reach in this cluster. The
//! set can be replaced while connections are open.

use std::collections::BTreeMap;
use std::sync::Arc;

use arc_swap::ArcSwap;
use certs::{ForeignAuthority, TrustedClusters};
use mesh_config::TrustConfig;
use mesh_io::changes::{Changes, Watcher};
use mesh_io::clock::WallClock;
use mesh_proto::allow::AllowList;
use mesh_proto::name::Cluster;
use rustls_pki_types::CertificateDer;

/// The clusters that are trusted now.
#[derive(Debug)]
pub struct Trust {
    clusters: ArcSwap<BTreeMap<Cluster, TrustConfig>>,
    changes: Changes,
    clock: WallClock,
}

/// The changes that a replacement made.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrustChange {
    /// Newly trusted clusters.
    pub added: Vec<Cluster>,
    /// Clusters that are not trusted any more.
    pub removed: Vec<Cluster>,
    /// Clusters whose authority or allow list changed.
    pub changed: Vec<Cluster>,
}

impl TrustChange {
    /// Returns whether nothing changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.added.is_empty() && self.removed.is_empty() && self.changed.is_empty()
    }
}

/// The role of the peer in the TLS handshake.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Side {
    /// The peer opened the connection.
    Client,
    /// This node opened the connection.
    Server,
}

impl Trust {
    pub fn new(trust: Vec<TrustConfig>, clock: WallClock) -> Self {
        Self {
            clusters: ArcSwap::from_pointee(by_cluster(trust)),
            changes: Changes::default(),
            clock,
        }
    }

    fn now(&self) -> Arc<BTreeMap<Cluster, TrustConfig>> {
        self.clusters.load_full()
    }

    /// Replaces the trusted clusters, and notifies the watchers, which check the open connections.
    pub fn replace(&self, trust: Vec<TrustConfig>) -> TrustChange {
        let new = Arc::new(by_cluster(trust));
        let old = self.clusters.swap(new.clone());
        let change = TrustChange {
            added: missing(&new, &old),
            removed: missing(&old, &new),
            changed: new
                .iter()
                .filter(|(cluster, new)| old.get(*cluster).is_some_and(|old| !old.is_same(new)))
                .map(|(cluster, _)| cluster.clone())
                .collect(),
        };
        if !change.is_empty() {
            self.changes.notify();
        }
        change
    }

    /// Returns a watcher of later changes.
    pub fn changes(&self) -> Watcher {
        self.changes.watch()
    }

    /// Returns the number of changes so far.
    pub fn version(&self) -> u64 {
        self.changes.version()
    }

    /// Returns whether a cluster is trusted.
    pub fn contains(&self, cluster: &Cluster) -> bool {
        self.now().contains_key(cluster)
    }

    /// Returns whether any cluster is trusted.
    pub fn contains_any(&self) -> bool {
        !self.now().is_empty()
    }

    /// Returns the targets that a cluster may reach directly from this cluster's proxies, or `None` if it is not
    /// trusted.
    pub fn allow(&self, cluster: &Cluster) -> Option<AllowList> {
        self.now().get(cluster).map(|trust| trust.allow.clone())
    }

    /// Like [`Self::allow`], for all trusted clusters.
    pub fn allow_lists(&self) -> Vec<(Cluster, AllowList)> {
        let all = self.now();
        Vec::from_iter(
            all.iter()
                .map(|(cluster, trust)| (cluster.clone(), trust.allow.clone())),
        )
    }

    /// Checks that the peer of an open connection, a proxy of `cluster`, is still trusted.
    ///
    /// # Errors
    /// Returns the reason, for both sides to read.
    pub fn verify(
        &self,
        cluster: &Cluster,
        connection: &crate::quic::Connection,
        side: Side,
    ) -> Result<(), String> {
        let Some(authority) = self.authority(cluster) else {
            return Err(format!(
                "the cluster {cluster} is not trusted here any more"
            ));
        };
        let chain = connection
            .peer_identity()
            .and_then(|identity| identity.downcast::<Vec<CertificateDer<'static>>>().ok());
        let (Some(chain), Some(now)) = (chain, self.clock.provider().current_time()) else {
            return Err("its certificate, or the time, is not available".to_owned());
        };
        let verified = match side {
            Side::Client => authority.verify_client(&chain, now),
            Side::Server => authority.verify_server(&chain, now),
        };
        verified.map_err(|error| {
            format!("the authority of the cluster {cluster} that is trusted here now does not vouch for it: {error}")
        })
    }
}

impl TrustedClusters for Trust {
    fn authority(&self, cluster: &Cluster) -> Option<ForeignAuthority> {
        self.now().get(cluster).map(|trust| trust.authority.clone())
    }
}

fn by_cluster(trust: Vec<TrustConfig>) -> BTreeMap<Cluster, TrustConfig> {
    trust
        .into_iter()
        .map(|trust| (trust.cluster.clone(), trust))
        .collect()
}

fn missing(
    of: &BTreeMap<Cluster, TrustConfig>,
    from: &BTreeMap<Cluster, TrustConfig>,
) -> Vec<Cluster> {
    of.keys()
        .filter(|cluster| !from.contains_key(*cluster))
        .cloned()
        .collect()
}
