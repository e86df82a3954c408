//! The types of the admin API's requests and responses, which the command line prints.
//!
//! Other programs rely on the fields: new ones are added, and none is renamed or removed. Durations are in
//! seconds, with fractions.
//!
//! Only `#[non_exhaustive]` structs get new fields. Before another one does, `node::report` needs a copy of it.

mod access_list;
mod acme;
mod agents;
mod deny;
mod explain;
mod fields;
mod fleet;
mod intercepts;
mod problem;
mod problem_kinds;
mod shared_config;
mod sites;
mod streams;
mod traffic;
mod tunnels;
mod user_ingresses;
mod whole_mesh;

use std::collections::BTreeMap;

use mesh_proto::transport_selection::PacketTransport;
use serde::{Deserialize, Serialize};

pub use self::access_list::*;
pub use self::acme::*;
pub use self::agents::*;
pub use self::deny::*;
pub use self::explain::*;
use self::fields::built_from;
pub use self::fleet::*;
pub use self::intercepts::*;
pub use self::problem::*;
#[doc(hidden)]
pub use self::problem_kinds::{ProblemKind, ProblemReporter};
pub use self::shared_config::*;
pub use self::sites::*;
pub use self::streams::*;
pub use self::traffic::*;
pub use self::tunnels::*;
pub use self::user_ingresses::*;
pub use self::whole_mesh::*;

built_from! {
    StatusFields;
    /// `GET /api/v1/status`
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
    #[non_exhaustive]
    pub struct Status {
        /// `proxy` or `agent`.
        pub role: String,
        /// The node's name.
        pub name: String,
        /// The node's cluster.
        pub cluster: String,
        /// The version of the program.
        pub version: String,
        /// `joining`, `serving`, `notice` or `draining` for a proxy; `connected`, `connecting` or `leaving` for an
        /// agent.
        pub state: String,
        /// The time since the node entered this state. Versions up to 0.6.0 do not report it.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub state_seconds: Option<f64>,
        /// The time since the node started.
        pub uptime_seconds: f64,
        /// How often the node has accepted its config, including at its start.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub config_loads: Option<u64>,
        /// The digest of the config in force, which `mesh config check` also prints. Embedded nodes and version
        /// 0.6.0 do not report it.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub config_digest: Option<String>,
        /// The current problems, the most severe first.
        pub problems: Vec<Problem>,
        /// When the node's certificates expire, by their names in `mesh_cert_expiry_timestamp_seconds`. `node` is the
        /// node's own.
        #[serde(default)]
        pub certificates: BTreeMap<String, Expiry>,
        /// Only for a proxy.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub proxy: Option<ProxyStatus>,
        /// Only for an agent.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub agent: Option<AgentStatus>,
    }
}

/// `GET /api/v1/reload`
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ReloadState {
    /// Whether the config, or a file that it names, has changed since the node last read it. A file whose disk does not
    /// respond counts as changed. If the node has rejected what it read, its status has a problem.
    pub has_unread_changes: bool,
}

/// When a certificate expires.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[non_exhaustive]
pub struct Expiry {
    /// The time in UTC, such as `2027-03-17T17:12:01Z`.
    pub expires: String,
    /// The remaining time by the node's clock; negative if the certificate has expired.
    pub left_seconds: f64,
    /// When the node next requests a renewal, in UTC. Only for its own certificate, unless `tls.renew` is `off`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub next_renewal: Option<String>,
}

impl Expiry {
    /// For a certificate that expires at `not_after`. Both times are in Unix seconds.
    #[doc(hidden)]
    pub fn new(not_after: i64, now: i64) -> Self {
        Self {
            expires: certs::format_utc(not_after),
            left_seconds: not_after.saturating_sub(now) as f64,
            next_renewal: None,
        }
    }
}

/// The part of a status that only proxies have.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProxyStatus {
    /// The proxy's group.
    pub group: String,
    /// The group's rollout number.
    pub generation: u64,
    /// Of two starts of a proxy with the same name, the later one has the higher epoch.
    pub epoch: u64,
    /// The number of agents that are connected to this proxy.
    pub agents: usize,
    /// The number of their connections. An agent may have several.
    pub sessions: usize,
    /// The number of agents in `proxy.expected_agents_file`.
    #[serde(default)]
    pub agents_expected: usize,
    /// The number of expected agents that are connected to no proxy of the cluster, as far as this one knows.
    #[serde(default)]
    pub agents_missing: usize,
    /// The number of connected peers.
    pub peers_connected: usize,
    /// The number of known peers that have not left and are not down.
    pub peers_known: usize,
    /// The number of open streams.
    pub streams: i64,
    /// The addresses of the ingresses, as in `127.0.0.1:8123`, `0.0.0.0:50000-50100` and `udp:0.0.0.0:53`.
    pub ingresses: Vec<String>,
    /// The store of tunnels, if the config has one.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub store: Option<StoreReport>,
    /// The number of tunnels in each state, if there is a store.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub tunnels: BTreeMap<String, usize>,
}

built_from! {
    AgentStatusFields;
    /// The part of a status that only agents have.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
    #[non_exhaustive]
    pub struct AgentStatus {
        /// The number of proxies that the agent should be connected to.
        pub desired: usize,
        /// The number of these proxies that are connected.
        pub connected: usize,
        /// The number of all connections, including those to draining proxies and old generations.
        pub held: usize,
        /// The number of connections that are being established.
        pub dialling: usize,
        /// The number of the connections in `proxies` that use WebSocket.
        #[serde(default)]
        pub websocket_connections: usize,
        /// Whether proxies answer over WebSocket, but not over UDP.
        #[serde(default)]
        pub udp_blocked: bool,
        /// Whether no proxy has answered yet at an address in `agent.proxies`, as after a change of that key. The agent
        /// tests them, and reports the problem `proxy_addresses` if none works.
        #[serde(default)]
        pub addresses_untested: bool,
        /// The number of open streams.
        pub streams: i64,
        /// The agent's connections, sorted by the name of the proxy.
        #[serde(default)]
        pub proxies: Vec<ConnectedProxy>,
        /// The agent's services, in the order of its config.
        #[serde(default)]
        pub services: Vec<ConfiguredService>,
        /// The intercepts and exposed ports of developer sessions, the oldest first.
        #[serde(skip_serializing_if = "Vec::is_empty", default)]
        pub intercepts: Vec<InterceptReport>,
    }
}

built_from! {
    ConnectedProxyFields;
    /// A connection of an agent to a proxy.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
    #[cfg_attr(feature = "openapi", schema(as = HeldProxy))]
    #[non_exhaustive]
    pub struct ConnectedProxy {
        /// The name of the proxy.
        pub name: String,
        /// `connected`; `draining` if the proxy is about to leave; `leaving` if the agent is closing the connection.
        pub state: String,
        /// The address of the proxy.
        pub remote: String,
        /// The time since the connection was established.
        pub age_seconds: f64,
        /// The round-trip time.
        pub rtt_seconds: f64,
    }
}

built_from! {
    ConfiguredServiceFields;
    /// A service in the agent's config.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
    #[cfg_attr(feature = "openapi", schema(as = OwnService))]
    #[non_exhaustive]
    pub struct ConfiguredService {
        /// Users dial it as `service:<name>`.
        pub name: String,
        /// `tcp`, `http` or `https`.
        pub protocol: String,
        /// The address that the agent dials.
        pub address: String,
        /// Why the service fails its health check, if it does.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        #[doc(hidden)]
        pub check_error: Option<String>,
    }
}

built_from! {
    PeerFields;
    /// Another proxy of the cluster: an entry of `GET /api/v1/peers`
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
    #[non_exhaustive]
    pub struct Peer {
        /// The peer's name.
        pub name: String,
        /// The peer's group.
        pub group: String,
        /// The group's rollout number.
        pub generation: u64,
        /// Of two starts of a proxy with the same name, the later one has the higher epoch.
        pub epoch: u64,
        /// `alive`, `suspect`, `draining`, `left` or `down`.
        pub state: String,
        /// The time since the peer entered this state.
        pub state_seconds: f64,
        /// The addresses at which other proxies dial the peer.
        pub addresses: Vec<String>,
        /// The open connection to the peer.
        pub connection: Option<PeerConnection>,
        /// The number of the peer's routes that this proxy knows; `None` until it has received the first snapshot.
        pub routes: Option<u64>,
        /// The last connection attempt that failed.
        pub last_error: Option<PeerFailure>,
        /// The parts of the config in which a connected peer of the same group differs from this proxy: `grants`,
        /// `sites`.
        #[serde(skip_serializing_if = "Vec::is_empty", default)]
        pub config_differs: Vec<String>,
    }
}

built_from! {
    PeerConnectionFields;
    /// A connection to a peer.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
    #[non_exhaustive]
    pub struct PeerConnection {
        /// The address of the peer.
        pub remote: String,
        /// `udp` or `websocket`.
        #[serde(default = "udp")]
        pub transport: String,
        /// The time since the connection was established.
        pub age_seconds: f64,
        /// The round-trip time.
        pub rtt_seconds: f64,
        /// The number of open streams.
        pub streams: usize,
    }
}

/// A failed operation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = Failure))]
pub struct PeerFailure {
    /// What failed, and why.
    pub what: String,
    /// The time since the failure.
    pub ago_seconds: f64,
}

built_from! {
    RouteFields;
    /// The proxies that an agent is connected to: `GET /api/v1/routes/<agent>`
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
    #[non_exhaustive]
    pub struct Route {
        /// The name of the agent.
        pub agent: String,
        /// The proxies that the agent is connected to: the queried one first, then the others in the order in which
        /// a dial tries them.
        pub holders: Vec<RouteEntry>,
    }
}

built_from! {
    RouteEntryFields;
    /// A proxy that an agent is connected to.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
    #[cfg_attr(feature = "openapi", schema(as = Holder))]
    #[non_exhaustive]
    pub struct RouteEntry {
        /// The proxy's name.
        pub proxy: String,
        /// Whether this is the queried proxy.
        pub here: bool,
        /// Whether the queried proxy can currently forward a dial to this one.
        pub reachable: bool,
        /// The random ids of the agent's processes that are connected to this proxy.
        pub instances: Vec<String>,
        /// The agent's connections, only for the queried proxy. The newest live one is first.
        #[serde(skip_serializing_if = "Vec::is_empty", default)]
        pub sessions: Vec<SessionReport>,
    }
}

/// The current log filter: `GET /api/v1/log-level`
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct LogLevel {
    /// The current level or filter.
    pub level: String,
    /// The level or filter in the config.
    pub configured: String,
    /// The time until the configured filter applies again; `None` if the current one has no time limit.
    pub left_seconds: Option<f64>,
}

/// The body of `PUT /api/v1/log-level`
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct LogLevelRequest {
    /// A level or a filter, as in `log.level`.
    pub level: String,
    /// How long the filter applies; by default, until the node exits.
    pub for_seconds: Option<f64>,
}

built_from! {
    SessionReportFields;
    /// A connection of an agent to a proxy.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
    #[non_exhaustive]
    pub struct SessionReport {
        /// The number of the connection, which increases with each connection of an agent to the proxy.
        pub id: u64,
        /// The address of the agent.
        pub remote: String,
        /// `udp` or `websocket`.
        #[serde(default = "udp")]
        pub transport: String,
        /// The agent's version.
        pub version: String,
        /// For a connection of another cluster, the name of the connected proxy there.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub proxy: Option<String>,
        /// The time since the connection was established.
        pub age_seconds: f64,
        /// The round-trip time.
        pub rtt_seconds: f64,
        /// The part of the recent bytes to the agent that was lost. Absent with too little traffic, and over a WebSocket.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub loss_ratio: Option<f64>,
        /// The estimated rate of the link to the agent. Absent unless a recent transfer over UDP has filled it.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub rate_bytes_per_second: Option<u64>,
        /// Like `loss_ratio`, but from the agent, which reports it.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub agent_loss_ratio: Option<f64>,
        /// Like `rate_bytes_per_second`, but from the agent, which reports it. Downloads take this direction.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub agent_rate_bytes_per_second: Option<u64>,
        /// The random id of the agent's process.
        #[serde(default)]
        pub instance: String,
        /// The number of open streams of dials.
        #[serde(default)]
        pub streams: usize,
        /// Whether the agent has announced that it is leaving.
        #[serde(default)]
        pub leaving: bool,
        /// When the agent's certificate expires.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub certificate: Option<Expiry>,
    }
}

/// The body of `POST /api/v1/drain`
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct DrainRequest {
    /// The maximum duration of the drain, including the notice; by default, the one in the config.
    pub deadline_seconds: Option<f64>,
}

/// The body of an error response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ApiError {
    /// What failed, and what to do.
    pub error: String,
}

/// The transport of nodes that do not report one.
fn udp() -> String {
    PacketTransport::Udp.as_str().into()
}
