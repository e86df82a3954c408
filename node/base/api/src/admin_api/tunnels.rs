//! The types of `/api/v1/tunnels`.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The tunnels to other clusters: `GET /api/v1/tunnels`
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Tunnels {
    /// The store of tunnels.
    pub store: StoreReport,
    /// All known tunnels, sorted by the name of the cluster.
    pub tunnels: Vec<TunnelReport>,
}

/// The store of tunnels.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StoreReport {
    /// The URL, with a masked password.
    pub url: String,
    /// Whether this proxy knows the current content of the store.
    pub up_to_date: bool,
    /// The time since this proxy last knew the current content.
    pub stale_seconds: Option<f64>,
    /// Why the store cannot be read.
    pub error: Option<String>,
}

/// A tunnel to another cluster.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TunnelReport {
    /// The cluster at the other end.
    pub cluster: String,
    /// The addresses at which proxies dial the other cluster.
    pub addresses: Vec<String>,
    /// The number of connections of each proxy of this cluster. 0 means one to each proxy of the other cluster.
    pub connections: u32,
    /// Free text by key.
    pub labels: BTreeMap<String, String>,
    /// `connecting`, `connected`, `failing`, or `invalid` if the stored value is not a tunnel.
    pub state: String,
    /// The number of connections of the queried proxy, if it is connected.
    pub connected: Option<usize>,
    /// The number of connections that the queried proxy should have.
    pub wanted: Option<usize>,
    /// Why the tunnel fails or is invalid.
    pub why: Option<String>,
    /// The time since the tunnel started to fail.
    #[serde(default)]
    pub failing_seconds: Option<f64>,
    /// The time since the tunnel was created.
    pub age_seconds: f64,
    /// The time until the tunnel expires; `None` if it does not expire.
    pub left_seconds: Option<f64>,
    /// The tunnel's revision in the store.
    pub revision: u64,
}

/// The body of `PUT /api/v1/tunnels/<cluster>`
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct TunnelRequest {
    /// The addresses at which proxies dial the other cluster: `host`, `host:port`, `v4:port`, `[v6]:port` or a URL.
    pub addresses: Vec<String>,
    /// The number of connections of each proxy. 0, the default, means one to each proxy of the other cluster.
    #[serde(default)]
    pub connections: u64,
    /// Free text by key.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// The time until the tunnel expires; by default, it does not expire.
    #[serde(default)]
    pub ttl_seconds: Option<f64>,
    /// Store the tunnel only if its current revision is this one, or, if this is 0, only if it does not exist.
    #[serde(default)]
    pub revision: Option<u64>,
}

/// The response to a change of a tunnel.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TunnelChange {
    /// The cluster at the other end.
    pub cluster: String,
    /// `created`, `changed`, `renewed` (only the times have changed) or `deleted`.
    pub what: String,
    /// The previous tunnel; `None` if there was none, or if the stored value was not a tunnel.
    pub before: Option<StoredTunnel>,
    /// The new tunnel; `None` if it was deleted.
    pub after: Option<StoredTunnel>,
}

/// A tunnel as it is stored.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = TunnelForm))]
pub struct StoredTunnel {
    /// The addresses at which proxies dial the other cluster.
    pub addresses: Vec<String>,
    /// The number of connections of each proxy. 0 means one to each proxy of the other cluster.
    pub connections: u32,
    /// Free text by key.
    pub labels: BTreeMap<String, String>,
    /// When the tunnel was created, in Unix milliseconds.
    pub created_ms: u64,
    /// When the tunnel expires, in Unix milliseconds; `None` if it does not expire.
    pub expires_ms: Option<u64>,
    /// The tunnel's revision in the store.
    pub revision: u64,
}
