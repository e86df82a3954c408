//! Connects an agent to the targets that `agent.allow` permits.
//!
//! [`Targets`] does the checking, resolving and connecting, for agents and proxies alike. [`TargetConnector`] supplies
//! it with the agent's current config and the discovered services, and enforces the deadline of the dial. `serve.rs`
//! and the relays call it for new connections. The checks of open streams use it too, after a reload and at a request
//! to resume.

mod discovered;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use mesh_config::{AgentSpec, ServiceConfig};
use mesh_io::net::{BoxFuture, Socket};
use mesh_link::flow::{FlowAddresses, TargetEnd};
use mesh_link::targets::{AttemptLimits, Targets};
use mesh_pool::PoolContext;
use mesh_proto::refusal::Reason;
use mesh_proto::target::{IpProtocol, Target};
use mesh_proto::wire::{Dial, Refused};
use rustls_pki_types::ServerName;
use tokio::time::{Instant, timeout_at};

pub use self::discovered::{DiscoveredPort, DiscoveredPorts, all_services, port_choices};

/// The time to connect to a target where no dial has a deadline.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection to a target, or to an HTTP relay in this process that forwards to the target.
pub struct TargetConnection {
    pub socket: Box<dyn Socket>,
    /// The work of the relay. The owner must poll it while the socket is in use. It completes after the socket is
    /// dropped.
    pub relay: Option<BoxFuture<'static, ()>>,
}

impl From<Box<dyn Socket>> for TargetConnection {
    fn from(socket: Box<dyn Socket>) -> Self {
        Self {
            socket,
            relay: None,
        }
    }
}

/// The address that the agent has dialled for a target, for the access log.
#[derive(Debug)]
pub enum DialledAddress {
    /// The address of a connection. Until there is one, it is the target, or the address of the service in the config.
    Target(Target),
    /// The addresses of a flow. With two, the flow changes to the second one if the first one refuses its packets.
    Flow(Box<FlowAddresses>),
}

impl fmt::Display for DialledAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Target(target) => target.fmt(f),
            Self::Flow(addresses) => addresses.fmt(f),
        }
    }
}

/// How refusals refer to `agent.allow`, which depends on the tool that has installed the agent.
#[derive(Debug, Clone, Copy)]
pub struct AllowListWording {
    /// See [`Targets::list`].
    pub name: &'static str,
    /// See [`Targets::is_own_config`].
    pub is_own_config: bool,
}

impl AllowListWording {
    /// For an agent whose operator maintains its config.
    pub const OWN_CONFIG: Self = Self {
        name: "agent.allow in its config, as `mesh setup allow` does",
        is_own_config: true,
    };
}

/// Opens the connections of one agent to its targets.
///
/// It is the only way to a target that the agent gives to extensions, so `agent.allow` applies to them too. Each call
/// uses the config of its moment.
#[derive(Debug)]
pub struct TargetConnector {
    pool: Arc<PoolContext>,
    pub(crate) discovered: Arc<DiscoveredPorts>,
    allow_list: AllowListWording,
    /// Limits the unanswered TCP connection attempts to each target.
    attempts: AttemptLimits,
}

impl TargetConnector {
    pub(crate) fn new(
        pool: Arc<PoolContext>,
        discovered: Arc<DiscoveredPorts>,
        allow_list: AllowListWording,
    ) -> Self {
        Self {
            pool,
            discovered,
            allow_list,
            attempts: AttemptLimits::default(),
        }
    }

    /// Connects to a target, within `deadline` from `started`. It sets `dialled` also if it fails or is cancelled.
    pub fn connect(
        &self,
        target: &Target,
        started: Instant,
        deadline: Duration,
        dialled: &mut Option<DialledAddress>,
    ) -> impl Future<Output = Result<Box<dyn Socket>, Refused>> {
        // Not an `async fn`, whose state would hold the arguments a second time in the task of every stream.
        self.connect_with(target, started, deadline, dialled, open_directly)
    }

    /// Like [`Self::connect`], but `open` makes the connection. It receives the target and the end of the deadline.
    pub async fn connect_with(
        &self,
        target: &Target,
        started: Instant,
        deadline: Duration,
        dialled: &mut Option<DialledAddress>,
        open: impl AsyncFnOnce(&Targets<'_>, &Target, Instant) -> Result<Box<dyn Socket>, Refused>,
    ) -> Result<Box<dyn Socket>, Refused> {
        let settings = DialSettings::of_dial(self, IpProtocol::Tcp, target)?;
        let until = started + deadline;
        let targets = settings.targets(self);
        *dialled = configured_address(&targets, IpProtocol::Tcp, target);
        let socket = timeout_at(until, open(&targets, target, until))
            .await
            .unwrap_or_else(|_| Err(timed_out(target, deadline)))?;
        if let Some(peer) = socket.peer_addr() {
            *dialled = Some(DialledAddress::Target(Target::Address(peer)));
        }
        // The target is reset unless forwarding ends in order.
        socket.set_reset_on_close(true);
        Ok(socket)
    }

    /// Completes when the agent begins to shut down. A relay then closes its connection as soon as it is idle.
    pub fn leaving(&self) -> BoxFuture<'static, ()> {
        let mut leaving = self.pool.leaving.subscribe();
        Box::pin(async move {
            let _ = leaving.wait_for(Option::is_some).await;
        })
    }

    /// Like [`Self::connect`], for a dial that carries no bytes.
    pub(crate) fn probe(
        &self,
        target: &Target,
        started: Instant,
        deadline: Duration,
        dialled: &mut Option<DialledAddress>,
    ) -> impl Future<Output = Result<Box<dyn Socket>, Refused>> {
        self.connect_with(target, started, deadline, dialled, open_probe)
    }

    /// Like [`Self::connect`], for UDP.
    pub(crate) async fn connect_flow(
        &self,
        target: &Target,
        started: Instant,
        deadline: Duration,
        dialled: &mut Option<DialledAddress>,
    ) -> Result<TargetEnd, Refused> {
        let settings = DialSettings::of_dial(self, IpProtocol::Udp, target)?;
        let targets = settings.targets(self);
        *dialled = configured_address(&targets, IpProtocol::Udp, target);
        let flow = timeout_at(started + deadline, targets.connect_flow(target))
            .await
            .map_err(|_| timed_out(target, deadline))??;
        *dialled = Some(DialledAddress::Flow(Box::new(flow.addresses())));
        Ok(flow)
    }

    /// Returns the services of the config, and then the discovered ones.
    pub(crate) fn services(&self) -> Vec<ServiceConfig> {
        all_services(&self.pool.config(), &self.discovered.now())
    }

    /// Refuses a dial that forbids aliases, if its target is the alias of a discovered port.
    ///
    /// An *alias* is a second service name of such a port, for example `db-5432` for the only port of `db`. A proxy
    /// forbids aliases if only a pattern of the client's grants covers the target, or if a visitor of a site could use
    /// one to bypass the login of the site for the first name.
    pub(crate) fn refuse_alias(&self, dial: &Dial, protocol: IpProtocol) -> Result<(), Refused> {
        if !dial.forbids_alias() {
            return Ok(());
        }
        let Target::Service(name) = &dial.target else {
            return Ok(());
        };
        let all = self.discovered.now();
        let Some(found) = all.iter().find(|found| {
            found.alias.as_ref() == Some(name) && found.config.protocol.ip_protocol() == protocol
        }) else {
            return Ok(());
        };
        let has_port = name.as_str().len() > found.config.name.as_str().len();
        if dial.forbids_only_port_alias() && !has_port {
            return Ok(());
        }
        let message = format!(
            "`{name}` is an alias of `{}`, which a pattern does not cover: name one of the two in the grant, or give a host name of a wildcard site its own [[site]], with the same protection",
            found.config.name
        );
        Err(Refused::new(Reason::NotAllowed, &message))
    }
}

/// Returns the name for TLS with a target, from the value of a `Host` header.
pub fn server_name(host: &str) -> anyhow::Result<ServerName<'static>> {
    match Target::default_port(host, 443)? {
        Target::Address(address) => Ok(address.ip().into()),
        Target::Host { host, .. } => Ok(host.to_string().try_into()?),
        Target::Unix(_) | Target::Service(_) => Err(anyhow!("{host} is not a host")),
    }
}

/// Returns the refusal for a dial whose deadline has passed.
pub(crate) fn timed_out(target: &Target, deadline: Duration) -> Refused {
    let message = format!("{target} did not answer the agent within {deadline:?}");
    Refused::new(Reason::Timeout, &message)
}

async fn open_directly(
    targets: &Targets<'_>,
    target: &Target,
    until: Instant,
) -> Result<Box<dyn Socket>, Refused> {
    Ok(targets.connect(target, until).await?)
}

async fn open_probe(
    targets: &Targets<'_>,
    target: &Target,
    until: Instant,
) -> Result<Box<dyn Socket>, Refused> {
    Ok(targets.probe(target, until).await?)
}

/// Returns the address that `targets` will dial for `target`, unless that is an unknown service.
fn configured_address(
    targets: &Targets<'_>,
    protocol: IpProtocol,
    target: &Target,
) -> Option<DialledAddress> {
    let address = targets.resolve_service(protocol, target).ok()?;
    Some(DialledAddress::Target(address.clone()))
}

/// A snapshot of the settings for one dial or check, which a reload during the dial does not change.
///
/// It owns the values that the result of [`Self::targets`] borrows.
pub(crate) struct DialSettings {
    config: Arc<AgentSpec>,
    /// The dialled service, if it was discovered and the config has no service of that name.
    discovered: Option<Box<ServiceConfig>>,
    /// The refusal for a dial that names a discovered host with several ports, of which none is the default.
    ambiguous: Option<Box<Refused>>,
}

impl DialSettings {
    /// Takes the snapshot for `target`. If several discovered ports have its name, it prefers one with `protocol`.
    pub(crate) fn now(connector: &TargetConnector, protocol: IpProtocol, target: &Target) -> Self {
        let config = connector.pool.config();
        let mut discovered = None;
        let mut ambiguous = None;
        if let Target::Service(name) = target
            && config.services.iter().all(|own| own.name != *name)
        {
            let all = connector.discovered.now();
            let named = all.iter().filter_map(|found| found.named(name));
            discovered = named
                // `false` sorts first, so a port with `protocol` wins.
                .min_by_key(|service| service.protocol.ip_protocol() != protocol)
                .map(Box::new);
            if discovered.is_none()
                && let Some(remedy) = port_choices(&all, name)
            {
                let cause = format!(
                    "the agent {} offers no default port of `{name}`",
                    connector.pool.name
                );
                ambiguous = Some(Box::new(Refused::new(
                    Reason::BadTarget,
                    &format!("{cause}: {remedy}"),
                )));
            }
        }
        Self {
            config,
            discovered,
            ambiguous,
        }
    }

    /// Like [`Self::now`], but refuses the name of a discovered host if it does not select one of the ports.
    fn of_dial(
        connector: &TargetConnector,
        protocol: IpProtocol,
        target: &Target,
    ) -> Result<Self, Refused> {
        let mut settings = Self::now(connector, protocol, target);
        settings
            .ambiguous
            .take()
            .map_or(Ok(settings), |refused| Err(*refused))
    }

    /// Returns the targets that these settings permit. If the service was discovered, they include no other service.
    pub(crate) fn targets<'a>(&'a self, connector: &'a TargetConnector) -> Targets<'a> {
        let discovered = self.discovered.as_deref();
        Targets {
            network: &connector.pool.network,
            attempts: &connector.attempts,
            allow: &self.config.allow,
            services: discovered.map_or(&self.config.services[..], std::slice::from_ref),
            workloads: &self.config.sessions.workloads,
            // The remaining fields only determine the wording of refusals, and what they may reveal.
            role: "the agent",
            name: &connector.pool.name,
            list: connector.allow_list.name,
            is_own_config: connector.allow_list.is_own_config,
            reveals_dns: true,
        }
    }
}
