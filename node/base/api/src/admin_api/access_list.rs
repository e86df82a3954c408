//! The types of `GET /api/v1/mesh/access-list`.

use serde::{Deserialize, Serialize};

use super::Coverage;

/// The query of `GET /api/v1/mesh/access-list`. A row must match all parameters.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct AccessListQuery {
    /// A principal, a group or a pattern as in grants; a user with groups, as in `user:bob,group:ops`; or `anyone`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub who: Option<String>,
    /// The agent that is reached.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub agent: Option<String>,
    /// A host name or a port, like `name` of `GET /api/v1/sites`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub site: Option<String>,
}

/// Who can reach what, by the running configs of all proxies: `GET /api/v1/mesh/access-list`
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AccessList {
    /// First the rows in which proxies differ; then sites, ports, other ingresses and certificates.
    pub rows: Vec<AccessRow>,
    /// What the rows do not show.
    pub notes: Vec<AccessNote>,
    /// The agent of the query, if the queried proxy knows none of that name. The rows then show what would apply to an
    /// agent that connects under it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub unknown_agent: Option<String>,
    /// Which proxies have answered. One whose rows were truncated is also missing, with the reason `too_large`.
    pub coverage: Coverage,
}

/// A permitted way to a target, with its rules and its proxies.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AccessRow {
    /// Who reaches what.
    #[serde(flatten)]
    pub path: AccessPath,
    /// Each rule that permits it at the queried proxy, or else at one of `only_at`.
    pub rules: Vec<AccessRule>,
    /// The proxies that have the row. Empty if all that have answered have it.
    pub only_at: Vec<String>,
    /// The proxies that lack the row.
    pub not_at: Vec<String>,
}

/// A way from some clients to a target. It has nothing that is specific to the host of a proxy.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AccessPath {
    /// The kind of `via`.
    pub kind: EntranceKind,
    /// A site such as `shop.example.com/`, a port such as `tcp:2222`, an ingress such as `socks5 ingress`, or
    /// `certificate`.
    pub via: String,
    /// A principal, a group, a pattern, or `anyone` for clients without a principal of their own.
    pub who: String,
    /// A name, a pattern, two patterns with ` & ` that must both match, or `(any)`. Empty for a redirect.
    pub agent: String,
    /// In the same form, or the URL of a redirect.
    pub target: String,
    /// All conditions of the ingress: those of `protected_by` in `GET /api/v1/sites`, `sso` and `open_preflight`.
    pub needs: Vec<String>,
}

/// How a client arrives at a proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum EntranceKind {
    /// At a site.
    Site,
    /// At a `tcp` or `udp` ingress.
    Port,
    /// At an ingress at which it chooses the target.
    Ingress,
    /// At the port for nodes, with a certificate.
    Certificate,
}

/// A rule that permits a row.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AccessRule {
    /// `grant`, `default`, `trust`, `redirect`, or `sso` for an entry of a site's `auth.sso`.
    pub kind: String,
    /// The file and line of a grant, or its variable or flag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<String>,
    /// The set by which the grant names the principal, as in `@developers`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub set: Option<String>,
}

/// Something that the rows do not show.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct AccessNote {
    /// The subject, such as `groups` or `denied`. Later versions may add kinds.
    pub kind: String,
    /// The note as a text.
    pub text: String,
}
