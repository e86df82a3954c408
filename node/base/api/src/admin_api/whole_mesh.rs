//! The types of `/api/v1/mesh/`, whose answers combine those of all proxies.

use serde::{Deserialize, Serialize};

use super::{
    AccessDecision, Agents, Explanation, Problem, SiteEntry, Status, Step, Streams, TrafficTable,
};

/// The proxies whose data an answer contains, and those whose data it lacks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Coverage {
    /// Whether `missing` is empty.
    pub complete: bool,
    /// The proxies that have answered, including the queried one, sorted by name.
    pub answered: Vec<String>,
    /// Sorted by name. A proxy whose data is only partly included is also in `answered`.
    pub missing: Vec<MissingProxy>,
}

impl Coverage {
    /// Whether the queried proxy is the whole mesh.
    #[must_use]
    pub fn is_single_proxy(&self) -> bool {
        self.complete && self.answered.len() == 1
    }

    /// Marks the answer as incomplete. The first reason of a proxy is kept.
    pub fn add_missing(&mut self, missing: MissingProxy) {
        self.complete = false;
        let found = (self.missing).binary_search_by(|it| it.proxy.cmp(&missing.proxy));
        if let Err(index) = found {
            self.missing.insert(index, missing);
        }
    }
}

/// A proxy whose data an answer lacks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MissingProxy {
    /// Its name, or its address in `proxy.peers` if the name is not known.
    pub proxy: String,
    /// `down`, `not_connected`, `silent`, `too_old`, `refused`, `busy`, `too_large` or `invalid`. Later versions may
    /// add reasons.
    pub reason: String,
    /// The reason as a text.
    pub why: String,
}

/// The state of all proxies: `GET /api/v1/mesh/status`
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MeshStatus {
    /// The queried proxy, as in `GET /api/v1/status`.
    pub node: Status,
    /// The problems of all proxies that have answered.
    pub problems: Vec<MeshProblem>,
    /// The proxies that have answered, sorted by name.
    pub proxies: Vec<ProxySummary>,
    /// Which proxies have answered.
    pub coverage: Coverage,
}

/// A problem, and the proxies that report it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MeshProblem {
    /// The counts of failed requests in its text are the sums of all these proxies.
    #[serde(flatten)]
    pub problem: Problem,
    /// Sorted by name.
    pub proxies: Vec<String>,
}

/// The main figures of a proxy. A stream counts only at the proxy at which its client has arrived.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ProxySummary {
    /// The proxy's name.
    pub name: String,
    /// `joining`, `serving`, `notice` or `draining`.
    pub state: String,
    /// The time since the proxy entered this state. Versions up to 0.6.0 do not report it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub state_seconds: Option<f64>,
    /// The version of the program.
    pub version: String,
    /// The digest of its config, as in its own status.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub config_digest: Option<String>,
    /// The time since the proxy started.
    pub uptime_seconds: f64,
    /// The number of its problems.
    pub problems: usize,
    /// The number of agents that are connected to it.
    pub agents: usize,
    /// The number of open streams.
    pub streams: u64,
    /// The rate to targets in the last sample, of 2 s.
    pub sent_bytes_per_second: u64,
    /// The rate from targets in the last sample.
    pub received_bytes_per_second: u64,
}

/// The agents, with their connections to all proxies: `GET /api/v1/mesh/agents`
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MeshAgents {
    /// Unless the query names one agent, only some of the idle connections of each are included.
    #[serde(flatten)]
    pub list: Agents,
    /// Which proxies have answered.
    pub coverage: Coverage,
}

/// The open streams of all proxies: `GET /api/v1/mesh/streams`
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MeshStreams {
    /// Each stream is listed once, by the proxy at which its client has arrived.
    #[serde(flatten)]
    #[cfg_attr(feature = "openapi", schema(inline))]
    pub list: Streams,
    /// Which proxies have answered.
    pub coverage: Coverage,
}

/// The traffic of all proxies, each since its start: `GET /api/v1/mesh/traffic`
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MeshTraffic {
    /// Each stream counts once, at the proxy at which its client has arrived.
    #[serde(flatten)]
    pub table: TrafficTable,
    /// Which proxies have answered.
    pub coverage: Coverage,
}

/// What the running configs of all proxies publish: `GET /api/v1/mesh/sites`
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MeshSites {
    /// The name of the queried proxy.
    pub proxy: String,
    /// The sites, sorted by name and path. A site has several entries if the proxies describe it differently.
    pub sites: Vec<MeshSite>,
    /// The `tcp` and `udp` ingresses, first those of the queried proxy.
    pub ports: Vec<MeshSite>,
    /// Which proxies have answered.
    pub coverage: Coverage,
}

/// A site or a port, and the proxies that describe it in this way.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MeshSite {
    /// Its certificate is the one that expires first.
    #[serde(flatten)]
    pub entry: SiteEntry,
    /// Sorted by name.
    pub proxies: Vec<String>,
}

/// A dial from the queried proxy, and what the others know about it: `POST /api/v1/mesh/explain`
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MeshExplanation {
    /// The steps of the dial.
    #[serde(flatten)]
    pub explanation: Explanation,
    /// The findings of the other proxies, which do not dial. Warnings are first.
    pub peer_steps: Vec<PeerStep>,
    /// Which proxies have answered.
    pub coverage: Coverage,
}

/// The decision of the queried proxy, and where it differs: `POST /api/v1/mesh/access`
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct MeshAccessDecision {
    /// The decision of the queried proxy.
    #[serde(flatten)]
    pub decision: AccessDecision,
    /// The findings of the other proxies. Warnings are first.
    pub peer_steps: Vec<PeerStep>,
    /// Which proxies have answered.
    pub coverage: Coverage,
}

/// A finding, and the proxies that report it.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct PeerStep {
    /// Its state is never `blocked`.
    #[serde(flatten)]
    pub step: Step,
    /// Sorted by name.
    pub proxies: Vec<String>,
}
