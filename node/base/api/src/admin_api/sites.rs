//! The types of `GET /api/v1/sites`.

use serde::{Deserialize, Serialize};

use super::Expiry;

/// The query of `GET /api/v1/sites`.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::IntoParams))]
#[serde(deny_unknown_fields)]
#[cfg_attr(feature = "openapi", into_params(parameter_in = Query))]
pub struct SitesQuery {
    /// A host name selects the sites that serve it, which may have a wildcard. `5432`, `tcp:5432` and `udp:53` select
    /// the ingresses that have this port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
}

/// What the running config of a proxy publishes: `GET /api/v1/sites`
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SiteList {
    /// The name of the proxy.
    pub proxy: String,
    /// The sites, sorted by name and path.
    pub sites: Vec<SiteEntry>,
    /// The `tcp` and `udp` ingresses, in the order of the config.
    pub ports: Vec<SiteEntry>,
}

/// A site or a port.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SiteEntry {
    /// The host name of a site, or the address of a port, as in `0.0.0.0:5432` and `udp:0.0.0.0:5000-5009`.
    pub name: String,
    /// The path of a site, such as `/`. Absent for a port.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub path: Option<String>,
    /// Whether it works.
    pub state: SiteState,
    /// Whether the state is `ok` although no recent request or connection has tested it. The list of the whole mesh
    /// omits this field.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub is_untested: bool,
    /// Present if its config does not fit that of an agent.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub mistake: Option<SiteMistake>,
    /// The agent or the pattern in the config. Empty for a redirect.
    pub agent: String,
    /// The standby agent or the pattern in the config.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub standby: Option<String>,
    /// `in_use` or `missing`. Absent while a main agent and a standby are healthy.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub standby_state: Option<String>,
    /// `near`, if the nearest agents get the traffic.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub prefer: Option<String>,
    /// The target in the config. Empty for a redirect.
    pub target: String,
    /// The URL to which the site redirects.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub redirect_to: Option<String>,
    /// The target for plain HTTP requests to a passthrough site.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub http_target: Option<String>,
    /// Which clients the proxy admits.
    pub access: SiteAccess,
    /// Absent if clients connect without TLS.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub certificate: Option<SiteTls>,
}

/// Why an agent cannot serve a site or a port, although it offers the service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SiteMistake {
    /// What does not fit.
    pub what: String,
    /// How to correct it.
    pub remedy: String,
}

/// Whether a site or a port works. The faults are first, from the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum SiteState {
    /// It has no healthy agent.
    Unavailable,
    /// The proxy admits no client.
    Closed,
    /// Most of its recent requests or connections have failed.
    Failing,
    /// Its certificate is missing, not issued yet, or expired.
    NoCertificate,
    /// An agent is unhealthy, a standby is in use or missing, its certificate was not renewed, or it has begun to fail.
    Degraded,
    /// The proxy knows of no fault.
    Ok,
    /// The proxy does not monitor it, or has not sampled it yet. For the whole mesh also: it does not work at another
    /// proxy, and no recent request has tested it at this one.
    Unknown,
}

impl SiteState {
    /// Whether the fault can be that of the agent or the target, and thus concern the clients of all proxies.
    #[must_use]
    pub fn may_concern_all_proxies(self) -> bool {
        matches!(self, Self::Unavailable | Self::Failing)
    }
}

/// Which clients a proxy admits to a site or a port, through all its ingresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SiteAccess {
    /// That of the ingress that admits the most clients.
    pub level: AccessLevel,
    /// The protections of the ingresses that demand the least. Empty if the level is `public` or `closed`.
    pub protected_by: Vec<Protection>,
    /// Whether people log in by `auth.sso`. `protected_by` then has `forward_auth`, because its values are fixed.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub sso: bool,
    /// For people: how the protections combine, as in `tokens and allow_from, or users`, or why it is closed.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub detail: Option<String>,
}

/// How far a site or a port is exposed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum AccessLevel {
    /// Every client that reaches the proxy is admitted.
    Public,
    /// A client needs credentials, or an address in `allow_from`.
    Protected,
    /// It is served only on loopback addresses, and without another protection.
    Local,
    /// No client is admitted.
    Closed,
}

/// A condition that the clients of a site or a port must meet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum Protection {
    /// A token or a password of `auth.tokens_file`.
    Tokens,
    /// A certificate of `auth.client_ca`.
    ClientCa,
    /// The certificate of a user of the cluster.
    Users,
    /// The consent of the login service in `auth.forward_auth`, or a login by `auth.sso`.
    ForwardAuth,
    /// An address in `allow_from`.
    AllowFrom,
    /// A connection from the proxy's own host.
    Loopback,
}

/// The certificate that the clients of a site or a port receive.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct SiteTls {
    /// Whether it can be used.
    pub state: SiteTlsState,
    /// Whether the proxy orders it from an ACME authority.
    pub acme: bool,
    /// For a wildcard with `acme_on_demand`, the number of its names that have a certificate. A query with one of
    /// these names describes its certificate instead.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub on_demand: Option<usize>,
    /// Absent if there is no certificate, or if it is the proxy's own or the target's.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub expiry: Option<Expiry>,
    /// Why the last order has failed. With the state `valid`, that order was a renewal.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub error: Option<String>,
    /// When the proxy repeats the failed order, in RFC 3339.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub next_order: Option<String>,
}

/// The state of the certificate of a site or a port. The worst one is first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum SiteTlsState {
    /// No certificate covers the name, and the proxy orders none.
    Missing,
    /// The last order has failed, and there is no valid certificate.
    Failed,
    /// The certificate has expired.
    Expired,
    /// The first order has not ended yet.
    Pending,
    /// The certificate has not expired.
    Valid,
    /// The target presents its own certificate, which the proxy does not see.
    Passthrough,
}
