//! Keeps a tunnel's copy of the other cluster's deny list, in `clusters/<cluster>.json` in the state directory.

use std::sync::Arc;

use certs::TrustedClusters as _;
use mesh_pool::tunnel::TunnelDenials;
use mesh_proto::name::Cluster;

use crate::context::settings::ProxySettings;

/// Loads and saves the list, and passes it each change of the proxy's own list and of its trust. Never completes.
pub(super) async fn maintain(denials: &TunnelDenials, settings: &ProxySettings, cluster: &Cluster) {
    let mut trust = settings.trust.changes();
    let mut configs = settings.changes();
    // Without the authority, the saved signatures would not count, and the next write would drop them.
    let mut authority = loop {
        match settings.trust.authority(cluster) {
            Some(authority) => break authority,
            None => trust.changed().await,
        }
    };
    let mut own = settings.config().deny.clone();
    denials.configure(&own, authority.clone());

    let follow_settings = async {
        loop {
            tokio::select! {
                biased;
                () = trust.changed() => {
                    authority = settings.trust.authority(cluster).unwrap_or(authority);
                }
                () = configs.changed() => {
                    if Arc::ptr_eq(&own, &settings.config().deny) {
                        continue;
                    }
                }
            }
            own = settings.config().deny.clone();
            denials.configure(&own, authority.clone());
        }
    };
    let path = settings
        .denials_dir()
        .map(|directory| directory.join("clusters").join(format!("{cluster}.json")));
    tokio::join!(biased; follow_settings, denials.persist(path));
}
