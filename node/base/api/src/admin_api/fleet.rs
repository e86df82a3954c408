//! The types that only `GET /api/v1/events` uses, for the admin page.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::AgentState;
use super::fields::built_from;

built_from! {
    FleetAgentFields;
    /// A summary of an agent. No field changes merely because time passes, so that an unchanged agent is not sent
    /// again.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[non_exhaustive]
    pub struct FleetAgent {
        /// The agent's name.
        pub name: String,
        /// The agent's state.
        pub state: AgentState,
        /// The proxies that the agent is connected to, sorted by name.
        pub proxies: Vec<String>,
        /// The number of proxies that the agent should be connected to. For an agent that is not connected to the
        /// reporting proxy, this is the number for the agents that are, if it is the same for all of them.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub desired: Option<usize>,
        /// The number of these proxies that are connected.
        pub connected: usize,
        /// `udp` or `websocket`, if the agent is connected to the reporting proxy.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub transport: Option<String>,
        /// When the agent connected to the reporting proxy, in seconds since the start of this proxy.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub since: Option<u64>,
        /// Why an agent that is gone was lost, as in [`AgentEnd::reason`](super::AgentEnd::reason).
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub reason: Option<String>,
        /// The reason as a text.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub why: Option<String>,
        /// When an agent that is gone was last seen, in UTC.
        #[serde(skip_serializing_if = "Option::is_none", default)]
        pub last_seen: Option<String>,
        /// The kinds of the problems that the agent reports to the reporting proxy.
        #[serde(skip_serializing_if = "Vec::is_empty", default)]
        pub problems: Vec<String>,
        /// Whether an agent that is not connected is in `proxy.expected_agents_file`.
        #[serde(skip_serializing_if = "std::ops::Not::not", default)]
        pub expected: bool,
    }
}

/// Refused dials with the same agent, target, principal and reason.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RefusedDials {
    /// The agent.
    pub agent: String,
    /// The target.
    pub target: String,
    /// The principal of the dials.
    pub principal: String,
    /// The reason, from a fixed set.
    pub reason: String,
    /// The reason as a text, and what to do.
    pub message: String,
    /// The number of refused dials.
    pub count: u64,
    /// The time since the last one.
    pub ago_seconds: f64,
}

/// The traffic of a node since it started.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Traffic {
    /// The number of open streams.
    pub streams: i64,
    /// Bytes of payload that the node has written to streams.
    pub sent_bytes: u64,
    /// Bytes of payload that the node has read from streams.
    pub received_bytes: u64,
    /// For a proxy, the number of dials for each result: `ok` or the reason of a refusal.
    #[serde(skip_serializing_if = "BTreeMap::is_empty", default)]
    pub dials: BTreeMap<String, u64>,
}
