//! The types of `GET /api/v1/streams`.

use serde::{Deserialize, Serialize};

/// The query of `GET /api/v1/streams`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct StreamsQuery {
    /// Only streams to agents whose names match this pattern. One star matches any text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent: Option<String>,
    /// Only streams of principals that match this pattern: `user:alice`, `user:*`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub principal: Option<String>,
    /// Only streams to targets that contain this text.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub target: Option<String>,
    /// The order of the streams; by default, those with the most bytes first.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sort: Option<StreamOrder>,
    /// The maximum number of streams, up to 10,000; by default, 100.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub limit: Option<usize>,
}

/// The order of streams.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "snake_case")]
pub enum StreamOrder {
    /// Most bytes first.
    #[default]
    Bytes,
    /// Oldest first.
    Oldest,
    /// Newest first.
    Newest,
}

/// The streams that are open at a proxy: `GET /api/v1/streams`
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Streams {
    /// The number of all open streams.
    pub open: usize,
    /// The number of open streams that match the query. The list may be shorter, because it has a limit.
    pub fitting: usize,
    /// The streams, in the requested order.
    pub streams: Vec<StreamReport>,
}

/// An open stream of a dial.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct StreamReport {
    /// The number of the stream, which increases with each stream of the proxy.
    pub id: u64,
    /// The principal of the dial.
    pub principal: String,
    /// For a dial from another cluster, the principal that this cluster reports.
    pub claimed: Option<String>,
    /// The agent.
    pub agent: String,
    /// The target.
    pub target: String,
    /// `local` if the stream goes through an agent's connection to this proxy, or directly from this proxy to the target; `peer`
    /// if it goes through another proxy.
    pub path: String,
    /// The id of the connection, if the stream goes through one.
    pub session: Option<u64>,
    /// The name of the other proxy, if the stream goes through one.
    pub peer: Option<String>,
    /// The trace id of the stream in the logs of all nodes on its path.
    pub trace: String,
    /// The time since the stream was opened.
    pub age_seconds: f64,
    /// The number of bytes sent to the target.
    pub sent_bytes: u64,
    /// The number of bytes received from the target.
    pub received_bytes: u64,
    /// `plain` if the stream ends with its path, `resumable` on the first path of one that does not, and `resumed` on a
    /// later path.
    pub resumption: String,
    /// The IP address of the client that caused the dial, if this proxy knows it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client: Option<String>,
    /// The site that the stream serves, if the client arrived at this proxy.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
    /// The rate to the target in the last sample, of 2 s.
    pub sent_bytes_per_second: u64,
    /// The rate from the target in the last sample.
    pub received_bytes_per_second: u64,
    /// The proxy at which the client has arrived. Only in an answer for the whole mesh.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<String>,
}
