//! How other crates add to an agent.
//!
//! By itself, an agent only connects to the targets that `agent.allow` permits. Whatever else answers to a name is a
//! [`Service`]: the signer, the APIs of developer sessions, a share, and the listeners of an embedding program.
//! [`Extensions`] collects the services, together with the few additions that have no name.
//!
//! An extension never decides the order of checks. `serve.rs` authorizes each dial before a service can accept it, and
//! also writes the access log, revokes connections and drains them.

mod request_error;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use certs::Renewed;
use mesh_api::admin_api::InterceptReport;
use mesh_config::{AgentSpec, MountedSecret, StateFile};
use mesh_io::changes::Watcher;
use mesh_io::live::Live;
use mesh_io::net::{BoxFuture, Socket};
use mesh_link::denied::Denials;
use mesh_link::quic::TunnelStream;
use mesh_pool::connections::ProxyConnectionHandle;
use mesh_proto::name::ServiceName;
use mesh_proto::target::Target;
use mesh_proto::wire::{Dial, Members, Refused};
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

pub use self::request_error::RequestError;
use crate::targets::{
    AllowListWording, DialledAddress, DiscoveredPorts, TargetConnection, TargetConnector,
};

/// The errors of the services that check their own health, by name.
pub type ServiceErrors = Live<BTreeMap<ServiceName, String>>;

/// What other crates add to one agent. They fill it once, before the agent starts any task.
pub struct Extensions {
    /// If several services offer a target, the first one gets its dials. All of them take precedence over the listeners
    /// of an embedding program, and over the services of the config.
    pub services: Vec<Arc<dyn Service>>,
    /// The agent spawns these in order, and drops them as the last step of its shutdown.
    pub tasks: Vec<BoxFuture<'static, ()>>,
    /// The agent reports these like the failures of its own health checks.
    pub service_errors: Arc<ServiceErrors>,
    /// The agent offers these beside the services of its config.
    pub discovered: Arc<DiscoveredPorts>,
    pub interceptor: Option<Box<dyn Interceptor>>,
    pub secret_store: Option<Box<dyn SecretStore>>,
    pub allow_list: AllowListWording,
}

impl Default for Extensions {
    fn default() -> Self {
        Self {
            services: Vec::new(),
            tasks: Vec::new(),
            service_errors: Arc::new(Live::new(BTreeMap::new())),
            discovered: Arc::new(Live::new(Vec::new())),
            interceptor: None,
            secret_store: None,
            allow_list: AllowListWording::OWN_CONFIG,
        }
    }
}

/// A TCP service in the agent's own process.
///
/// A service stays registered as long as the agent runs, and [`Self::offers`] follows the current config. For a dial,
/// the agent makes its own checks, and then calls [`Self::accept`] of a service that offers the target.
pub trait Service: Debug + Send + Sync {
    /// Returns whether `target` currently names this service. Each dial calls this, so it must not allocate.
    fn offers(&self, target: &Target) -> bool;

    /// Accepts or refuses an authorized dial. Returns `None` if the service has withdrawn the target meanwhile.
    fn accept(&self, dial: &Dial) -> Result<Option<Accepted<'_>>, Refused>;

    /// Whether the service itself checks the deny list at each request, to return the reason in its own protocol.
    ///
    /// If so, the agent passes it the dials of denied principals too.
    fn checks_deny_list(&self) -> bool {
        false
    }

    /// Returns the name under which the agent announces this to its proxies as an HTTP service, so that a site can
    /// lead to it.
    fn announced_name(&self) -> Option<ServiceName> {
        None
    }

    /// Called when the agent has started.
    fn on_started(&self) {}

    /// Called during a reload, before `new` replaces the current config.
    fn on_reload(&self, _new: &AgentSpec) {}
}

/// How a [`Service`] serves a dial. No variant allocates.
pub enum Accepted<'a> {
    /// The server reads and writes the dial's stream itself. Such a stream cannot resume, and the agent does not revoke
    /// it. The permit counts it towards a limit of the service.
    Stream(&'a dyn StreamServer, Option<SemaphorePermit<'a>>),
    /// The agent forwards to this in-memory connection, which needs no rule in `agent.allow`.
    Pipe(Box<dyn Socket>),
    /// The agent forwards to the connection that the relay opens, as long as `agent.allow` permits its target.
    Relay(&'a dyn Relay),
}

/// Serves the streams of [`Accepted::Stream`].
pub trait StreamServer: Sync {
    /// Returns the future that serves `stream` to its end. The agent has already answered the dial.
    fn serve<'a>(
        &'a self,
        dial: &Dial,
        connection: &ProxyConnectionHandle,
        stream: TunnelStream,
        permit: Option<SemaphorePermit<'a>>,
    ) -> BoxFuture<'a, ()>;
}

/// Observes, rewrites or redirects the traffic between a client and a target.
pub trait Relay: Sync {
    /// Connects a client to `target`. The arguments are those of [`TargetConnector::connect`].
    fn connect<'a>(
        &'a self,
        connector: &'a Arc<TargetConnector>,
        target: &'a Target,
        started: Instant,
        deadline: Duration,
        dialled: &'a mut Option<DialledAddress>,
    ) -> BoxFuture<'a, Result<TargetConnection, Refused>>;
}

/// The service of an agent that runs for nothing else, such as that of `mesh share`.
///
/// Proxies give such an agent public URLs, and refuse it if another process of its name is connected.
pub trait SoleService: Service {
    /// Returns the id by which proxies recognize the process, unless it should be a new one.
    fn instance(&self) -> Option<[u8; 16]>;

    /// Returns the refusal for a target that the service does not offer.
    fn refusal(&self, target: &Target) -> Refused;

    /// Called for each `Members` frame, which contains the URLs.
    fn on_members(&self, members: &Members);

    /// Called when a proxy refuses the agent, because another process has its name.
    fn on_name_in_use(&self);

    /// Whether the process is about to exit because of [`Self::on_name_in_use`].
    fn has_given_up(&self) -> bool;
}

/// Redirects the traffic of the agent's targets to developers.
///
/// An *intercept* takes the connections of a service, or some of its HTTP requests. An *exposed port* is a service that
/// exists only on a developer's machine, and so needs no rule in `agent.allow`.
pub trait Interceptor: Relay + Debug + Send {
    /// Whether the config permits intercepts. Only then do dials pass through [`Relay::connect`].
    fn is_enabled(&self) -> bool;

    /// Returns whether `name` is that of an exposed port.
    fn exposes(&self, name: &ServiceName) -> bool;

    /// Returns the names of all exposed ports.
    fn exposed_names(&self) -> Vec<ServiceName>;

    /// Returns a watcher of the starts and ends of intercepts and exposed ports.
    fn changes(&self) -> Watcher;

    /// Describes them for the admin API.
    fn reports(&self) -> Vec<InterceptReport>;

    /// Ends one on behalf of the operator. Returns whether it existed.
    fn end(&self, id: u64) -> bool;

    /// Waits for the tasks that outlive their connections. The agent calls this after it has cut all streams.
    fn join(&self) -> BoxFuture<'_, ()>;
}

/// Writes to the Secret from which the agent's files are mounted, because the files themselves are read-only.
pub trait SecretStore: Debug + Send + Sync {
    /// Saves a renewed certificate as the content of `file`.
    fn save_certificate<'a>(
        &'a self,
        secret: &'a MountedSecret,
        file: &'a StateFile,
        renewed: &'a Renewed,
    ) -> BoxFuture<'a, io::Result<()>>;

    /// Saves the deny list as the content of the file `mounted`.
    fn save_denials<'a>(
        &'a self,
        secret: &'a MountedSecret,
        mounted: &'a Path,
        denials: &'a Arc<Denials>,
    ) -> BoxFuture<'a, io::Result<()>>;
}
