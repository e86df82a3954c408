//! Replaces a connection over WebSocket by one over UDP to the same proxy.

use std::sync::Arc;

use mesh_proto::name::NodeName;
use mesh_proto::wire::{Members, ProxyHello};
use tokio::sync::{oneshot, watch};

use super::AgentContext;
use super::connect::{NewSession, connect};
use super::lease::Lease;
use crate::connect::{AddressUse, log_return};
use crate::net::BoxFuture;

/// The attempts of one connection to return to UDP. Dropping it ends them.
pub(super) struct UdpReturn {
    proxy: NodeName,
    advertised: watch::Sender<Vec<String>>,
    /// Completes when the proxy's hello has arrived over UDP.
    pub(super) connected: BoxFuture<'static, NewSession>,
    successor: oneshot::Sender<(NewSession, Lease)>,
}

impl UdpReturn {
    /// Tries the addresses that the proxy advertises, and those that were `dialled`.
    pub(super) fn new(
        context: Arc<AgentContext>,
        hello: &ProxyHello,
        dialled: Vec<String>,
        successor: oneshot::Sender<(NewSession, Lease)>,
    ) -> Self {
        let (advertised, latest) = watch::channel(Vec::new());
        let (proxy, epoch) = (hello.name.clone(), hello.epoch);
        let connected = Box::pin(async move {
            let attempt = || async {
                let mut addresses = latest.borrow().clone();
                addresses.retain(|address| !dialled.contains(address));
                addresses.extend_from_slice(&dialled);
                let connected =
                    connect(&context, &addresses, Some(&proxy), AddressUse::ReturnToUdp).await;
                let new = connected.inspect_err(|failed| tracing::debug!(%proxy, "cannot return to UDP: {}", failed.message)).ok()?;
                (new.hello.epoch >= epoch).then_some(new)
            };
            context.transports.return_to_udp(&proxy, attempt).await
        });
        Self {
            proxy: hello.name.clone(),
            advertised,
            connected,
            successor,
        }
    }

    /// Updates the advertised addresses.
    pub(super) fn members(&self, members: &Members) {
        if let Some(member) = members
            .members
            .iter()
            .find(|member| member.name == self.proxy)
        {
            self.advertised.send_replace(member.addresses.clone());
        }
    }

    /// Passes the lease to the new connection, so that the pool notices no change.
    pub(super) fn hand_over(self, new: NewSession, lease: Lease) {
        log_return(&self.proxy, &new.dialled.connection);
        // The receiver is in the same task.
        let _ = self.successor.send((new, lease));
    }
}
