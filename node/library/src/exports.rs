//! The items of the internal crates that programs use.
//!
//! The documented ones are stable. The hidden ones are the types of their fields and methods, and what the tests of the
//! workspace need.

/// Starts a node, changes it, and shuts it down.
pub mod app {
    pub use mesh_app::{Bound, Parts, Runtimes, enrol, start};
}

/// What an [`Agent`](crate::Agent) returns.
pub mod agent {
    pub use mesh_agent::{Caller, ConnectionState, Listener};
}

/// What a [`Proxy`](crate::Proxy) returns.
#[cfg(feature = "proxy")]
pub mod proxy {
    pub use mesh_proxy::{Event, Events, Reports};
    #[doc(hidden)]
    pub use mesh_proxy::{InvalidQuery, Phase, tunnels};
}

/// Lets the program decide about agents and dials, and store certificates.
pub mod hooks {
    pub use mesh_link::hooks::{AgentInfo, Authorizer, Connected, DialInfo, HookError, Hooks};
}

/// Authorities and certificates.
pub mod certs {
    #[doc(hidden)]
    pub use certs::*;
    pub use certs::{
        Authority, Credentials, Csr, Identity, Issued, KeyKind, Kind, Renewed, Request, Signed,
        Validity,
    };
}

/// Names, targets, principals and grants. Each name parses from a string, and displays as one.
pub mod proto {
    pub use mesh_proto::grant::{Grant, Permission};
    pub use mesh_proto::name::{AgentRef, NodeName};
    pub use mesh_proto::principal::Principal;
    pub use mesh_proto::refusal::Reason;
    pub use mesh_proto::target::Target;
    #[doc(hidden)]
    pub use mesh_proto::*;
}

/// The settings of a node, from code or from files, environment and flags.
pub mod config {
    pub use mesh_config::join::JoinFile;
    #[doc(hidden)]
    pub use mesh_config::{
        AdminConfig, AdminListen, Authorities, ConfigError, Congestion, DuplicateNames, HttpProxy,
        IngressAuth, IngressTls, InvalidDenyEntry, LogConfig, LogFormat, MetricsConfig, Place,
        RenewalSettings, Role, ServiceConfig, SessionsConfig, TokenTable, TransportMode,
        TrustConfig, join, schema, secret,
    };
    pub use mesh_config::{
        AgentConfig, CommonConfig, ConfigErrors, IngressConfig, IngressKind, Loaded, NodeConfig,
        ProxyConfig, QuicConfig, Reloaded, Settings, Sources, TransportSettings, WebSocketListen,
        load,
    };
}

/// The documents of the admin API, which the reports of a proxy return.
pub mod admin_api {
    #[doc(hidden)]
    pub use mesh_api::admin_api::*;
    pub use mesh_api::admin_api::{AgentsQuery, Status};
}

/// Prometheus metrics.
pub mod metrics {
    pub use mesh_link::observe::metrics::{Registry, encode};
}

/// Sockets and name resolution, behind one trait that tests can replace.
pub mod net {
    pub use mesh_io::net::Network;
    #[doc(hidden)]
    pub use mesh_io::net::{
        BoxFuture, FlowSocket, Listener, Socket, SystemNetwork, UdpBinding, UdpPath,
    };
    pub use mesh_quic::Runtime as QuicRuntime;
}

/// The source of randomness, which tests can seed.
pub mod random {
    pub use mesh_quic::random::Random;
}

/// A user's client: maintains one connection to a proxy, and dials over it with the user's identity.
pub mod user {
    #[doc(hidden)]
    pub use mesh_user::{Event, GaveUp, MoveReason, Request, TransportEvent, spec};
    pub use mesh_user::{UserClient, UserConfig, UserDialer, UserParts};

    /// Forwards local ports to targets of agents.
    pub mod forward {
        pub use mesh_user::forward::Forwarder;
    }
}

#[doc(hidden)]
pub mod clock {
    pub use mesh_io::clock::WallClock;
}

#[cfg(feature = "proxy")]
#[doc(hidden)]
pub use mesh_store as store;
