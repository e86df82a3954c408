//! The types of `/api/v1/deny` and `/api/v1/person`.

use std::collections::{BTreeMap, BTreeSet};

use mesh_proto::name::NodeName;
use serde::{Deserialize, Serialize};

/// `GET /api/v1/deny`: which proxies have this node's deny list.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
    /// The state of the list at each of `proxies`.
    #[serde(default)]
    pub delivery: BTreeMap<String, DenyDelivery>,
}

/// Whether a proxy has the deny list of the one that reports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum DenyDelivery {
    /// It enforces the same list, and has saved it.
    Saved,
    /// It enforces the same list, but cannot save it.
    Unsaved,
    /// Its list differs, or is being saved.
    Pending,
    /// It is not connected, or does not answer.
    Unreachable,
    /// Its version has no list of the cluster.
    Unsupported,
}

/// `POST /api/v1/deny/list`
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DenyChanges {
    /// Lines in the syntax of `tls.deny`, without comments.
    #[serde(default)]
    pub entries: Vec<String>,
    /// Denials and liftings that the key of the CA has signed, in Base64.
    #[serde(default)]
    pub signed: Vec<String>,
}

/// `GET /api/v1/deny/list`
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ListedDenials {
    /// The cluster to which the list belongs.
    pub cluster: String,
    /// Sorted by their entries. Several can have the same one.
    pub denials: Vec<ListedDenial>,
    /// The signed denials and the liftings in Base64, for a client that checks their signatures.
    pub signed: Vec<String>,
}

/// The query of `GET /api/v1/deny/list`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
#[serde(deny_unknown_fields)]
pub struct DenyListQuery {
    /// Leaves out the unsigned denials.
    #[serde(default)]
    pub signed: bool,
}

/// A denial in the cluster's list.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct ListedDenial {
    /// A line in the syntax of `tls.deny`.
    pub entry: String,
    /// A decimal number that distinguishes the denials of one entry. It is 0 for a line of a file.
    pub nonce: String,
    /// Who has made it, where and when. Only a signature proves that.
    pub origin: String,
    /// Whether the key of the CA has signed it. Only then does it count against a proxy of the cluster.
    pub is_signed: bool,
}

/// `POST /api/v1/deny`
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct DenyRequest {
    /// A line of the file, without a comment.
    pub entry: String,
    /// Has no effect, because the signer receives the whole list.
    #[serde(default)]
    pub signer: bool,
}

/// The query of `GET /api/v1/deny/matches`.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct DenyQuery {
    /// A line of the file, without a comment.
    pub entry: String,
    /// Also queries the peers, for their matches and for `listed_at`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub peers: bool,
}

/// `GET /api/v1/deny/matches`: what an entry matches at one node.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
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
    /// With `peers`, those that have saved it.
    #[serde(default)]
    pub listed_at: BTreeSet<String>,
    /// The connected agents whose version has no list of the cluster. With `peers`, the most at any proxy.
    #[serde(default)]
    pub older_agents: usize,
}

/// The query of `GET /api/v1/person`, and the request that the proxy sends to the signer for it.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct PersonQuery {
    /// An email address.
    pub address: String,
}

/// `GET /api/v1/person`
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct Person {
    /// The name of the user that single sign-on derives from the address.
    #[cfg_attr(feature = "openapi", schema(value_type = String))]
    pub name: NodeName,
}

impl DenyMatches {
    pub const CONNECTED_MAX: usize = 1000;

    /// Adds the matches at another proxy.
    pub fn merge(&mut self, other: Self) {
        let room = Self::CONNECTED_MAX.saturating_sub(self.connected.len());
        self.connected
            .extend(other.connected.into_iter().take(room));
        self.enrolled_by
            .extend(other.enrolled_by.into_iter().take(room));
        self.is_known_agent |= other.is_known_agent;
        self.is_enrolment_file |= other.is_enrolment_file;
        self.older_agents = self.older_agents.max(other.older_agents);
    }
}
