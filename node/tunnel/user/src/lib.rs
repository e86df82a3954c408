//! A user's client: maintains one connection to a proxy, and dials over it with the user's identity.
//!
//! The command line, developer sessions and an agent that enrols all use it. It must not know any of them, and it prints
//! nothing: the application receives each [`Event`].
//!
//! | file | contents |
//! |---|---|
//! | `candidates.rs` | which address to try next |
//! | `connect.rs` | one round of attempts at all addresses |
//! | `reconnect.rs` | maintains the connection: replaces it if it is lost, draining or silent |
//! | `replace.rs` | finds a better connection: with new credentials, or to a proxy that is not isolated |
//! | `near.rs` | finds a nearer proxy |
//! | `login_end.rs` | the end of a login by single sign-on |
//! | `connection.rs` | an accepted connection |
//! | `dialer.rs` | the handle with which the application opens streams |
//! | `dial.rs` | a stream to a target, with retries on other connections |
//! | `head_start.rs` | the first dial, which does not wait until the proxy has accepted the user |
//! | `detour.rs`, `spares.rs` | dials through other proxies if this one has no path to the agent; the connections for that |
//! | `resume.rs`, `resume/` | streams that continue on another path, and the reports of their pauses |
//! | `administer.rs`, `admin_request.rs` | a stream to the proxy's admin API; one request on such a stream |
//! | `event.rs`, `notice.rs` | the events that the application receives |
//! | `spec.rs` | parses forwards and addresses of proxies |
//! | `forward.rs`, `refusals.rs` | local ports that forward to targets; limits the reports of refusals |
//! | `forward/bind.rs` | opens the local side of a forward |
//! | `forward/socks.rs` | local ports whose clients name the target |
//! | `forward/udp.rs` | local UDP ports |
//! | `spec/forward.rs`, `forward/start.rs` | one forward, with its range of ports and its protocol; opens those ports |
//!
//! When a connection is replaced, resumable streams move to the new one, and the others continue on it.
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.

#![allow(
    missing_docs,
    reason = "most items are public only for other crates of the workspace"
)]

#[cfg(any(test, mesh_fuzz))]
#[macro_use]
#[path = "../../../fuzz/target_macro.rs"]
mod target_macro;

mod admin_request;
mod administer;
mod candidates;
mod connect;
mod connection;
mod detour;
mod dial;
mod dialer;
mod event;
pub mod forward;
mod head_start;
mod log_target;
mod login_end;
mod near;
mod notice;
mod reconnect;
mod refusals;
mod replace;
mod resume;
mod spares;
pub mod spec;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use certs::{Credentials, Identity, Kind};
use mesh_config::{QuicConfig, TransportSettings};
use mesh_io::clock::WallClock;
use mesh_io::live::Live;
use mesh_io::net::{Network, SystemNetwork};
use mesh_io::tasks::Tasks;
use mesh_link::connect::{CLOSE_GRACE, Transports};
pub use mesh_link::connect::{ConnectError, ConnectErrorKind};
use mesh_link::flow::NodePorts;
use mesh_link::observe::metrics::{MetricsError, NodeMetrics};
use mesh_link::program::LingeringStreams;
use mesh_link::quic::endpoint::{self, EndpointError, EndpointParts};
use mesh_link::quic::stall::StallBudget;
use mesh_proto::resume::ORIGIN_TIMEOUT;
use mesh_quic::keys::EndpointKeys;
use mesh_quic::random::Random;
use parking_lot::Mutex;
use prometheus::Registry;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

pub use self::admin_request::admin_request;
pub use self::administer::AdminStream;
use self::connection::UserConnection;
pub use self::dial::{DialError, Request};
pub use self::dialer::UserDialer;
pub use self::event::{
    ConnectFailure, Event, MoveReason, OnEvent, OnTransport, ReplaceReason, TransportEvent,
};
#[doc(hidden)]
pub use self::login_end::LoginEnd;
pub use self::notice::Notice;
use self::resume::Pauses;
pub use self::resume::UserStream;

/// The configuration of a user's client.
#[derive(Debug, Clone)]
pub struct UserConfig {
    /// The user's identity, and the trusted authority.
    pub credentials: Arc<Credentials>,
    /// The proxies to try, each as `host:port` or a URL. If a name has several addresses, each of them is tried.
    pub proxies: Vec<String>,
    /// Limits and timers.
    pub quic: QuicConfig,
    /// The longest that a proxy may take to answer a dial.
    pub dial_deadline: Duration,
    /// The longest that a dial waits for a connection to a proxy.
    pub wait_max: Duration,
    /// Whether to accept a proxy that is about to leave or isolated, for clients that need this proxy and not only a path.
    pub takes_leaving: bool,
}

impl UserConfig {
    /// Creates a configuration with defaults for all other fields.
    #[must_use]
    pub fn new(credentials: Arc<Credentials>, proxies: Vec<String>) -> Self {
        Self {
            credentials,
            proxies,
            quic: QuicConfig::default(),
            dial_deadline: Duration::from_secs(10),
            wait_max: Duration::from_secs(15),
            takes_leaving: false,
        }
    }
}

/// The dependencies of a client, beside its config.
#[derive(Clone)]
pub struct UserParts {
    /// The sockets and the resolver.
    pub network: Arc<dyn Network>,
    /// The source of randomness.
    pub random: Random,
    /// The clock that certificates are checked against.
    pub clock: WallClock,
    /// Called for each event of the connection. It runs on the client's task and must not block.
    pub on_event: OnEvent,
}

impl Default for UserParts {
    /// Uses the system's network and clock, and ignores events.
    fn default() -> Self {
        Self {
            network: Arc::new(SystemNetwork),
            random: Random::system(),
            clock: WallClock::system(),
            on_event: Arc::new(|_| {}),
        }
    }
}

impl fmt::Debug for UserParts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UserParts")
            .field("network", &self.network)
            .field("random", &self.random)
            .finish_non_exhaustive()
    }
}

/// An error when a client starts. Nothing continues to run.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The identity is not a user's.
    #[error(
        "this certificate is {0}, but a user certificate is required: issue one with `mesh certs issue user NAME`"
    )]
    NotAUser(Identity),
    /// The configuration has no proxies.
    #[error("no proxy is configured")]
    NoProxy,
    /// The TLS configuration is invalid.
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    /// The metrics could not be created.
    #[error("cannot create the metrics: {0}")]
    Metrics(#[from] MetricsError),
}

/// New credentials are those of another identity than the client's.
#[derive(Debug, thiserror::Error)]
#[error("the certificate is now that of {is}, not {was}: restart to change the identity")]
#[non_exhaustive]
pub struct OtherIdentity {
    /// The identity of the client.
    pub was: Identity,
    /// The identity in the new certificate.
    pub is: Identity,
}

/// Why the client stopped trying to connect: a further attempt cannot succeed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum GaveUp {
    /// Before the first connection, all proxies refused this identity or were not trusted.
    #[error("{0}")]
    Untrusted(String),
    /// The certificate of the user or of the authority is not valid any more.
    #[error("{0}")]
    Expired(String),
}

/// The state of the client.
#[derive(Debug, Clone)]
enum ClientState {
    Connecting,
    Connected(Arc<UserConnection>),
    Failed(GaveUp),
}

/// The state that all parts of a client share.
struct ClientContext {
    config: UserConfig,
    udp_ports: Arc<NodePorts>,
    /// The credentials for new connections. Those in `config` are the first.
    credentials: Live<Credentials>,
    network: Arc<dyn Network>,
    random: Random,
    clock: WallClock,
    on_event: OnEvent,
    on_transport: OnTransport,
    transports: Arc<Transports>,
    keys: EndpointKeys,
    metrics: NodeMetrics,
    budget: Arc<StallBudget>,
    resume_timeout: Mutex<Duration>,
    pauses: Pauses,
    head_start: head_start::HeadStart,
    detours: detour::Detours,
    spares: spares::Spares,
    lingering: Arc<LingeringStreams>,
    has_reached_limit: AtomicBool,
    prefers_near: AtomicBool,
    state: watch::Sender<ClientState>,
    /// Cancelled when the client ends, to cut all connections and streams.
    cut: CancellationToken,
}

impl ClientContext {
    /// Returns the dependencies of endpoints.
    fn endpoint_parts<'a>(&'a self, credentials: &'a Credentials) -> EndpointParts<'a> {
        EndpointParts {
            network: &*self.network,
            random: &self.random,
            credentials,
            config: &self.config.quic,
            keys: &self.keys,
            clock: &self.clock,
        }
    }

    fn report(&self, event: &Event) {
        let is_failure = matches!(event, Event::Lost { .. } | Event::Unreachable { .. });
        if !is_failure || self.ended_login().is_none() {
            (self.on_event)(event);
        }
    }

    /// Returns the message if a login by single sign-on has ended. The client then waits for new credentials: dials
    /// fail at once, resumable streams pause, and no event reports these consequences.
    fn ended_login(&self) -> Option<String> {
        LoginEnd::of(&self.credentials.now())?.passed(self.clock.unix_time())
    }
}

/// A user's client, which maintains a connection to a proxy. Dropping it cuts all streams immediately; use
/// [`UserClient::shutdown`] to also notify the proxy.
pub struct UserClient {
    context: Arc<ClientContext>,
    tasks: Tasks,
}

impl fmt::Debug for UserClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UserClient")
            .field("proxies", &self.context.config.proxies)
            .finish_non_exhaustive()
    }
}

impl UserClient {
    /// Starts a client on the caller's runtime. It connects in the background.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the configuration is invalid.
    pub fn start(config: UserConfig, parts: UserParts) -> Result<Self, StartError> {
        Self::start_with_transport(
            config,
            TransportSettings::default(),
            parts,
            Arc::new(|_| {}),
        )
    }

    /// Like [`UserClient::start`], with settings and events for the transport.
    ///
    /// # Errors
    /// Returns a [`StartError`] if the configuration is invalid.
    pub fn start_with_transport(
        config: UserConfig,
        transport: TransportSettings,
        parts: UserParts,
        on_transport: OnTransport,
    ) -> Result<Self, StartError> {
        let identity = config.credentials.identity();
        if identity.kind != Kind::User {
            return Err(StartError::NotAUser(identity.clone()));
        }
        Self::start_as_any_kind(config, transport, parts, on_transport)
    }

    /// Also for an agent that requests a certificate.
    #[doc(hidden)]
    pub fn start_as_any_kind(
        config: UserConfig,
        transport: TransportSettings,
        parts: UserParts,
        on_transport: OnTransport,
    ) -> Result<Self, StartError> {
        if config.proxies.is_empty() {
            return Err(StartError::NoProxy);
        }
        let metrics = NodeMetrics::new(&Registry::new())?;
        let quic = &config.quic;
        let context = Arc::new(ClientContext {
            udp_ports: NodePorts::new(metrics.flows.clone()),
            transports: Transports::new(
                Arc::new(transport),
                parts.network.clone(),
                parts.random.clone(),
                metrics.clone(),
            ),
            on_transport,
            credentials: Live::new(Credentials::clone(&config.credentials)),
            network: parts.network,
            on_event: parts.on_event,
            keys: EndpointKeys::random(&mut parts.random.generator()),
            random: parts.random,
            clock: parts.clock,
            budget: StallBudget::new(
                quic.stream_window_bytes,
                quic.buffer_bytes_max,
                metrics.cut_as_stalled.clone(),
            ),
            metrics,
            resume_timeout: Mutex::new(ORIGIN_TIMEOUT),
            pauses: Pauses::default(),
            head_start: head_start::HeadStart::default(),
            detours: detour::Detours::default(),
            spares: spares::Spares::default(),
            lingering: Arc::default(),
            has_reached_limit: AtomicBool::new(false),
            prefers_near: AtomicBool::new(!config.takes_leaving),
            state: watch::Sender::new(ClientState::Connecting),
            cut: CancellationToken::new(),
            config,
        });
        // All attempts do this, so an invalid configuration is reported now.
        endpoint::user_client_config(&context.endpoint_parts(&context.config.credentials))?;
        let mut tasks = Tasks::new("connection of a user");
        tasks.spawn(reconnect::run(context.clone()));
        tasks.spawn(spares::run(context.clone()));
        tasks.spawn_until(&context.cut, context.budget.clone().enforce());
        Ok(Self { context, tasks })
    }

    /// Sets how long later connections of a [`Forwarder`](forward::Forwarder) wait for a new path when theirs is lost; the
    /// default is 15 s. With zero, they are reset at once, like the streams of [`UserDialer::dial`].
    pub fn set_resume_timeout(&self, timeout: Duration) {
        *self.context.resume_timeout.lock() = timeout;
    }

    /// Sets whether the client measures the other proxies, and moves to one that is clearly nearer. By default it
    /// does, from a second after it has connected, unless [`UserConfig::takes_leaving`] is set.
    pub fn set_prefers_near(&self, prefers_near: bool) {
        let flag = &self.context.prefers_near;
        flag.store(prefers_near, Ordering::Relaxed);
    }

    /// Measures the other proxies now, and returns the address of one that is clearly nearer. The client stays.
    #[doc(hidden)]
    pub async fn nearer_proxy(&self) -> Option<std::net::SocketAddr> {
        let ClientState::Connected(current) = self.context.state.borrow().clone() else {
            return None;
        };
        let mut search = near::Search::new(&self.context, &current);
        Box::pin(search.nearest()).await?.udp()
    }

    /// Waits for a connection to a proxy, without a time limit.
    ///
    /// # Errors
    /// Returns [`GaveUp`] if the client has stopped trying.
    pub async fn connected(&self) -> Result<(), GaveUp> {
        let mut state = self.context.state.subscribe();
        let reached = state
            .wait_for(|state| !matches!(state, ClientState::Connecting))
            .await;
        match reached.as_deref() {
            Ok(ClientState::Failed(gave_up)) => Err(gave_up.clone()),
            Ok(ClientState::Connecting | ClientState::Connected(_)) | Err(_) => Ok(()),
        }
    }

    /// Whether a proxy has ever refused this client for a limit of connections.
    #[doc(hidden)]
    #[must_use]
    pub fn has_reached_limit(&self) -> bool {
        self.context.has_reached_limit.load(Ordering::Relaxed)
    }

    /// Completes when the client stops trying to connect.
    pub async fn gave_up(&self) -> GaveUp {
        let mut state = self.context.state.subscribe();
        if let Ok(ClientState::Failed(gave_up)) = state
            .wait_for(|state| matches!(state, ClientState::Failed(_)))
            .await
            .as_deref()
        {
            return gave_up.clone();
        }
        std::future::pending().await
    }

    /// Returns the name and the address of the proxy that new streams use, or `None` without a connection.
    #[must_use]
    pub fn proxy(&self) -> Option<(mesh_proto::name::NodeName, std::net::SocketAddr)> {
        match &*self.context.state.borrow() {
            ClientState::Connected(connection) => {
                Some((connection.proxy.clone(), connection.remote))
            }
            ClientState::Connecting | ClientState::Failed(_) => None,
        }
    }

    /// Returns a handle for dials. It does not keep the client alive.
    #[must_use]
    pub fn dialer(&self) -> UserDialer {
        UserDialer(self.context.clone())
    }

    /// Waits up to a minute for the delivery of streams that were shut down and dropped. Then closes all connections
    /// and notifies the proxies. Remaining streams are cut.
    pub async fn shutdown(mut self) {
        self.context.lingering.join().await;
        self.context.cut.cancel();
        self.tasks.shutdown(CLOSE_GRACE * 2).await;
    }
}

impl Drop for UserClient {
    fn drop(&mut self) {
        self.context.cut.cancel();
    }
}
