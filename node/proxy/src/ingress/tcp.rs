//! TCP ports, each of which forwards to one target of an agent.

use std::sync::Arc;

use mesh_core::api::kube;
use mesh_core::config::{AuthSpec, Backend, ClientNetworks, IngressProtocol};
use mesh_core::link::dial::EarlyBytes;
use mesh_io::net::Socket;
use mesh_io::tasks::when_woken;
use mesh_proto::actor::Actor;
use mesh_proto::refusal::Reason;
use tokio::time::Instant;

use super::tls::{ClientTls, ONLY_USERS, has_client_left};
use super::{Ingress, IngressError, ServeConnection, proxy_protocol};
use crate::context::metrics::outcomes::Outcome;

const LOG_TARGET: &str = "node::proxy::ingress::tcp";

pub(super) struct Server {
    ingress: Arc<Ingress>,
    /// The distance from the first port. The socket cannot report it, because a PROXY header replaces its addresses.
    offset: u16,
}

impl ServeConnection for Server {
    fn new(ingress: Arc<Ingress>) -> Result<Self, IngressError> {
        Ok(Self { ingress, offset: 0 })
    }

    fn for_port(self: &Arc<Self>, offset: u16) -> Arc<Self> {
        if offset == self.offset {
            return self.clone();
        }
        let ingress = self.ingress.clone();
        Arc::new(Self { ingress, offset })
    }

    async fn serve(self: Arc<Self>, socket: Box<dyn Socket>) {
        let peer = socket.peer_addr();
        // A reload can change the backend, but not the kind.
        let backend = if let IngressProtocol::Tcp(ports) = &self.ingress.settings().config.protocol
        {
            ports.backend(self.offset)
        } else {
            return;
        };
        if !admits(
            &self.ingress,
            "tcp",
            &self.ingress.settings().config.allow_from,
            &*socket,
        ) {
            return;
        }
        match self.ingress.accept_tls(socket).await {
            Ok((socket, client)) => {
                let identity = client.identity.as_ref();
                socket.set_reset_on_close(true);
                tokio::select! {
                    // A rejected client must not cause a dial.
                    biased;
                    why = when_woken(rejected(&self.ingress, &client, &backend)) => {
                        tracing::warn!(target: LOG_TARGET, listen = %self.ingress.name, ?peer, why, "ended a connection of a user");
                    }
                    () = forward_to(&self.ingress, None, &backend, socket, identity) => {}
                }
            }
            Err(error) if has_client_left(&error) => {}
            Err(error) => {
                tracing::info!(target: LOG_TARGET, listen = %self.ingress.name, ?peer, %error, "TLS with a user failed");
            }
        }
    }
}

/// Whether the peer is in `networks`. Otherwise this reports the refusal, and dropping the socket resets it.
pub(super) fn admits(
    ingress: &Ingress,
    kind: &str,
    networks: &ClientNetworks,
    socket: &dyn Socket,
) -> bool {
    let peer = socket.peer_addr();
    let is_admitted = networks.admits(peer.map(|peer| peer.ip()));
    if !is_admitted {
        socket.set_reset_on_close(true);
        ingress.count(kind, None, Some(Reason::NotAllowed));
        tracing::info!(target: LOG_TARGET, listen = %ingress.name, ?peer, error = "the address is not in allow_from", "refused a connection");
    }
    is_admitted
}

/// Completes with the reason when the client's certificate is denied, past its final end or of a former authority,
/// when it is no user's and the ingress has `auth.users`, or when it has none and the ingress has `auth`.
async fn rejected(ingress: &Ingress, client: &ClientTls, backend: &Backend) -> String {
    if client.certificate().is_some() {
        // The handshake may have begun before a reload.
        let settings = ingress.settings();
        if let AuthSpec::ClientCa(required) = &settings.config.auth
            && client.client_ca.as_ref() != Some(required)
            && !settings
                .tls
                .as_ref()
                .is_some_and(|tls| tls.verifies(client, required))
        {
            return "the client's certificate is not from the current auth.client_ca".to_owned();
        }
        drop(settings);
        // Boxed, so that connections without a certificate do not pay for its state.
        return Box::pin(revoked(ingress, client, backend)).await;
    }
    let mut changes = ingress.settings.changes();
    while ingress.settings().config.auth == AuthSpec::Open {
        changes.changed().await;
    }
    "the ingress has auth, and the client has presented no certificate".to_owned()
}

async fn revoked(ingress: &Ingress, client: &ClientTls, backend: &Backend) -> String {
    let proxy = &ingress.context.settings;
    let end = client
        .not_after
        .filter(|_| kube::is_target(&backend.target));
    let needs_user = async {
        let mut changes = ingress.settings.changes();
        while ingress.settings().config.auth != AuthSpec::Users {
            changes.changed().await;
        }
    };
    tokio::select! {
        biased;
        () = needs_user, if client.identity.is_none() => ONLY_USERS.to_owned(),
        why = ingress.denied(client) => why,
        why = proxy.kube_access_expired(end) => why,
    }
}

/// Dials the backend, and forwards the connection to its end. `site` is the label of a passthrough site.
pub(super) async fn forward_to(
    ingress: &Ingress,
    site: Option<&str>,
    backend: &Backend,
    mut socket: Box<dyn Socket>,
    identity: Option<&Actor>,
) {
    let (context, peer) = (&ingress.context, socket.peer_addr());
    // If an error occurs before the tunnel is open, the user receives a reset. An orderly end
    // would look like an empty response.
    socket.set_reset_on_close(true);
    let header = backend.send_proxy.map(|version| {
        let local = socket.local_addr().unwrap_or(ingress.address);
        proxy_protocol::encode(version, peer.map(|peer| (peer, local)))
    });
    let early = match header {
        None => EarlyBytes::of(&mut *socket),
        Some(Ok(header)) => EarlyBytes::of(&mut *socket).with_header(header),
        Some(Err(error)) => {
            tracing::warn!(target: LOG_TARGET, listen = %ingress.name, ?peer, %error, "cannot encode a PROXY header");
            return;
        }
    };
    let (actor, client) = (
        identity.unwrap_or(&ingress.anonymous),
        peer.map(|peer| peer.ip().to_canonical()),
    );
    let started = Instant::now();
    let count = |refused: Option<Reason>| {
        let metrics = &context.env.metrics;
        ingress.count(site.map_or("tcp", |_| "sites"), site, refused);
        if let Some(site) = site {
            let status = refused.map_or(200, Reason::http_status);
            let outcome = Outcome::of(status, refused, true, identity.is_none());
            metrics.site_request(site, status, outcome, started.elapsed());
        } else {
            ingress.record_outcome(refused, identity.is_none(), started.elapsed());
        }
    };
    let application = backend.application(site, ingress.context.router.cluster());
    let _slot = match ingress.take_slot(application).await {
        Ok(slot) => slot,
        Err(error) => {
            count(Some(Reason::Overloaded));
            tracing::info!(target: LOG_TARGET, listen = %ingress.name, ?peer, target = %backend.target, %error, "refused a connection");
            return;
        }
    };
    let dialled = context
        .router
        .dial_backend(
            backend,
            application,
            actor,
            client,
            ingress.entry(site),
            early,
        )
        .await;
    count(dialled.as_ref().err().map(|error| error.reason));
    match dialled {
        Ok((tunnel, trace)) => {
            if let Err(error) = ingress.forward(socket, tunnel).await {
                tracing::debug!(target: LOG_TARGET, listen = %ingress.name, ?peer, trace = %trace.id(), %error, "a connection failed");
            }
        }
        Err(error) => {
            tracing::info!(target: LOG_TARGET, listen = %ingress.name, ?peer, trace = %error.trace.id(), %error, "refused a connection");
        }
    }
}
