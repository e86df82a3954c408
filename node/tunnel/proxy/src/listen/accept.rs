//! Accepts QUIC connections, authenticates their clients, and passes each connection to the server for its protocol.
//!
//! [`QuicAcceptor::run`] is the accept loop of one UDP endpoint. Connections over TCP arrive in [`super::websocket`],
//! which calls the other methods of the same acceptor. The limits are kept in [`Admission`].
//!
//! The client's ALPN protocol, called its [`Purpose`], selects the server: [`AgentServer`], [`UserServer`], or
//! [`Peers`] for the other proxies of this cluster. An [`Applicant`], which may only request a certificate, reaches
//! none of them.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use certs::{Identity, Kind};
use mesh_io::tasks::Tasks;
use mesh_link::connect::FrameStream;
use mesh_link::final_end;
use mesh_link::observe::metrics::{GaugeGuard, NodeMetrics};
use mesh_link::quic::driver::Connecting;
use mesh_link::quic::frames::FrameReader;
use mesh_link::quic::identity::{self, Purpose};
use mesh_link::quic::{CloseReason, Connection, ConnectionError, RecvStream, SendStream};
use mesh_proto::close::CloseCode;
use mesh_proto::denials::Scope;
use mesh_proto::principal::Principal;
use mesh_proto::transport_selection::PacketTransport;
use mesh_proto::wire::{AgentFrame, Open, PeerFrame};
use tokio::sync::OwnedSemaphorePermit;
use tracing::field::{Empty, display};
use tracing::{Instrument as _, Span};

use super::admission::Admission;
use super::applicants::Applicant;
use crate::clients::control::AgentServer;
use crate::clients::trusted;
use crate::clients::users::UserServer;
use crate::context::lifecycle::{Lifecycle, Phase};
use crate::context::metrics::{HandshakeRefusal, ProxyMetrics};
use crate::context::settings::ProxySettings;
use crate::log_target;
use crate::peers::Peers;

/// Takes a connection from its first packet to the server for its protocol. All endpoints of a proxy share one
/// acceptor.
///
/// A connection passes three steps:
///
/// 1. [`admit`](Self::admit) counts it towards `quic.connections_max`.
/// 2. [`authenticate`](Self::authenticate) completes the handshake, and checks the certificate against the deny list.
/// 3. [`serve`](Self::serve) counts it towards the limit of its identity, and runs its server.
///
/// A connection over a WebSocket takes step 2 before step 1.
#[derive(Debug)]
pub(crate) struct QuicAcceptor {
    pub(crate) settings: Arc<ProxySettings>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) metrics: Arc<ProxyMetrics>,
    pub(crate) node_metrics: NodeMetrics,
    pub(crate) admission: Arc<Admission>,
    pub(crate) agents: AgentServer,
    pub(crate) users: Arc<UserServer>,
    pub(crate) peers: Arc<Peers>,
}

/// A connection whose client has a valid certificate that is not denied.
pub(crate) struct AuthenticatedClient {
    pub(crate) connection: Connection,
    purpose: Purpose,
    holder: CertificateHolder,
}

/// The client, as its certificate describes it.
enum CertificateHolder {
    /// An agent, a user or a proxy with a regular certificate.
    Identity(Identity),
    /// A client that may only request a certificate. Boxed, because it is rare.
    Applicant(Box<Applicant>),
}

impl QuicAcceptor {
    /// Accepts the connections of one endpoint until it closes, and then waits for their tasks.
    ///
    /// Between two handshakes, every other task of the thread that has work gets a turn. A thread thus accepts as fast
    /// as its open connections leave it time for. Further clients wait in the endpoint's queue, and are refused if that
    /// takes too long.
    pub(crate) async fn run(self: Arc<Self>, endpoint: mesh_link::quic::Endpoint) {
        let mut tasks = Tasks::new("quic connection");
        loop {
            let incoming = tokio::select! {
                biased;
                incoming = endpoint.accept() => match incoming {
                    Some(incoming) => incoming,
                    None => break,
                },
                () = tasks.reap() => continue,
            };

            // Above the handshake rate, a client must first prove its address by answering a QUIC Retry.
            let admission = &self.admission;
            if !incoming.remote_address_validated() && !admission.allows_handshake() {
                self.metrics.handshakes_retried.inc();
                incoming.retry();
                continue;
            }

            if incoming.is_overdue() {
                admission.record_overload();
                self.metrics.refused(HandshakeRefusal::Overloaded);
                incoming.refuse();
                continue;
            }

            let remote = incoming.remote_address();
            let Some(slot) = self.admit(remote) else {
                incoming.refuse();
                continue;
            };

            // The handshake runs in a task of its own, because a slow one would otherwise delay the others.
            let acceptor = self.clone();
            let served = async move {
                let config = acceptor.settings.config();
                // A client may request a longer idle timeout, and gets at most `agent_idle_timeout_max`.
                let accepted = incoming
                    .accept_within(&(&config.common.quic).into(), config.agent_idle_timeout_max);
                // A long connection must not keep a replaced config in memory.
                drop(config);
                if let Some(client) = acceptor.authenticate(accepted, remote).await {
                    acceptor.serve(client).await;
                }
                drop(slot);
            };
            tasks.spawn(served.instrument(span(remote, PacketTransport::Udp)));
            tokio::task::yield_now().await;
        }
        tasks.join_all().await;
    }

    /// Counts a connection until the result is dropped. Returns `None` if the proxy is full or drains, and the caller
    /// must then refuse the connection. The metrics count both cases as `Overloaded`.
    pub(crate) fn admit(&self, remote: SocketAddr) -> Option<(OwnedSemaphorePermit, GaugeGuard)> {
        let permit = self.admission.try_connect();
        if permit.is_none() {
            tracing::warn!(
                target: log_target::PROXY,
                %remote, connections_max = self.admission.connections_max,
                "refused a connection: quic.connections_max is reached"
            );
        }
        let Some(permit) = permit.filter(|_| self.lifecycle.phase() != Phase::Draining) else {
            self.metrics.refused(HandshakeRefusal::Overloaded);
            return None;
        };
        Some((permit, GaugeGuard::new(&self.metrics.connections)))
    }

    /// Completes the handshake, and checks that the certificate suits the client's protocol and is not denied.
    ///
    /// Returns `None` if the client is refused. The refusal is then already logged and counted.
    pub(crate) async fn authenticate(
        &self,
        connecting: Result<Connecting, ConnectionError>,
        remote: SocketAddr,
    ) -> Option<AuthenticatedClient> {
        let timeout = self.settings.handshake_timeout();
        let (connection, purpose) = match handshake(connecting, timeout).await {
            Ok(connected) => connected,
            Err(HandshakeFailure { refusal, why }) => {
                self.metrics.refused(refusal);
                match refusal {
                    // These are warnings, because the client's operator believes its certificate to be valid, and must
                    // act.
                    HandshakeRefusal::Expired
                    | HandshakeRefusal::UnknownAuthority
                    | HandshakeRefusal::BadCertificate
                    | HandshakeRefusal::WrongKind
                    | HandshakeRefusal::Denied => tracing::warn!(
                        target: log_target::PROXY,
                        %remote, reason = refusal.as_str(), why,
                        "refused a connection: check that node's certificate with `mesh certs show`"
                    ),
                    // Any host on the network can cause these.
                    HandshakeRefusal::WrongProtocol
                    | HandshakeRefusal::NoCertificate
                    | HandshakeRefusal::Timeout
                    | HandshakeRefusal::Protocol
                    | HandshakeRefusal::Abandoned
                    | HandshakeRefusal::Duplicate
                    | HandshakeRefusal::Overloaded => {
                        tracing::info!(target: log_target::PROXY, %remote, reason = refusal.as_str(), why, "refused a connection");
                    }
                }
                return None;
            }
        };

        let own = &self.settings.cluster;
        let holder = match Applicant::of(&connection, own, self.agents.env.clock.unix_time()) {
            Some(applicant) => Ok(CertificateHolder::Applicant(Box::new(applicant))),
            None => identity::client(&connection, purpose, own).map(CertificateHolder::Identity),
        };
        let holder = match holder {
            Ok(holder) => holder,
            Err(error) => {
                self.metrics.refused(HandshakeRefusal::WrongKind);
                tracing::warn!(
                    target: log_target::PROXY,
                    %remote, reason = HandshakeRefusal::WrongKind.as_str(), %error,
                    "refused a connection: check that node's certificate with `mesh certs show`"
                );
                connection.close(
                    CloseCode::WrongKind.code().into(),
                    error.to_string().as_bytes(),
                );
                return None;
            }
        };

        if let Err(why) = self.settings.check_connection(&connection) {
            self.metrics.refused(HandshakeRefusal::Denied);
            tracing::warn!(target: log_target::PROXY, %remote, reason = HandshakeRefusal::Denied.as_str(), why, "refused a connection");
            if let CertificateHolder::Identity(identity) = &holder {
                self.remember_refusal(identity, &why);
            }
            // Boxed, so that accepted connections do not hold its memory.
            let ending = Box::pin(self.serve_denied(&connection, purpose, &holder));
            // The control stream is dropped after the close, so that the client receives the reason before the end of
            // the stream.
            let _control = tokio::time::timeout(timeout, ending).await;
            connection.close(CloseCode::Untrusted.code().into(), why.as_bytes());
            return None;
        }

        Some(AuthenticatedClient {
            connection,
            purpose,
            holder,
        })
    }

    /// Keeps the refusal of a user or an agent for `mesh explain`, the command that shows an operator why access fails.
    pub(crate) fn remember_refusal(&self, identity: &Identity, why: &str) {
        let principal = match identity.kind {
            Kind::User => Principal::User(identity.name.clone()),
            Kind::Agent => Principal::Agent(identity.name.clone()),
            Kind::Proxy => return,
        };
        self.users
            .router
            .refusals
            .record_connection(&principal, why);
    }

    /// Takes signed denials from a `denied` node, or ends the connections that this one was meant to replace.
    ///
    /// A node may have connected earlier with another certificate. If the same process now presents a denied one, its
    /// earlier connections must end too. Several processes can share a name, and only the hello identifies each, so
    /// this function reads the hello of the denied client.
    ///
    /// Returns the control stream if the client has opened one.
    async fn serve_denied(
        &self,
        denied: &Connection,
        purpose: Purpose,
        holder: &CertificateHolder,
    ) -> Option<(SendStream, RecvStream)> {
        let CertificateHolder::Identity(identity) = holder else {
            return None;
        };

        let connections = &self.agents.directory.connections;
        let links = &self.peers.links;
        let agent = self.agents.name_of(identity);
        // The connections of users are never ended here.
        if purpose == Purpose::User {
            return None;
        }

        let _waiting = self
            .admission
            .enter_denied(identity, &self.settings.cluster)?;
        let (send, mut recv) = denied.accept_bi().await.ok()?;
        let mut reader = FrameReader::default();
        let open = reader.next(&mut recv).await;
        if matches!(&open, Ok(Open::Control(open)) if open.is_for_denials()) {
            let mut stream = FrameStream { send, recv, reader };
            self.settings
                .denials
                .serve(&mut stream, Scope::Signed)
                .await;
            return Some((stream.send, stream.recv));
        }
        // A client that only checks its path sends no hello. Otherwise the `record_*_successor` functions find the
        // earlier connections of the process in the hello, and close them because `denied` is denied.
        if matches!(open, Ok(Open::Control(open)) if !open.is_check_only()) {
            if purpose == Purpose::Peer {
                if let Ok(PeerFrame::Hello(hello)) = reader.next(&mut recv).await {
                    trusted::record_peer_successor(&self.settings, links, &hello.profile, denied);
                }
            } else if let Ok(AgentFrame::Hello(hello)) = reader.next(&mut recv).await {
                trusted::record_agent_successor(
                    &self.settings,
                    connections,
                    &agent,
                    hello.instance,
                    denied,
                );
            }
        }
        Some((send, recv))
    }

    /// Completes if the client is the signer, and this proxy needs its deny list: its own is lost, or no peer has sent
    /// one within half of `proxy.join_deadline`. The list then arrives before the other clients are admitted.
    async fn needs_list_of(&self, holder: &CertificateHolder) {
        let is_signer = matches!(holder, CertificateHolder::Identity(identity)
            if identity.kind == Kind::Agent
                && self.settings.denial_scope(&self.agents.name_of(identity)) == Scope::All);
        if is_signer {
            if self.settings.has_lost_denials() {
                return;
            }
            let half = self.settings.config().join_deadline / 2;
            tokio::time::sleep_until(self.lifecycle.started + half).await;
            if !self.settings.has_peer_denials.is_cancelled() {
                return;
            }
        }
        std::future::pending::<()>().await;
    }

    /// Serves a connection until it ends.
    pub(crate) async fn serve(&self, client: AuthenticatedClient) {
        let AuthenticatedClient {
            connection,
            purpose,
            holder,
        } = client;
        let remote = connection.remote_address();
        let own = &self.settings.cluster;
        let _counted = self.node_metrics.count_connection(&connection);

        // A starting proxy makes clients wait until it has the deny lists and the shared config of its peers. Peers do
        // not wait, because they deliver both. `closure` is a reason to admit no client at all: if one remains after
        // the start, the connection is closed.
        if purpose != Purpose::Peer
            && (!self.settings.has_peer_denials.is_cancelled()
                || self.lifecycle.closure().is_some())
        {
            // Boxed, so that later connections do not hold its memory.
            Box::pin(async {
                tokio::select! {
                    biased;
                    () = self.needs_list_of(&holder) => {}
                    () = trusted::await_admission(&self.settings, &self.lifecycle, &connection) => {}
                }
            })
            .await;
            if connection.close_reason().is_some() {
                return;
            }
        }

        let identity = match holder {
            CertificateHolder::Identity(identity) => identity,
            CertificateHolder::Applicant(applicant) => {
                return Box::pin(self.serve_applicant(&connection, purpose, &applicant)).await;
            }
        };
        let span = Span::current();
        if identity.cluster != *own {
            span.record("cluster", display(&identity.cluster));
        }
        span.record(identity.kind.as_str(), display(&identity.name));

        let Some(_slot) = self.admission.enter(&identity, own) else {
            self.metrics.refused(HandshakeRefusal::Overloaded);
            let connections = self.admission.limit_of(&identity);
            tracing::warn!(
                target: log_target::PROXY,
                %remote, %identity, connections,
                "refused a connection: its identity has reached quic.connections_per_identity; check \
                 whether a client reconnects in a loop, or many processes share one certificate"
            );
            let why = format!(
                "this identity has too many connections here, {connections}: close some, or raise quic.connections_per_identity"
            );
            self.remember_refusal(&identity, &why);
            connection.close(CloseCode::Overloaded.code().into(), why.as_bytes());
            return;
        };

        // A certificate can state a final end (`--until`). Unlike an expiry, it also closes open connections.
        tokio::select! {
            biased;
            never = final_end::enforce(&connection, &self.agents.env.clock) => match never {},
            () = async {
                match purpose {
                    Purpose::Agent => self.agents.serve(connection, identity).await,
                    Purpose::User => self.users.serve(connection, identity.name).await,
                    // Boxed, because this future is larger than that of an agent, and most clients are agents.
                    Purpose::Peer => Box::pin(self.peers.serve(connection)).await,
                }
            } => {}
        }
    }
}

/// Creates the span of a connection. [`QuicAcceptor::serve`] adds the identity, so that each later log line has it.
pub(crate) fn span(remote: SocketAddr, transport: PacketTransport) -> Span {
    tracing::info_span!(
        target: log_target::PROXY,
        "conn",
        %remote,
        transport = transport.as_str(),
        claimed_remote = Empty,
        agent = Empty,
        cluster = Empty,
        user = Empty,
        proxy = Empty,
    )
}

struct HandshakeFailure {
    refusal: HandshakeRefusal,
    why: String,
}

/// Completes the QUIC handshake within `timeout`, and reads the client's purpose from the negotiated ALPN protocol.
async fn handshake(
    connecting: Result<Connecting, ConnectionError>,
    timeout: Duration,
) -> Result<(Connection, Purpose), HandshakeFailure> {
    let protocol_failure = |error: ConnectionError| HandshakeFailure {
        refusal: classify(&error),
        why: error.to_string(),
    };
    let connecting = connecting.map_err(protocol_failure)?;
    // Not `into_0rtt`: until its TLS Finished, the client is not authenticated, and nothing may be sent to it.
    let connection = tokio::time::timeout(timeout, connecting.established())
        .await
        .map_err(|_| HandshakeFailure {
            refusal: HandshakeRefusal::Timeout,
            why: format!("the handshake took longer than quic.handshake_timeout ({timeout:?})"),
        })?
        .map_err(protocol_failure)?;
    match identity::purpose(&connection) {
        Ok(purpose) => Ok((connection, purpose)),
        Err(error) => {
            connection.close(
                CloseCode::WrongKind.code().into(),
                error.to_string().as_bytes(),
            );
            Err(HandshakeFailure {
                refusal: HandshakeRefusal::WrongProtocol,
                why: error.to_string(),
            })
        }
    }
}

/// Maps the error of a handshake to the reason in logs and metrics.
fn classify(error: &ConnectionError) -> HandshakeRefusal {
    use CloseReason::{Aborted, AbortedByPeer, Local, Peer, Refused, Reset, TimedOut};
    use rustls::AlertDescription as Alert;
    match CloseReason::of(error) {
        Aborted(Some(Alert::NoApplicationProtocol)) => HandshakeRefusal::WrongProtocol,
        Aborted(Some(Alert::CertificateRequired)) => HandshakeRefusal::NoCertificate,
        Aborted(Some(Alert::CertificateExpired)) => HandshakeRefusal::Expired,
        Aborted(Some(Alert::UnknownCA)) => HandshakeRefusal::UnknownAuthority,
        // A missing key usage is reported as "unsupported", and a key that does not match the certificate as a
        // signature that cannot be "decrypted".
        Aborted(Some(
            Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateUnknown
            | Alert::AccessDenied
            | Alert::DecryptError,
        )) => HandshakeRefusal::BadCertificate,
        Aborted(_) | Local => HandshakeRefusal::Protocol,
        TimedOut => HandshakeRefusal::Timeout,
        Peer(_) | Refused | AbortedByPeer(_) | Reset => HandshakeRefusal::Abandoned,
    }
}
