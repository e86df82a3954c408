//! The types of `/api/v1/deny`.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// `GET /api/v1/deny`: the nodes that need a new entry of `tls.deny`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct DenyScope {
    /// The name of this node.
    pub node: String,
    /// The other proxies that have not left the cluster, with their advertised addresses. Empty at an agent.
    pub proxies: BTreeMap<String, Vec<String>>,
    /// Whether this proxy has a route to the signer. `null` at an agent, and if `tls.renew` is off.
    pub signer: Option<bool>,
}

/// `POST /api/v1/deny`
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct DenyRequest {
    /// A line of the file, without a comment.
    pub entry: String,
    /// Changes the list of the signer instead of this proxy's.
    #[serde(default)]
    pub signer: bool,
}

/// The query of `GET /api/v1/deny/matches`.
#[derive(Debug, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct DenyQuery {
    /// A line of the file, without a comment.
    pub entry: String,
}

/// `GET /api/v1/deny/matches`: what an entry matches at one node.
#[derive(Debug, Default, Serialize, Deserialize, ToSchema)]
pub struct DenyMatches {
    /// The agents, users and proxies with a QUIC connection, as in `agent:a1`. At most 1,000.
    pub connected: BTreeSet<String>,
    /// The serial numbers of the enrolment files from which these came.
    pub enrolled_by: BTreeSet<String>,
    /// The entry has the name of an agent that is expected or was connected.
    pub is_known_agent: bool,
    /// The entry is `serial` with the number of the enrolment file of a connected agent.
    pub is_enrolment_file: bool,
    /// The node has the entry already.
    pub is_listed: bool,
}

impl DenyMatches {
    pub const CONNECTED_MAX: usize = 1000;
}
