//! The stable items of the internal crates. They are listed by name, because those crates also have items that
//! are public only for each other.

/// The HTTP listeners of a node. Both serve health and metrics. The admin listener is for operators, and also serves
/// the admin API and its page.
pub mod admin {
    pub use mesh_app::admin::{AdminError, DrainControl, DrainStateError};
}

/// The types of the admin API's requests and responses, which the command line prints.
pub mod admin_api {
    pub use mesh_api::admin_api::{
        Agent, AgentEnd, AgentState, AgentStatus, Agents, AgentsQuery, ApiError, ConfiguredService,
        ConnectedProxy, DrainRequest, Expiry, ExplainRequest, Explanation, FleetAgent,
        InterceptActivity, InterceptReport, KickRequest, Kicked, LogLevel, LogLevelRequest, Peer,
        PeerConnection, PeerFailure, Problem, ProblemKind, ProxyStatus, RefusedDials, Route,
        RouteEntry, ServiceReport, ServiceSummary, Services, ServicesQuery, SessionReport, Status,
        Step, StepState, StoreReport, StoredTunnel, StreamOrder, StreamReport, Streams,
        StreamsQuery, Traffic, TunnelChange, TunnelReport, TunnelRequest, Tunnels,
    };
}

/// The agent: dials out to proxies, and connects to the targets that they request.
pub mod agent {
    pub use mesh_agent::{Agent, Caller, ListenError, Listener, ServiceStream, StartError};
    pub use mesh_app::AgentParts;
    pub use mesh_pool::dialer::{DialRefused, Dialer, DialerError};
}

/// The composition root: starts a node with its settings, reloads it, and shuts it down in order.
pub mod app {
    pub use mesh_app::{Bound, BuildError, EnrolError, Parts, ReloadError, Runtimes, enrol, start};
}

/// The wall clock, for the validity of certificates. Timers use the monotonic clock, so that setting the wall
/// clock does not affect them.
pub mod clock {
    pub use mesh_io::clock::WallClock;
}

/// Loads the configuration from files, environment and flags, and validates it into [`config::Settings`].
pub mod config {
    pub use mesh_config::{
        AdminConfig, AdminListen, AgentConfig, Authorities, CommonConfig, ConfigError,
        ConfigErrors, Congestion, DuplicateNames, HttpProxy, IngressAuth, IngressConfig,
        IngressKind, IngressTls, InvalidDenyEntry, InvalidFilter, InvalidHttpProxy, Loaded,
        LogConfig, LogFormat, MetricsConfig, NodeConfig, Origin, Place, ProxyConfig, QuicConfig,
        Reloaded, Remedy, RenewalSettings, Role, RoleStartError, ServiceConfig, SessionsConfig,
        Settings, Sources, TokenTable, TransportMode, TransportSettings, TrustConfig,
        WebSocketListen, load, log_filter, schema,
    };

    /// The join file: an identity, its authority and the addresses of proxies in one file.
    pub mod join {
        pub use mesh_config::join::JoinFile;
    }

    /// Tokens that users present, and the files that contain them.
    pub mod secret {
        pub use mesh_config::secret::{
            TOKEN_CHARS_MAX, TOKEN_CHARS_MIN, TOKENS_FILE_BYTES_MAX, TOKENS_MAX, TokenFault,
            TokenTable, TokenTableErrors,
        };
    }
}

/// Hooks for applications that embed a node.
pub mod hooks {
    pub use mesh_link::hooks::{Authorizer, Connected, DialInfo, Hooks, OnConnect, OnFrame};
}

/// The log of a running node. Its level can be changed for a limited time, and its last lines are kept in memory.
pub mod log {
    pub use mesh_log::{Log, LogError};
}

/// Metrics of both roles, and helpers that create series.
pub mod metrics {
    pub use mesh_link::observe::metrics::{MetricsError, NodeMetrics, Registry, encode};
}

/// Sockets and name resolution, behind one trait.
pub mod net {
    pub use mesh_io::net::{
        BoxFuture, FlowSocket, Listener, Network, Socket, SystemNetwork, UdpBinding, UdpPath,
        resolve_address,
    };
}

/// The proxy accepts agents and users, and connects users to the targets of agents.
pub mod proxy {
    pub use mesh_app::ProxyParts;
    pub use mesh_proxy::{
        AgentConnection, Dialer, DialerError, DirectStream, DisconnectReason, DrainReport,
        InvalidQuery, Phase, Proxy, Reports, StartError, Stream,
    };

    /// Listeners for users.
    pub mod ingress {
        pub use mesh_proxy::IngressError;
    }

    /// Routes dial requests to connected streams.
    pub mod router {
        pub use mesh_proxy::{DialError, DialRequest};
    }

    /// Tunnels to other clusters.
    pub mod tunnels {
        pub use mesh_proxy::tunnels::{TunnelRunner, TunnelState};
    }
}

/// The QUIC layer ([`mesh_quic`]), set up with a node's config, credentials and state directory.
pub mod quic {
    pub use mesh_link::quic::{
        ClientConfig, CloseReason, ConnectError, Connection, ConnectionError, Endpoint, Incoming,
        ReadError, RecvStream, SendDatagramError, SendStream, StreamError, TunnelRecv, TunnelSend,
        TunnelStream, WriteError, stream,
    };
}

/// The store of tunnel resources: one trait with etcd's semantics, and two engines.
pub mod store {
    #[cfg(feature = "etcd")]
    pub use mesh_store::EtcdStore;
    pub use mesh_store::{
        Change, Clock, ENTRIES_MAX, Entry, EtcdUrl, Event, Freshness, InvalidStoreUrl,
        KEY_BYTES_MAX, Listing, Password, RedbLimits, RedbStore, Revision, Store, StoreError,
        StoreUrl, TTL_MAX, TlsFiles, Update, VALUE_BYTES_MAX, Watch, WatchedPrefix, open,
    };
}

/// The trusted clusters: the authorities of their proxies, and the targets that they may reach in this cluster. The
/// set can be replaced while connections are open.
pub mod trust {
    pub use mesh_link::trust::TrustChange;
}

/// A user's client: maintains one connection to a proxy, and dials over it with the user's identity.
pub mod user {
    pub use mesh_user::{
        AdminStream, ConnectError, ConnectErrorKind, ConnectFailure, DialError, Event, GaveUp,
        MoveReason, OnEvent, OnTransport, OtherIdentity, ReplaceReason, Request, StartError,
        TransportEvent, UserClient, UserConfig, UserDialer, UserParts,
    };

    /// Forwards local ports to targets of agents.
    pub mod forward {
        pub use mesh_user::forward::{BindError, Forwarder, Listening};
    }

    /// Parses forwards, `[BIND:]PORT:AGENT/TARGET` or `unix:/PATH:AGENT/TARGET`, and addresses of proxies.
    pub mod spec {
        pub use mesh_user::spec::{ForwardSpec, InvalidSpec, Local, proxy_address, remote};
    }
}
