//! The types of `/api/v1/deny` and `/api/v1/person`.

use std::collections::{BTreeMap, BTreeSet};

use mesh_proto::name::NodeName;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

/// `GET /api/v1/deny`: the nodes that need a new entry of `tls.deny`.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct DenyScope {
    /// The name of this node.
    pub node: String,
    /// The other proxies that have not left the cluster and are not denied, with their advertised addresses. Empty at an agent.
    pub proxies: BTreeMap<String, Vec<String>>,
    /// The proxies that have stopped or have long been down, and are neither denied nor forgotten, with their addresses for peers.
    #[serde(default)]
    pub absent: BTreeMap<String, Vec<String>>,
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
    /// Also queries the peers, for `listed_at`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub peers: bool,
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
    /// With `peers`, those that have it in their files.
    #[serde(default)]
    pub listed_at: BTreeSet<String>,
}

/// The query of `GET /api/v1/person`, and the request that the proxy sends to the signer for it.
#[derive(Debug, Serialize, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct PersonQuery {
    /// An email address.
    pub address: String,
}

/// `GET /api/v1/person`
#[derive(Debug, Serialize, Deserialize, ToSchema)]
pub struct Person {
    /// The name of the user that single sign-on derives from the address.
    #[schema(value_type = String)]
    pub name: NodeName,
}

impl DenyMatches {
    pub const CONNECTED_MAX: usize = 1000;
}
