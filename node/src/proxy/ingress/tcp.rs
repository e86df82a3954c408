//! A port that forwards to one target of an agent.

use std::sync::Arc;

use super::{Ingress, IngressError, ServeConnection};
use crate::config::IngressKind;
use crate::dial::EarlyBytes;
use crate::net::Socket;
use crate::proxy::router::DialScope;

pub(super) struct Server {
    ingress: Arc<Ingress>,
}

impl ServeConnection for Server {
    fn new(ingress: Arc<Ingress>) -> Result<Self, IngressError> {
        Ok(Self { ingress })
    }

    async fn serve(self: Arc<Self>, socket: Box<dyn Socket>) {
        let context = &self.ingress.context;
        let peer = socket.peer_addr();
        // A reload can change the agent and the target, but not the kind.
        let IngressKind::Tcp { agent, target } = self.ingress.settings().config.kind.clone() else {
            return;
        };
        let (mut socket, identity) = match self.ingress.accept_tls(socket).await {
            Ok(accepted) => accepted,
            Err(error) => {
                tracing::info!(listen = %self.ingress.address, ?peer, %error, "TLS with a user failed");
                return;
            }
        };
        // If an error occurs before the tunnel is open, the user receives a reset. An orderly end
        // would look like an empty response.
        socket.set_reset_on_close(true);
        let principal = self.ingress.principal(identity.as_ref());
        let request = context.router.request(agent, target, principal, None);
        let trace = request.trace.id();
        let early = EarlyBytes::of(&mut *socket);
        let dialled = context
            .router
            .dial(&request, DialScope::Mesh, Some(early))
            .await;
        let refused = dialled.as_ref().err().map(|error| error.reason);
        context.env.metrics.ingress_dial("tcp", refused);
        match dialled {
            Ok(tunnel) => {
                tokio::select! {
                    biased;
                    forwarded = self.ingress.forward(socket, tunnel) => if let Err(error) = forwarded {
                        tracing::debug!(listen = %self.ingress.address, peer = ?peer, %trace, %error, "a connection failed");
                    },
                    why = context.settings.denied(identity.as_ref()) => {
                        tracing::warn!(listen = %self.ingress.address, ?peer, why, "ended a connection of a user");
                    }
                }
            }
            Err(error) => {
                tracing::info!(listen = %self.ingress.address, peer = ?peer, %trace, %error, "refused a connection");
            }
        }
    }
}
