//! Connects an agent to the targets that `agent.allow` permits.
//!
//! [`Targets`] does the checking, resolving and connecting, for agents and proxies alike. This module supplies it with
//! the agent's current config and the services that were discovered in Kubernetes ([`DialSettings`]), and enforces the
//! deadline of the dial. `serve.rs` and the HTTP relays call it for new connections. The checks of open streams use it
//! too, after a reload and at a request to resume.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_config::{AgentSpec, ServiceConfig};
use mesh_develop::kubernetes::port_choices;
use mesh_develop::remedy::{Installer, Remedy};
use mesh_io::net::{BoxFuture, Socket};
use mesh_link::flow::{FlowAddresses, TargetEnd};
use mesh_link::targets::Targets;
use mesh_proto::refusal::Reason;
use mesh_proto::target::{IpProtocol, Target};
use mesh_proto::wire::{Dial, Refused};
use tokio::time::{Instant, timeout_at};

use super::ServeContext;

/// A connection to a target, or to an HTTP relay in this process that forwards to the target.
///
/// There is a relay if developer sessions may intercept the target, or if `mesh share` rewrites its requests.
pub(super) struct TargetConnection {
    pub(super) socket: Box<dyn Socket>,
    /// The work of the relay. The owner must poll it while the socket is in use. It completes after the socket is
    /// dropped.
    pub(super) relay: Option<BoxFuture<'static, ()>>,
}

impl From<Box<dyn Socket>> for TargetConnection {
    fn from(socket: Box<dyn Socket>) -> Self {
        Self {
            socket,
            relay: None,
        }
    }
}

/// What an open connection has reached. It is kept so that the connection can be checked again later.
#[derive(Debug, Clone, Copy)]
pub(super) enum Reached {
    /// A target, with its network address if it has one.
    Target(Option<SocketAddr>),
    /// A listener in this process, which needs no rule in `agent.allow`.
    Embedded,
}

/// The address that the agent has dialled for a target, for the access log.
#[derive(Debug)]
pub(super) enum DialledAddress {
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

/// Returns the address that `targets` will dial for `target`, unless that is an unknown service.
fn configured_address(
    targets: &Targets<'_>,
    protocol: IpProtocol,
    target: &Target,
) -> Option<DialledAddress> {
    let address = targets.resolve_service(protocol, target).ok()?;
    Some(DialledAddress::Target(address.clone()))
}

/// Connects to a target, within `deadline` from `started`. It sets `dialled` also if it fails or is cancelled.
pub(super) async fn connect_target(
    context: &ServeContext,
    target: &Target,
    started: Instant,
    deadline: Duration,
    dialled: &mut Option<DialledAddress>,
) -> Result<Box<dyn Socket>, Refused> {
    let settings = DialSettings::of_dial(context, IpProtocol::Tcp, target)?;
    let until = started + deadline;
    let targets = settings.targets(context);
    *dialled = configured_address(&targets, IpProtocol::Tcp, target);
    let socket = timeout_at(until, context.share.connect(&targets, target, until))
        .await
        .unwrap_or_else(|_| Err(timed_out(target, deadline)))?;
    if let Some(peer) = socket.peer_addr() {
        *dialled = Some(DialledAddress::Target(Target::Address(peer)));
    }
    // The target is reset unless forwarding ends in order.
    socket.set_reset_on_close(true);
    Ok(socket)
}

/// Like [`connect_target`], for a dial that carries no bytes.
pub(super) async fn probe_target(
    context: &ServeContext,
    target: &Target,
    started: Instant,
    deadline: Duration,
    dialled: &mut Option<DialledAddress>,
) -> Result<Box<dyn Socket>, Refused> {
    let settings = DialSettings::of_dial(context, IpProtocol::Tcp, target)?;
    let until = started + deadline;
    let targets = settings.targets(context);
    *dialled = configured_address(&targets, IpProtocol::Tcp, target);
    timeout_at(until, targets.probe(target, until))
        .await
        .map_err(|_| timed_out(target, deadline))?
        .map_err(Refused::from)
}

/// Like [`connect_target`], for UDP.
pub(super) async fn connect_flow(
    context: &ServeContext,
    target: &Target,
    started: Instant,
    deadline: Duration,
    dialled: &mut Option<DialledAddress>,
) -> Result<TargetEnd, Refused> {
    let settings = DialSettings::of_dial(context, IpProtocol::Udp, target)?;
    let targets = settings.targets(context);
    *dialled = configured_address(&targets, IpProtocol::Udp, target);
    let flow = timeout_at(started + deadline, targets.connect_flow(target))
        .await
        .map_err(|_| timed_out(target, deadline))??;
    *dialled = Some(DialledAddress::Flow(Box::new(flow.addresses())));
    Ok(flow)
}

/// Checks that an open connection to `target`, which has reached `peer`, would still be allowed. A listener in this
/// process and an exposed port always are, because they need no rule in `agent.allow`.
pub(super) async fn check_connected(
    context: &ServeContext,
    target: &Target,
    peer: Reached,
) -> Result<(), Refused> {
    let Reached::Target(peer) = peer else {
        return Ok(());
    };
    if is_exposed(context, target) {
        return Ok(());
    }
    let settings = DialSettings::now(context, IpProtocol::Tcp, target);
    Ok(settings.targets(context).check(target, peer).await?)
}

/// Returns whether `target` is a port on a developer's machine that a session offers as a service of this agent. Such a
/// port needs no rule in `agent.allow`.
pub(super) fn is_exposed(context: &ServeContext, target: &Target) -> bool {
    matches!(target, Target::Service(name) if context.develop.intercepts.exposed(name).is_some())
}

/// Refuses a dial that forbids aliases, if its target is the alias of a port that was discovered in Kubernetes.
///
/// An *alias* is a second service name of such a port, for example `db-5432` for the only port of `db`. A proxy forbids
/// aliases if only a pattern of the client's grants covers the target, or if a visitor of a site could use one to bypass
/// the login of the site for the first name.
pub(super) fn refuse_alias(
    context: &ServeContext,
    dial: &Dial,
    protocol: IpProtocol,
) -> Result<(), Refused> {
    if !dial.forbids_alias() {
        return Ok(());
    }
    let Target::Service(name) = &dial.target else {
        return Ok(());
    };
    let all = context.develop.kubernetes.services.now();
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

/// Returns the refusal for a dial whose deadline has passed.
pub(super) fn timed_out(target: &Target, deadline: Duration) -> Refused {
    let message = format!("{target} did not answer the agent within {deadline:?}");
    Refused::new(Reason::Timeout, &message)
}

/// A snapshot of the settings for one dial or check, which a reload during the dial does not change.
///
/// It owns the values that the result of [`Self::targets`] borrows.
pub(super) struct DialSettings {
    config: Arc<AgentSpec>,
    /// The dialled service, if it was discovered in Kubernetes and the config has no service of that name.
    discovered: Option<Box<ServiceConfig>>,
    /// The refusal for a dial that names a Kubernetes Service with several ports, of which none is the default.
    ambiguous: Option<Box<Refused>>,
}

impl DialSettings {
    /// Takes the snapshot for `target`. If several discovered ports have its name, it prefers one with `protocol`.
    pub(super) fn now(context: &ServeContext, protocol: IpProtocol, target: &Target) -> Self {
        let config = context.config();
        let mut discovered = None;
        let mut ambiguous = None;
        if let Target::Service(name) = target
            && config.services.iter().all(|own| own.name != *name)
        {
            let all = context.develop.kubernetes.services.now();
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
                    context.pool.name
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

    /// Like [`Self::now`], but refuses the name of a Kubernetes Service if it does not select one of the ports.
    fn of_dial(
        context: &ServeContext,
        protocol: IpProtocol,
        target: &Target,
    ) -> Result<Self, Refused> {
        let mut settings = Self::now(context, protocol, target);
        settings
            .ambiguous
            .take()
            .map_or(Ok(settings), |refused| Err(*refused))
    }

    /// Returns the connector that applies these settings. For a discovered service, it knows only that service.
    pub(super) fn targets<'a>(&'a self, context: &'a ServeContext) -> Targets<'a> {
        let discovered = self.discovered.as_deref();
        Targets {
            network: &context.pool.network,
            attempts: &context.attempts,
            allow: &self.config.allow,
            services: discovered.map_or(&self.config.services[..], std::slice::from_ref),
            workloads: &self.config.sessions.workloads,
            // The remaining fields only determine the wording of refusals, and what they may reveal.
            role: "the agent",
            name: &context.pool.name,
            list: Remedy::AllowOfPeer.name(),
            is_own_config: Installer::of_agent() == Installer::None,
            reveals_dns: true,
        }
    }
}
