//! The types of `/api/v1/agents` and `/api/v1/services`.

use serde::{Deserialize, Serialize};

use super::fields::built_from;
use super::{Expiry, RouteEntry};

/// The query of `GET /api/v1/agents`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct AgentsQuery {
    /// Only agents whose names match this pattern, such as `db-*`. One star matches any text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Only agents in this state.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub state: Option<AgentState>,
    /// Only agents after this name, which is the `next` of the previous response.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub after: Option<String>,
    /// The maximum number of agents, up to 10,000.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<usize>,
}

built_from! {
    AgentsFields;
    /// The agents of the cluster that a proxy knows, connected or not: `GET /api/v1/agents`
    #[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
    #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
    #[non_exhaustive]
    pub struct Agents {
        /// Sorted by name.
        pub agents: Vec<Agent>,
        /// If there are more agents, the value of `after` for the next request.
        pub next: Option<String>,
    }
}

/// The state of an agent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "snake_case")]
pub enum AgentState {
    /// Connected, and accepts dials.
    Connected,
    /// Connected, but has announced that it is leaving, and gets no new dials.
    Leaving,
    /// No longer connected.
    Gone,
    /// Listed in `proxy.expected_agents_file`, but this proxy has no record of it.
    Missing,
}

built_from! {
    AgentFields;
    /// An agent of the cluster.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
    #[non_exhaustive]
    pub struct Agent {
        /// The agent's name.
        pub name: String,
        /// The agent's state.
        pub state: AgentState,
        /// Whether `proxy.expected_agents_file` names it.
        pub expected: bool,
        /// The proxies that the agent is connected to: the queried one first, with the connections there.
        pub holders: Vec<RouteEntry>,
        /// The services that the agent's newest connection at the queried proxy announces.
        pub services: Vec<ServiceReport>,
        /// The number of proxies that the agent should be connected to, if it reports this.
        pub desired: Option<u32>,
        /// The number of proxies that the agent is connected to, if it reports this.
        pub connected: Option<u32>,
        /// How the agent's last connection ended, if none is left.
        pub end: Option<AgentEnd>,
        /// The host name that an enrolled agent reports to the queried proxy. It is not verified.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub host: Option<String>,
        /// The digest of a connected agent's config, as in its own status. It is absent if the agent or its proxies have
        /// version 0.6.0 or an earlier one.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub config_digest: Option<String>,
        /// The kinds of the problems that the agent reports, such as `config`, or reported last if it is gone.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub problems: Vec<String>,
        /// When an agent that is gone was last seen, in UTC.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub last_seen: Option<String>,
        /// When the certificate of an agent that is gone expires.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub last_certificate: Option<Expiry>,
    }
}

/// A service that an agent offers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ServiceReport {
    /// Users dial it as `service:<name>`.
    pub name: String,
    /// `tcp`, `http` or `https`.
    pub protocol: String,
}

/// How the last connection of an agent ended.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AgentEnd {
    /// The time since then.
    pub ago_seconds: f64,
    /// The proxy that the agent was connected to.
    pub proxy: String,
    /// A reason of `mesh_proxy_agent_disconnects_total`; `at_peer` if only the other proxy knows the reason;
    /// `with_peer` if that proxy has left or is down; `proxy_stopped` if it was connected when a proxy stopped; or
    /// `expired` after an attempt with an expired certificate.
    pub reason: String,
    /// The reason as a text.
    pub why: String,
    /// The address of the agent, if the connection was at the queried proxy.
    pub remote: Option<String>,
    /// The agent's version, if the connection was at the queried proxy.
    pub version: Option<String>,
    /// The duration of the connection, if it was at the queried proxy.
    pub lasted_seconds: Option<f64>,
}

/// The body of `POST /api/v1/agents/<agent>/kick`
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct KickRequest {
    /// The reason, for the logs of the proxy and of the agent.
    pub reason: Option<String>,
}

/// The response to `POST /api/v1/agents/<agent>/kick`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Kicked {
    /// The name of the agent.
    pub agent: String,
    /// The name of the proxy.
    pub proxy: String,
    /// The number of closed connections.
    pub sessions: usize,
}

/// The query of `GET /api/v1/services`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct ServicesQuery {
    /// Only the service of this name.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Only services of agents whose names match this pattern. One star matches any text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent: Option<String>,
}

/// The services of the agents that are connected to the queried proxy: `GET /api/v1/services`
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Services {
    /// Sorted by name.
    pub services: Vec<ServiceSummary>,
}

/// The services of the agents that are connected to the queried proxy, and their health: `GET /api/v1/services`
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = Services))]
pub struct CheckedServices {
    /// Sorted by name.
    pub services: Vec<ServiceSummary>,
    /// The services that fail their health check, each with only the agents at which it does.
    #[serde(default)]
    pub failing: Vec<ServiceSummary>,
}

/// A service, and the agents that offer it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "openapi", schema(as = Offer))]
pub struct ServiceSummary {
    /// Users dial it as `service:<name>`.
    pub name: String,
    /// `tcp`, `http` or `https`.
    pub protocol: String,
    /// The number of agents that offer the service.
    pub count: usize,
    /// The names of these agents. A response has at most 10,000 names for all services together.
    pub agents: Vec<String>,
}
