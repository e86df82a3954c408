//! The kinds `socks5` and `connect`: their authentication and dials. `mesh_link::gateway` has the protocols.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mesh_config::{AgentSelector, Backend, GatewayProtocol, IngressAuth, IngressProtocol};
use mesh_io::http::connection::ConnectionState;
use mesh_io::http::refusal;
use mesh_io::net::Socket;
use mesh_io::slots::Slot;
use mesh_io::throttle::Throttle;
use mesh_link::dial::EarlyBytes;
use mesh_link::drain::Work;
use mesh_link::gateway::{self, Gateway, GatewayError, ProxyCredentials, TargetStream};
use mesh_proto::actor::Actor;
use mesh_proto::name::Cluster;
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::revocation::{AdmittedClient, CurrentStream, INGRESS_REMOVED};
use super::tls::{ClientTls, ONLY_USERS, has_client_left};
use super::{ConnectionPermit, Ingress, ServeConnection, shards, tcp};
use crate::access_log::logins::{LoginLog, RefusedLogin, Secret};
use crate::log_target;
use crate::router::stream::Stream;

/// The least time between two log lines about refused handshakes of one class.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct Server {
    ingress: Arc<Ingress>,
    protocol: GatewayProtocol,
    /// The kind of the ingress, as a label of metrics.
    kind: &'static str,
    /// By [`GatewayError::class`].
    refusals: Mutex<BTreeMap<&'static str, Throttle>>,
    refused_logins: LoginLog,
}

impl ServeConnection for Server {
    const ALPN: &[&[u8]] = &[b"http/1.1"];

    async fn serve(self: Arc<Self>, socket: Box<dyn Socket>, permit: ConnectionPermit) {
        let (ingress, peer) = (&self.ingress, socket.peer_addr());
        if !tcp::admits(ingress, self.kind, None, &*socket) {
            return;
        }
        let (socket, tls) = match ingress.accept_tls(socket).await {
            Ok(accepted) => accepted,
            Err(error) if has_client_left(&error) => return,
            Err(error) => {
                return self.report(peer, &GatewayError::Handshake(format!("TLS: {error}")));
            }
        };
        let client = Arc::new(GatewayClient {
            server: self.clone(),
            local: permit.local(),
            peer,
            tls,
            admitted: Mutex::default(),
            stream: CurrentStream::default(),
            slot: Mutex::default(),
            last_response: OnceLock::new(),
        });
        tokio::select! {
            // A denied certificate must not cause a dial.
            biased;
            why = ingress.revoked(&client.tls, || client.check()) => {
                tracing::warn!(target: log_target::INGRESS, listen = %ingress.address, ?peer, why, "ended a connection of a user");
            }
            () = gateway::serve(socket, &client, ingress.leaving()) => {}
        }
    }
}

impl Server {
    pub(super) fn new(ingress: Arc<Ingress>) -> Self {
        let is_socks = matches!(
            ingress.settings().config.protocol,
            IngressProtocol::Socks5(_)
        );
        let (protocol, kind) = if is_socks {
            (GatewayProtocol::Socks5, "socks5")
        } else {
            (GatewayProtocol::Connect, "connect")
        };
        Self {
            ingress,
            protocol,
            kind,
            refusals: Mutex::default(),
            refused_logins: LoginLog::new(kind),
        }
    }

    fn report(&self, peer: Option<SocketAddr>, error: &GatewayError) {
        self.ingress.count(self.kind, None, Some(error.reason()));
        let is_wrong = matches!(error, GatewayError::Credentials(_));
        if is_wrong || matches!(error, GatewayError::NoCredentials(_)) {
            self.refused_logins.record(&RefusedLogin {
                secret: Secret::wrong_if(is_wrong),
                client: peer.map(|peer| peer.ip()),
                listen: &self.ingress.name,
                site: None,
                trace: None,
            });
        }
        let due = self
            .refusals
            .lock()
            .entry(error.class())
            .or_insert(Throttle::every(LOG_INTERVAL))
            .record((), Instant::now());
        if let Some(suppressed) = due {
            tracing::info!(target: log_target::INGRESS, listen = %self.ingress.address, ?peer, %error, suppressed, "refused a connection");
        }
    }
}

/// One connection.
struct GatewayClient {
    server: Arc<Server>,
    local: SocketAddr,
    peer: Option<SocketAddr>,
    tls: ClientTls,
    /// The password of the last admitted request, which each reload checks again.
    admitted: Mutex<Option<Vec<u8>>>,
    stream: CurrentStream,
    /// Counts the connection for the target of its last request.
    slot: Mutex<Option<Slot>>,
    /// Makes a drain wait until the client has read the response after which the connection ends.
    last_response: OnceLock<Work>,
}

impl GatewayClient {
    /// Returns the client's principal under the current `auth`.
    fn actor(&self, password: &[u8]) -> Result<Actor, GatewayError> {
        let ingress = &self.server.ingress;
        let settings = ingress.settings();
        match &settings.config.auth {
            IngressAuth::Open => Ok(ingress.actor(None)),
            IngressAuth::Tokens(_) if password.is_empty() => Err(GatewayError::NoCredentials(
                "there is no token: send one of the ingress's tokens_file as the password for the proxy, as in a1:TOKEN@…",
            )),
            IngressAuth::Tokens(tokens) => match tokens.matches(password) {
                Some(name) => Ok(Principal::Token(name.clone()).into()),
                None => Err(GatewayError::Credentials(
                    "the token is not in the ingress's tokens_file: check that it was copied completely, and that the file of this proxy contains it",
                )),
            },
            // The handshake may have preceded a reload.
            IngressAuth::ClientCa(required) => {
                let tls = settings.tls.as_ref();
                let is_verified = self.tls.client_ca.as_ref() == Some(required)
                    || tls.is_some_and(|tls| tls.verifies(&self.tls, required));
                is_verified
                    .then(|| ingress.actor(self.tls.identity.as_ref()))
                    .ok_or(GatewayError::NotAllowed(
                        "the client has presented no certificate of the current auth.client_ca",
                    ))
            }
            IngressAuth::Users => {
                let user = self.tls.identity.clone();
                user.ok_or(GatewayError::NotAllowed(ONLY_USERS))
            }
            IngressAuth::Login(_) | IngressAuth::Sso(_) => Err(GatewayError::NotAllowed(
                "an ingress of this kind cannot check its auth",
            )),
        }
    }

    /// Checks that the connection may continue.
    fn check(&self) -> Result<(), String> {
        let ingress = &self.server.ingress;
        let mut client = AdmittedClient {
            address: self.peer.map(|peer| peer.ip()),
            tls: Some(&self.tls),
            ..AdmittedClient::default()
        };
        let Some(password) = self.admitted.lock().clone() else {
            return ingress.settings_for(&client).map(drop);
        };
        let admitted = ingress.current(self.local).and_then(|ingress| {
            let config = &ingress.settings().config;
            if let IngressAuth::Tokens(tokens) = &config.auth {
                client.token = tokens.find(&password).map(|(digest, _)| digest);
            }
            if let Some(keys) = config.protocol.gateway()
                && let Some(agents) = &keys.agents
                && let Some(stream) = self.stream.get()
                && !agents.matches(&stream.request.agent, ingress.context.router.cluster())
            {
                return Err("the ingress no longer leads to this agent".to_owned());
            }
            ingress.readmit(&client)
        });
        self.stream.check(&ingress.context, admitted)
    }
}

impl Gateway for GatewayClient {
    fn serves(&self, protocol: GatewayProtocol) -> bool {
        protocol == self.server.protocol
    }

    fn agents(&self) -> Option<AgentSelector> {
        let settings = self.server.ingress.settings();
        settings.config.protocol.gateway()?.agents.clone()
    }

    fn is_cluster(&self, name: &Cluster) -> bool {
        let proxy = &self.server.ingress.context.settings;
        *name == proxy.cluster || proxy.trust.contains(name)
    }

    fn needs_password(&self) -> bool {
        matches!(
            self.server.ingress.settings().config.auth,
            IngressAuth::Tokens(_)
        )
    }

    fn authenticate(&self, credentials: &ProxyCredentials) -> Result<(), GatewayError> {
        let ingress = &self.server.ingress;
        // A removed ingress gets no new `auth`.
        if ingress.removed.is_cancelled() {
            return Err(GatewayError::NotAllowed(INGRESS_REMOVED));
        }
        let now = ingress.context.env.clock.unix_time();
        if self.tls.not_after.is_some_and(|end| now > end) {
            return Err(GatewayError::NotAllowed(
                "the client's certificate has expired: connect again with a new one",
            ));
        }
        self.actor(&credentials.password)?;
        // As the name of an agent, the token would appear in the logs.
        if let IngressAuth::Tokens(tokens) = &ingress.settings().config.auth
            && tokens.matches(&credentials.user).is_some()
        {
            return Err(GatewayError::Credentials(
                "the user name is a token: write an agent or - there, as in a1:TOKEN@…",
            ));
        }
        *self.admitted.lock() = Some(credentials.password.clone());
        Ok(())
    }

    async fn dial(
        &self,
        agents: AgentSelector,
        target: Target,
    ) -> Result<TargetStream, GatewayError> {
        let (ingress, peer) = (&self.server.ingress, self.peer);
        let context = &ingress.context;
        let password = self.admitted.lock().clone().unwrap_or_default();
        let actor = self.actor(&password).inspect_err(|it| self.report(it))?;
        let (sticky, has_tls) = {
            let config = &ingress.settings().config;
            let keys = config.protocol.gateway();
            (keys.is_some_and(|keys| keys.sticky), config.has_tls())
        };
        let backend = Backend {
            sticky,
            ..Backend::chosen_by_client(agents, target)
        };
        let client = peer.map(|peer| peer.ip().to_canonical());
        let application = backend.application(None, context.router.cluster());
        *self.slot.lock() = None;
        let slot =
            ingress
                .take_slot(application, None)
                .await
                .map_err(|full| GatewayError::Target {
                    reason: Reason::Overloaded,
                    diagnosis: format!("cannot reach {}: {full}", backend.target).into(),
                    trace: None,
                });
        *self.slot.lock() = Some(slot.inspect_err(|it| self.report(it))?);
        let is_visitor = ingress.settings().config.auth == IngressAuth::Open
            && !client.is_some_and(|client| client.is_loopback());
        let dialled = context
            .router
            .dial_backend(
                &backend,
                application,
                &actor,
                client,
                ingress.entry(None),
                EarlyBytes::default(),
            )
            .await;
        let refused = dialled.as_ref().err().map(|error| error.reason);
        ingress.count(self.server.kind, None, refused);
        let (stream, _) = dialled.map_err(|error| {
            let trace = error.trace.id();
            tracing::info!(target: log_target::INGRESS, listen = %ingress.address, ?peer, %trace, %error, "refused a connection");
            GatewayError::Target {
                reason: error.reason,
                diagnosis: if is_visitor { refusal::text_for_visitors(trace).into()
                } else {
                    error.for_client()
                },
                trace: Some(trace),
            }
        })?;
        self.stream.set(&context.router, &stream);
        if self.is_about_to_leave() {
            self.last_response
                .get_or_init(|| context.lifecycle.gate.continued());
        }
        shards::set_home(context.shards.home_of(&stream));
        if !has_tls {
            shards::pin_to_home();
        }
        Ok(match stream {
            Stream::Tunnel(tunnel) => TargetStream::Tunnel(tunnel),
            Stream::Direct(socket) => TargetStream::Socket(Box::new(socket)),
        })
    }

    fn report(&self, error: &GatewayError) {
        self.server.report(self.peer, error);
    }

    fn is_about_to_leave(&self) -> bool {
        let lifecycle = &self.server.ingress.context.lifecycle;
        lifecycle.phase().is_leaving() || self.last_response.get().is_some()
    }

    async fn count_responses(&self, state: &ConnectionState) -> Infallible {
        self.server
            .ingress
            .context
            .lifecycle
            .count_responses(state)
            .await
    }
}
