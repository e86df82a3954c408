//! The types of the admin API with the fields of the first release.
//!
//! A new field would break programs that build or match these structs, so they never change. [`mesh_config::api::admin_api`] has
//! all fields. Both can parse the responses of every version.

use mesh_config::api::admin_api;
pub use mesh_config::api::admin_api::{
    AgentEnd, AgentState, AgentsQuery, ApiError, DrainRequest, ExplainRequest, Explanation,
    KickRequest, Kicked, LogLevel, LogLevelRequest, PeerFailure, ProxyStatus, RefusedDials,
    ServiceReport, ServiceSummary, Services, ServicesQuery, Step, StepState, StoreReport,
    StoredTunnel, StreamOrder, StreamReport, Streams, StreamsQuery, Traffic, TunnelChange,
    TunnelReport, TunnelRequest, Tunnels,
};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// Declares structs with some fields of their namesakes in [`admin_api`], and the conversions from those. A field
/// can name a function that converts its value.
macro_rules! subsets {
    ($(
        $(#[$attribute:meta])*
        $name:ident { $($(#[$field_attribute:meta])* $field:ident: $type:ty $(= $convert:ident)?,)* }
    )*) => {$(
        #[doc = concat!("The original fields of [`admin_api::", stringify!($name), "`].")]
        #[derive(Debug, Clone, PartialEq, Serialize, Deserialize, ToSchema)]
        $(#[$attribute])*
        pub struct $name {$(
            #[doc = concat!("See [`admin_api::", stringify!($name), "::", stringify!($field), "`].")]
            $(#[$field_attribute])*
            pub $field: $type,
        )*}

        impl From<admin_api::$name> for $name {
            fn from(full: admin_api::$name) -> Self {
                Self { $($field: $($convert)?(full.$field),)* }
            }
        }
    )*};
}

subsets! {
    Status {
        role: String,
        name: String,
        cluster: String,
        version: String,
        state: String,
        uptime_seconds: f64,
        problems: Vec<Problem> = convert_all,
        #[serde(skip_serializing_if = "Option::is_none", default)]
        proxy: Option<ProxyStatus>,
        #[serde(skip_serializing_if = "Option::is_none", default)]
        agent: Option<AgentStatus> = convert_some,
    }

    #[derive(Eq)]
    Problem {
        what: String,
        remedy: String,
    }

    AgentStatus {
        desired: usize,
        connected: usize,
        held: usize,
        dialling: usize,
        streams: i64,
    }

    Peer {
        name: String,
        group: String,
        generation: u64,
        epoch: u64,
        state: String,
        state_seconds: f64,
        addresses: Vec<String>,
        connection: Option<PeerConnection> = convert_some,
        routes: Option<u64>,
        last_error: Option<PeerFailure>,
    }

    PeerConnection {
        remote: String,
        age_seconds: f64,
        rtt_seconds: f64,
        streams: usize,
    }

    Route {
        agent: String,
        holders: Vec<RouteEntry> = convert_all,
    }

    #[schema(as = Holder)]
    RouteEntry {
        proxy: String,
        here: bool,
        reachable: bool,
        instances: Vec<String>,
        #[serde(skip_serializing_if = "Vec::is_empty", default)]
        sessions: Vec<SessionReport> = convert_all,
    }

    SessionReport {
        id: u64,
        remote: String,
        version: String,
        #[serde(skip_serializing_if = "Option::is_none", default)]
        proxy: Option<String>,
        age_seconds: f64,
        rtt_seconds: f64,
        #[serde(default)]
        instance: String,
        #[serde(default)]
        streams: usize,
        #[serde(default)]
        leaving: bool,
    }

    #[derive(Default)]
    Agents {
        agents: Vec<Agent> = convert_all,
        next: Option<String>,
    }

    Agent {
        name: String,
        state: AgentState,
        expected: bool,
        holders: Vec<RouteEntry> = convert_all,
        services: Vec<ServiceReport>,
        desired: Option<u32>,
        connected: Option<u32>,
        end: Option<AgentEnd>,
    }

    #[derive(Eq)]
    FleetAgent {
        name: String,
        state: AgentState,
        proxies: Vec<String>,
        #[serde(skip_serializing_if = "Option::is_none", default)]
        desired: Option<usize>,
        connected: usize,
        #[serde(skip_serializing_if = "Option::is_none", default)]
        since: Option<u64>,
        #[serde(skip_serializing_if = "Option::is_none", default)]
        reason: Option<String>,
        #[serde(skip_serializing_if = "Option::is_none", default)]
        why: Option<String>,
    }
}

/// Alias of [`PeerFailure`].
#[deprecated(note = "use `PeerFailure`")]
pub type Failure = PeerFailure;

/// Alias of [`RouteEntry`].
#[deprecated(note = "use `RouteEntry`")]
pub type Holder = RouteEntry;

/// Alias of [`StoredTunnel`].
#[deprecated(note = "use `StoredTunnel`")]
pub type TunnelForm = StoredTunnel;

/// Alias of [`AgentsQuery`].
#[deprecated(note = "use `AgentsQuery`")]
pub type AgentsAsk = AgentsQuery;

/// Alias of [`ServicesQuery`].
#[deprecated(note = "use `ServicesQuery`")]
pub type ServicesAsk = ServicesQuery;

/// Alias of [`ServiceSummary`].
#[deprecated(note = "use `ServiceSummary`")]
pub type Offer = ServiceSummary;

/// Alias of [`StreamsQuery`].
#[deprecated(note = "use `StreamsQuery`")]
pub type StreamsAsk = StreamsQuery;

pub(crate) fn convert_all<T, U: From<T>>(values: Vec<T>) -> Vec<U> {
    values.into_iter().map(U::from).collect()
}

fn convert_some<T, U: From<T>>(value: Option<T>) -> Option<U> {
    value.map(U::from)
}
