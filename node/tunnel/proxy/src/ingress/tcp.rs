//! TCP ports, each of which forwards to one target of an agent.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_api::kube;
use mesh_config::{Backend, IngressAuth, IngressProtocol, Site};
use mesh_io::net::Socket;
use mesh_link::dial::EarlyBytes;
use mesh_proto::actor::Actor;
use mesh_proto::refusal::Reason;
use tokio::time::Instant;

use super::revocation::{AdmittedClient, CurrentStream};
use super::tls::{ClientTls, has_client_left};
use super::{ConnectionPermit, Ingress, ServeConnection, proxy_protocol};
use crate::context::metrics::RequestEnd;
use crate::context::metrics::outcomes::Outcome;
use crate::log_target;

pub(super) struct Server {
    ingress: Arc<Ingress>,
    /// The distance from the first port. The socket cannot report it, because a PROXY header replaces its addresses.
    offset: u16,
}

impl ServeConnection for Server {
    fn for_port(self: &Arc<Self>, offset: u16) -> Arc<Self> {
        if offset == self.offset {
            return self.clone();
        }
        let ingress = self.ingress.clone();
        Arc::new(Self { ingress, offset })
    }

    async fn serve(self: Arc<Self>, socket: Box<dyn Socket>, permit: ConnectionPermit) {
        let peer = socket.peer_addr();
        // A reload can change the backend, but not the kind.
        let backend = if let IngressProtocol::Tcp(ports) = &self.ingress.settings().config.protocol
        {
            ports.backend(self.offset)
        } else {
            return;
        };
        if !admits(&self.ingress, "tcp", None, &*socket) {
            return;
        }
        match self.ingress.accept_tls(socket).await {
            Ok((socket, client)) => {
                let identity = client.identity.as_ref();
                socket.set_reset_on_close(true);
                let current = CurrentStream::default();
                let why = if is_of_former_authority(&self.ingress, &client) {
                    "the client's certificate is not from the current auth.client_ca".to_owned()
                } else {
                    let check = || self.check(permit.local(), peer, &client, &current);
                    let end = client
                        .not_after
                        .filter(|_| kube::is_target(&backend.target));
                    tokio::select! {
                        // A rejected client must not cause a dial.
                        biased;
                        why = self.ingress.revoked(&client, check) => why,
                        why = self.ingress.context.settings.kube_access_expired(end) => why,
                        () = forward_to(&self.ingress, None, &backend, socket, identity.unwrap_or(&self.ingress.anonymous), &current) => return,
                    }
                };
                tracing::warn!(target: log_target::INGRESS, listen = %self.ingress.name, ?peer, why, "ended a connection of a user");
            }
            Err(error) if has_client_left(&error) => {}
            Err(error) => {
                tracing::info!(target: log_target::INGRESS, listen = %self.ingress.name, ?peer, %error, "TLS with a user failed");
            }
        }
    }
}

impl Server {
    pub(super) fn new(ingress: Arc<Ingress>) -> Self {
        Self { ingress, offset: 0 }
    }

    /// Checks that a connection may continue.
    fn check(
        &self,
        local: SocketAddr,
        peer: Option<SocketAddr>,
        tls: &ClientTls,
        current: &CurrentStream,
    ) -> Result<(), String> {
        let client = AdmittedClient {
            address: peer.map(|peer| peer.ip()),
            tls: Some(tls),
            ..AdmittedClient::default()
        };
        let ingress = self.ingress.current(local);
        // Each connection is checked before its dial. An anonymous one needs no copy of its principal for that.
        if let (Ok(ingress), None) = (&ingress, current.get())
            && ingress.settings_for(&client)?.config.auth == IngressAuth::Open
        {
            return Ok(());
        }
        let admitted = ingress.and_then(|ingress| ingress.readmit_at_port(&client, local.port()));
        current.check(&self.ingress.context, admitted)
    }
}

/// Whether the ingress and `site` admit the peer. Otherwise this reports the refusal, and dropping the socket resets it.
pub fn admits(ingress: &Ingress, kind: &str, site: Option<&Site>, socket: &dyn Socket) -> bool {
    let peer = socket.peer_addr();
    let client = peer.map(|peer| peer.ip());
    let checked = ingress
        .settings()
        .config
        .check_client(client)
        .and_then(|()| site.map_or(Ok(()), |site| site.check_client(client)));
    if let Err(why) = checked {
        socket.set_reset_on_close(true);
        ingress.count(kind, None, Some(Reason::NotAllowed));
        tracing::info!(target: log_target::INGRESS, listen = %ingress.name, ?peer, error = format!("the address is {why}"), "refused a connection");
    }
    checked.is_ok()
}

/// Whether a reload has removed the client's authority during its handshake.
fn is_of_former_authority(ingress: &Ingress, client: &ClientTls) -> bool {
    let settings = ingress.settings();
    let IngressAuth::ClientCa(required) = &settings.config.auth else {
        return false;
    };
    let tls = settings.tls.as_ref();
    client.certificate().is_some() && !tls.is_some_and(|tls| tls.verifies_open(client, required))
}

/// Dials the backend, and forwards the connection to its end. `site` is the label of a passthrough site.
pub async fn forward_to(
    ingress: &Ingress,
    site: Option<&str>,
    backend: &Backend,
    mut socket: Box<dyn Socket>,
    actor: &Actor,
    current: &CurrentStream,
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
            tracing::warn!(target: log_target::INGRESS, listen = %ingress.name, ?peer, %error, "cannot encode a PROXY header");
            return;
        }
    };
    let client = peer.map(|peer| peer.ip().to_canonical());
    let is_anonymous = actor.principal == ingress.anonymous.principal;
    let started = Instant::now();
    let count = |refused: Option<Reason>| {
        let metrics = &context.env.metrics;
        ingress.count(site.map_or("tcp", |_| "sites"), site, refused);
        if let Some(site) = site {
            let status = refused.map_or(200, Reason::http_status);
            let outcome = Outcome::of(status, refused, true, is_anonymous);
            metrics.site_request(site, RequestEnd::Status(status), outcome, started.elapsed());
        } else {
            ingress.record_outcome(refused, is_anonymous, started.elapsed());
        }
    };
    let application = backend.application(site, ingress.context.router.cluster());
    let _slot = match ingress.take_slot(application, client).await {
        Ok(slot) => slot,
        Err(error) => {
            count(Some(Reason::Overloaded));
            tracing::info!(target: log_target::INGRESS, listen = %ingress.name, ?peer, target = %backend.target, %error, "refused a connection");
            return;
        }
    };
    let entry = ingress.entry(site);
    let router = &context.router;
    let dial = router.dial_backend(backend, application, actor, client, entry, early);
    // A variable that is borrowed stays in the task until its scope ends, even after a move.
    let (tunnel, trace) = match dial.await {
        Ok((tunnel, trace)) => {
            current.set(router, &tunnel);
            (tunnel, trace)
        }
        Err(error) => {
            count(Some(error.reason));
            tracing::info!(target: log_target::INGRESS, listen = %ingress.name, ?peer, trace = %error.trace.id(), %error, "refused a connection");
            return;
        }
    };
    count(None);
    if let Err(error) = ingress.forward(socket, tunnel).await {
        tracing::debug!(target: log_target::INGRESS, listen = %ingress.name, ?peer, trace = %trace.id(), %error, "a connection failed");
    }
}
