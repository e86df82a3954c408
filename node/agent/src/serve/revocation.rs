//! Ends open streams and UDP flows that a reload of the config no longer allows.
//!
//! A dial is checked when it arrives, but its stream can stay open for days. The task of each stream therefore polls
//! one of the futures here beside its forwarding. The future repeats the checks after each reload, and completes when
//! one fails. The task then drops the stream.
//!
//! TCP streams end in this way only if `agent.end_revoked` is set. Flows always do. The services that the agent
//! implements itself, such as the signer, have their own checks.

use std::net::SocketAddr;

use mesh_link::flow::FlowAddresses;
use mesh_link::{denied, revocation};
use mesh_proto::target::{IpProtocol, Target};
use mesh_proto::wire::Dial;

use super::ServeContext;
use super::targets::{DialSettings, Reached, is_exposed, refuse_alias};

/// Completes when `agent.end_revoked` is set and the stream of `dial` is no longer allowed. `peer` is what the stream
/// is connected to.
pub(super) fn stream_revoked(
    context: &ServeContext,
    dial: &Dial,
    peer: &Reached,
) -> impl Future<Output = ()> {
    context.pool.config.first_error(move || {
        let config = context.config();
        if !config.end_revoked {
            return Ok(());
        }
        denied::check_principal(&config, &dial.principal)
            .and_then(|()| refuse_alias(context, dial).map_err(|refused| refused.message))
            .and_then(|()| match peer {
                Reached::Target(peer) => check_target(context, &dial.target, *peer),
                // A listener of the embedding application needs no rule in `agent.allow`.
                Reached::Embedded => Ok(()),
            })
            .map_err(|why| revocation::log(&dial.principal, dial.trace, &why))
    })
}

/// Like [`stream_revoked`], for a client of `service.listen`, which has no principal.
pub(super) fn local_client_revoked(
    context: &ServeContext,
    service: &Target,
    peer: Option<SocketAddr>,
) -> impl Future<Output = ()> {
    context.pool.config.first_error(move || {
        if !context.config().end_revoked {
            return Ok(());
        }
        check_target(context, service, peer)
            .map_err(|why| revocation::log(&"service.listen", None, &why))
    })
}

/// Completes when the agent would refuse the flow of `dial`, or would connect it to other addresses than `addresses`.
///
/// Besides reloads, it follows the services that are discovered in Kubernetes. `agent.end_revoked` only decides whether
/// the end is logged as a revocation. The flow ends in any case, and the client's next packet dials again.
pub(super) async fn flow_revoked(context: &ServeContext, dial: &Dial, addresses: FlowAddresses) {
    let check = || {
        denied::check_principal(&context.config(), &dial.principal)?;
        let settings = DialSettings::now(context, IpProtocol::Udp, &dial.target);
        settings
            .targets(context)
            .check_flow(&dial.target, &addresses)
    };

    let why = tokio::select! {
        biased;
        why = context.pool.config.first_error(check) => why,
        why = context.develop.kubernetes.services.first_error(check) => why,
    };
    if context.config().end_revoked {
        revocation::log(&dial.principal, dial.trace, &why);
    }
}

/// Checks an open TCP connection against the current `agent.allow`. A port that a developer session exposes needs no
/// rule there.
fn check_target(
    context: &ServeContext,
    target: &Target,
    peer: Option<SocketAddr>,
) -> Result<(), String> {
    if is_exposed(context, target) {
        return Ok(());
    }
    let settings = DialSettings::now(context, IpProtocol::Tcp, target);
    settings.targets(context).check_open(target, peer)
}
