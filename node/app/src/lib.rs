//! The composition root: starts a node with its settings, reloads it, and shuts it down in order. It also serves
//! health, metrics and the admin API.
//!
//! An embedding program starts its nodes here too, so this crate must not know the process: arguments, signals,
//! threads and the terminal belong to `mesh-cli`.

#![allow(
    missing_docs,
    reason = "most items are public only for other crates of the workspace"
)]

pub mod admin;
mod agent;
mod credentials;
mod enrol;
mod log_target;
mod proxy;
mod reload;
#[cfg(test)]
mod tests;

use std::net::SocketAddr;
use std::path::Path;
use std::sync::{Arc, LazyLock};

use axum::Router;
use mesh_agent::Agent;
use mesh_config::{RoleSpec, Settings};
use mesh_io::clock::WallClock;
use mesh_io::live::Live;
use mesh_io::net::{Network, SystemNetwork};
use mesh_io::tasks::Tasks;
use mesh_link::hooks::Hooks;
use mesh_link::observe::metrics::MetricsError;
use mesh_link::observe::problems;
use mesh_log::Log;
use mesh_proxy::Proxy;
use mesh_quic::random::Random;
use mesh_store::Store;
use prometheus::Registry;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use self::admin::{AdminError, DrainControl, Readiness};
pub use self::agent::AgentParts;
pub use self::enrol::report_expiry;
pub use self::enrol::{EnrolError, enrol};
pub use self::proxy::ProxyParts;
use self::reload::LiveChangeCheck;
pub use self::reload::{ChangeCheck, ReloadError, ReloadHandle};

/// The tokio runtimes that a node uses. A node starts no threads itself.
#[derive(Debug, Clone)]
pub struct Runtimes {
    /// One runtime for each shard. Use single-threaded runtimes: each is 1.5 times as fast as one with two
    /// workers.
    pub shards: Vec<Handle>,
    /// The runtime of the admin and metrics listeners. It is separate, so that scrapes and traffic do not delay
    /// each other.
    pub admin: Handle,
}

impl Runtimes {
    /// Uses the caller's runtime for everything.
    ///
    /// # Panics
    /// Panics outside of a tokio runtime.
    #[must_use]
    pub fn current() -> Self {
        Self {
            shards: vec![Handle::current()],
            admin: Handle::current(),
        }
    }
}

/// The dependencies of a node, beside its settings.
#[derive(Debug, Clone)]
pub struct Parts {
    /// The runtimes that the node uses.
    pub runtimes: Runtimes,
    /// The sockets and the resolver.
    pub network: Arc<dyn Network>,
    /// The source of randomness.
    pub random: Random,
    /// The clock that certificates are checked against.
    pub clock: WallClock,
    /// The application's hooks.
    pub hooks: Hooks,
    /// The store for tunnel resources, instead of the one in `[store]`. The proxy does not close it.
    pub store: Option<Arc<dyn Store>>,
    /// The log of the process, if the node may change its filter; `None` if the application owns the log.
    pub log: Option<Log>,
    /// The configuration as text, without secrets, for diagnosis over the admin API.
    pub config_text: String,
}

impl Parts {
    /// Uses the caller's runtime, the system's network and clock, and no hooks.
    ///
    /// # Panics
    /// Panics outside of a tokio runtime.
    #[must_use]
    pub fn current() -> Self {
        Self {
            runtimes: Runtimes::current(),
            network: Arc::new(SystemNetwork),
            random: Random::system(),
            clock: WallClock::system(),
            hooks: Hooks::default(),
            store: None,
            log: None,
            config_text: String::new(),
        }
    }
}

/// An error when a node starts. Nothing continues to run.
#[derive(Debug, thiserror::Error)]
pub enum BuildError {
    /// The proxy could not start.
    #[error(transparent)]
    Proxy(#[from] mesh_proxy::StartError),
    /// The agent could not start.
    #[error(transparent)]
    Agent(#[from] mesh_agent::StartError),
    /// The admin or metrics listener could not start.
    #[error(transparent)]
    Admin(#[from] AdminError),
    /// The metrics could not be registered.
    #[error("cannot register metrics: {0}")]
    Metrics(#[from] MetricsError),
}

/// A running node. All its listeners are bound.
#[derive(Debug)]
pub struct Bound {
    pub(crate) role: Role,
    registry: Registry,
    listeners: admin::ListenerControl,
    readiness: Readiness,
    log: Option<Log>,
    config_text: Arc<Live<String>>,
    change_check: LiveChangeCheck,
    servers: Tasks,
    stop_servers: CancellationToken,
    drain: DrainControl,
}

#[derive(Debug)]
pub(crate) enum Role {
    Proxy(Box<Proxy>),
    Agent(Box<Agent>),
}

/// Starts a node of either role, with its metrics and admin listeners.
///
/// # Errors
/// Returns a [`BuildError`] if the node cannot start.
pub async fn start(settings: Settings, parts: Parts) -> Result<Bound, BuildError> {
    start_with_socket(settings, parts, None).await
}

/// Like [`start`], and also serves the admin API at `default_socket` if it can.
#[doc(hidden)]
pub async fn start_with_socket(
    settings: Settings,
    parts: Parts,
    default_socket: Option<&Path>,
) -> Result<Bound, BuildError> {
    let Parts {
        runtimes,
        network,
        random,
        clock,
        hooks,
        store,
        log,
        config_text,
    } = parts;
    let registry = Registry::new();
    registry.register(mesh_os::host::process_metrics()?)?;
    // Binds before the role starts, so that a port in use is reported before anything runs.
    let mut listeners = admin::bind(settings.0.common(), &runtimes.admin).await?;
    if let Some(path) = default_socket {
        listeners.add_default_socket(path, &runtimes.admin);
    }
    let (role, readiness, node) = match settings.0.into_role() {
        RoleSpec::Proxy(spec) => {
            let parts = ProxyParts {
                network,
                random,
                clock,
                registry: registry.clone(),
                hooks,
                store,
                shards: runtimes.shards,
            };
            let proxy = Proxy::from_spec(*spec, parts.into(), true).await?;
            let readiness = Readiness::Proxy {
                phase: proxy.readiness(),
                start: proxy.starts(),
                is_isolated: proxy.isolation(),
                closure: proxy.closures(),
            };
            let node = admin::Node::Proxy(proxy.reporter());
            (Role::Proxy(Box::new(proxy)), readiness, node)
        }
        RoleSpec::Agent(spec) => {
            let parts = AgentParts {
                network,
                random,
                clock,
                registry: registry.clone(),
                hooks,
                shards: runtimes.shards,
            };
            let agent = Agent::from_spec(*spec, parts.into(), None)?;
            let readiness = Readiness::Agent(agent.connected());
            let node = admin::Node::Agent(agent.reporter());
            (Role::Agent(Box::new(agent)), readiness, node)
        }
    };
    let problems = problems::gauge(&registry)?;
    let control = listeners.control.clone();
    let stop_servers = CancellationToken::new();
    let drain = DrainControl::new();
    let config_text = Arc::new(Live::new(config_text));
    let change_check = Arc::new(Live::new(None));
    let observed = node.clone();
    let state = admin::ApiState {
        node: node.clone(),
        drain: drain.clone(),
        log: log.clone(),
        registry: registry.clone(),
        config_text: config_text.clone(),
        change_check: change_check.clone(),
    };
    // An agent without an admin listener needs no routes, and one process may run thousands of agents.
    let api = LazyLock::new(move || admin::api(state));
    if let Role::Proxy(proxy) = &role {
        proxy.set_admin_routes(Router::clone(&api));
    }
    let stop = stop_servers.clone();
    let shown = node.clone();
    let routes = move || Router::clone(&api).merge(admin::page(shown.clone(), stop.clone()));
    let mut servers = Tasks::new("admin listener");
    if let Some(log) = log.clone() {
        let stop = stop_servers.clone();
        let expiry = async move {
            stop.run_until_cancelled(log.expire_filters()).await;
        };
        servers.spawn_on(expiry, &runtimes.admin);
    }
    let stop = stop_servers.clone();
    let configured = control.clone();
    let watched = problems::watch(
        move || observed.problems(),
        problems,
        move || configured.has_any(),
    );
    let watched = async move {
        stop.run_until_cancelled(watched).await;
    };
    servers.spawn_on(watched, &runtimes.admin);
    listeners.serve(
        &mut servers,
        &runtimes.admin,
        admin::OpenRoutes::new(&registry, &readiness, &node),
        routes,
        &reload::RoleHandle::of(&role),
        &stop_servers,
    );
    Ok(Bound {
        role,
        registry,
        listeners: control,
        readiness,
        log,
        config_text,
        change_check,
        servers,
        stop_servers,
        drain,
    })
}

impl Bound {
    /// Returns the proxy, or `None` if the node is an agent.
    #[must_use]
    pub fn proxy(&self) -> Option<&Proxy> {
        match &self.role {
            Role::Proxy(proxy) => Some(proxy),
            Role::Agent(_) => None,
        }
    }

    /// Returns the agent, or `None` if the node is a proxy.
    #[must_use]
    pub fn agent(&self) -> Option<&Agent> {
        match &self.role {
            Role::Agent(agent) => Some(agent),
            Role::Proxy(_) => None,
        }
    }

    /// Returns the bound address of the admin listener, or `None` if it is a Unix socket or absent.
    #[must_use]
    pub fn admin_addr(&self) -> Option<SocketAddr> {
        self.listeners.admin_addr()
    }

    /// Returns the bound address of the metrics listener, if there is one.
    #[must_use]
    pub fn metrics_addr(&self) -> Option<SocketAddr> {
        self.listeners.metrics_addr()
    }

    /// Returns the readiness that `/readyz` reports.
    #[doc(hidden)]
    pub fn readiness(&self) -> Readiness {
        self.readiness.clone()
    }

    /// Returns the registry of the node's metrics.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.registry
    }

    /// Completes when a drain is requested over the admin API. The request can be cancelled until
    /// [`Bound::notice`] returns.
    pub async fn drain_requested(&self) {
        self.drain.requested().await;
    }

    /// Runs the first part of a requested drain: the node serves everything, but `/readyz` fails. Returns `false`
    /// if the drain was cancelled; nothing has changed then. Otherwise, call [`Bound::shutdown`] next.
    pub async fn notice(&mut self) -> bool {
        let deadline = self.drain.requested().await;
        match &mut self.role {
            Role::Proxy(proxy) => {
                proxy.set_drain_deadline(deadline);
                tokio::select! {
                    biased;
                    () = self.drain.cancelled() => {
                        proxy.cancel_notice();
                        return false;
                    }
                    () = proxy.notice() => {}
                }
            }
            Role::Agent(agent) => agent.set_drain_deadline(deadline),
        }
        let begun = self.drain.begin_requested().is_ok();
        if let (false, Role::Proxy(proxy)) = (begun, &mut self.role) {
            proxy.cancel_notice();
        }
        begun
    }

    /// Shuts the node down in order, within the drain deadline. Health and metrics are served until the end.
    /// Returns the number of streams that were cut at the deadline.
    pub async fn shutdown(mut self) -> u64 {
        self.drain.begin();
        let streams_cut = match self.role {
            Role::Proxy(proxy) => proxy.shutdown().await.streams_cut,
            Role::Agent(agent) => agent.shutdown().await,
        };
        self.stop_servers.cancel();
        self.servers.shutdown(admin::CLOSE_GRACE).await;
        streams_cut
    }
}
