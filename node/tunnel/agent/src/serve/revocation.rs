//! Ends open streams and UDP flows that a reload of the config no longer allows.
//!
//! A dial is checked when it arrives, but its stream can stay open for days. The task of each stream therefore polls
//! one of the futures here beside its forwarding. The future repeats the checks after each reload, and completes when
//! one fails. The task then drops the stream.
//!
//! A TCP stream outlasts its right by [`REPAIR_TIME`], unless its principal is denied or `agent.end_revoked` is set.
//! Flows end at once. A service that takes over its streams, such as the signer, has its own checks.

use std::fmt::Display;
use std::net::SocketAddr;
use std::time::Duration;

use mesh_config::listens_at;
use mesh_link::flow::FlowAddresses;
use mesh_link::{denied, revocation};
use mesh_proto::name::ServiceName;
use mesh_proto::target::{IpProtocol, Target};
use mesh_proto::wire::{Dial, Refused, TraceContext};
use tokio::time::timeout;

use super::ServeContext;
use crate::targets::DialSettings;

/// How long a stream continues without its right. An operator may have made a mistake in the config, over an ssh session
/// that is the only way to this host.
const REPAIR_TIME: Duration = Duration::from_secs(60);

/// What an open connection has reached. It is kept so that the connection can be checked again later.
#[derive(Debug, Clone, Copy)]
pub(super) enum Reached {
    /// A target, with its network address if it has one.
    Target(Option<SocketAddr>),
    /// A service in this process, which needs no rule in `agent.allow`.
    Pipe,
}

/// Why a stream is no longer allowed.
enum Loss {
    /// The deny list has its principal, or the program's authorizer has denied it.
    Denied(String),
    /// The config no longer allows its target.
    Removed(String),
}

/// Completes when the stream of `dial` must end. `peer` is what the stream is connected to.
pub(super) fn stream_revoked(
    context: &ServeContext,
    dial: &Dial,
    peer: &Reached,
) -> impl Future<Output = ()> {
    revoked(context, &dial.principal, &dial.trace, move || {
        denied::check_principal(&context.config(), &dial.principal).map_err(Loss::Denied)?;
        let authorizations = &context.pool.authorizations;
        authorizations
            .check_open(|| context.dial_info(dial))
            .map_err(Loss::Denied)?;
        context
            .targets
            .refuse_alias(dial, IpProtocol::Tcp)
            .map_err(|refused| Loss::Removed(refused.message))?;
        match peer {
            Reached::Target(peer) => check_target(context, &dial.target, *peer),
            Reached::Pipe => Ok(()),
        }
    })
}

/// Completes when the program's authorizer has denied `dial`. For the stream of a service that makes all other checks itself.
pub(super) async fn denied_by_program(context: &ServeContext, dial: &Dial) {
    let authorizations = &context.pool.authorizations;
    let check = || authorizations.check_open(|| context.dial_info(dial));
    let why = context.pool.config.first_error(check).await;
    revocation::log(&dial.principal, dial.trace, &why);
}

/// Like [`stream_revoked`], for a client of `service.listen`, which has no principal. It has connected to `local`.
pub(super) fn local_client_revoked(
    context: &ServeContext,
    service: ServiceName,
    local: Option<SocketAddr>,
    peer: Option<SocketAddr>,
) -> impl Future<Output = ()> {
    let has_local = move |listen: &SocketAddr| {
        local.is_none_or(|local| {
            [0, local.port()].contains(&listen.port()) && listens_at(listen.ip(), local.ip())
        })
    };
    revoked(context, &"service.listen", &None, move || {
        let config = context.config();
        if !config
            .sessions
            .listeners
            .get(&service)
            .is_some_and(has_local)
        {
            let why = format!("the service `{service}` no longer listens on this address");
            return Err(Loss::Removed(why));
        }
        check_target(context, &Target::Service(service.clone()), peer)
    })
}

/// Completes when `check` has failed for [`REPAIR_TIME`] without interruption, or fails in a way that does not wait.
async fn revoked(
    context: &ServeContext,
    principal: &(dyn Display + Sync),
    trace: &Option<TraceContext>,
    check: impl Fn() -> Result<(), Loss>,
) {
    loop {
        let loss = context.pool.config.first_error(&check).await;
        if let Loss::Removed(why) = &loss
            && !context.config().end_revoked
        {
            revocation::log_pending(principal, *trace, why, REPAIR_TIME);
        }
        // Boxed, so that the timer does not enlarge the task of every stream.
        if let Err(Loss::Denied(why) | Loss::Removed(why)) =
            Box::pin(wait_for_repair(context, &check)).await
        {
            return revocation::log(principal, *trace, &why);
        }
    }
}

/// Returns the result of `check` as soon as it passes or its loss does not wait, and otherwise after [`REPAIR_TIME`].
async fn wait_for_repair(
    context: &ServeContext,
    check: &impl Fn() -> Result<(), Loss>,
) -> Result<(), Loss> {
    let decided = context.pool.config.first_error(|| match check() {
        Err(Loss::Removed(_)) if !context.config().end_revoked => Ok(()),
        result => Err(result),
    });
    // A discovered service can return without a reload.
    timeout(REPAIR_TIME, decided)
        .await
        .unwrap_or_else(|_| check())
}

/// Completes when the agent would refuse the flow of `dial`, or would connect it to other addresses than `addresses`.
///
/// Besides reloads, it follows the discovered services. The client's next packet dials again.
pub(super) async fn flow_revoked(context: &ServeContext, dial: &Dial, addresses: FlowAddresses) {
    let check = || {
        denied::check_principal(&context.config(), &dial.principal)?;
        let settings = DialSettings::now(&context.targets, IpProtocol::Udp, &dial.target);
        settings
            .targets(&context.targets)
            .check_flow(&dial.target, &addresses)
    };

    let why = tokio::select! {
        biased;
        why = context.pool.config.first_error(check) => why,
        why = context.targets.discovered.first_error(check) => why,
    };
    revocation::log(&dial.principal, dial.trace, &why);
}

/// Checks, for a request to resume, that an open connection to `target`, which has reached `peer`, would still be
/// allowed. A service in this process and an exposed port always are, because they need no rule in `agent.allow`.
pub(super) async fn check_connected(
    context: &ServeContext,
    target: &Target,
    peer: Reached,
) -> Result<(), Refused> {
    let Reached::Target(peer) = peer else {
        return Ok(());
    };
    if context.is_exposed(target) {
        return Ok(());
    }
    let settings = DialSettings::now(&context.targets, IpProtocol::Tcp, target);
    Ok(settings
        .targets(&context.targets)
        .check(target, peer)
        .await?)
}

/// Checks an open TCP connection against the current `agent.allow`. An exposed port needs no rule there.
fn check_target(
    context: &ServeContext,
    target: &Target,
    peer: Option<SocketAddr>,
) -> Result<(), Loss> {
    if context.is_exposed(target) {
        return Ok(());
    }
    let settings = DialSettings::now(&context.targets, IpProtocol::Tcp, target);
    let checked = settings.targets(&context.targets).check_open(target, peer);
    checked.map_err(Loss::Removed)
}
