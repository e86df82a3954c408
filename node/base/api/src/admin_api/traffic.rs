//! The types of `GET /api/v1/traffic`.

use serde::{Deserialize, Serialize};

/// The query of `GET /api/v1/traffic`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct TrafficQuery {
    /// What the traffic is added up by.
    #[cfg_attr(feature = "openapi", param(inline))]
    pub by: TrafficGroup,
    /// The maximum number of rows, up to 100,000; by default, 100.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<usize>,
}

/// What traffic is added up by.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "snake_case")]
pub enum TrafficGroup {
    /// The agent that serves the target.
    Agent,
    /// The site, as in the config.
    Site,
    /// The listener at which the client arrived.
    #[cfg_attr(feature = "clap", value(alias = "port"))]
    Ingress,
    /// The principal: a user, token, agent or cluster, or the ingress for anonymous clients.
    #[cfg_attr(feature = "clap", value(alias = "principal"))]
    User,
}

/// The traffic of a proxy since its start: `GET /api/v1/traffic`
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TrafficTable {
    /// The number of all rows. The list may be shorter, because it has a limit.
    pub count: usize,
    /// The highest rate first, and then the most bytes.
    pub rows: Vec<TrafficRow>,
}

/// The traffic of one agent, site, ingress or principal.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct TrafficRow {
    /// `(others)` adds up the names that the proxy has forgotten to limit its memory.
    pub name: String,
    /// The number of open streams.
    pub open: u64,
    /// The number of connections and UDP flows that were opened to targets.
    pub dials: u64,
    /// Refused dials. For a site or an ingress, the connections and requests that the proxy could not serve.
    pub failures: u64,
    /// The number of bytes sent to targets.
    pub sent_bytes: u64,
    /// The number of bytes received from targets.
    pub received_bytes: u64,
    /// The rate to targets in the last sample, of 2 s.
    pub sent_bytes_per_second: u64,
    /// The rate from targets in the last sample.
    pub received_bytes_per_second: u64,
    /// The proxies at which the clients have arrived, sorted by name. Only in an answer for the whole mesh.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub proxies: Vec<String>,
}
