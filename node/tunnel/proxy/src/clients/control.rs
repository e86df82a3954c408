//! Serves the connection of one agent, from the hello to its end.
//!
//! The *control stream* is the first stream that an agent opens. On it, the two sides exchange hellos. The agent then
//! reports its services and its state, and the proxy sends the list of proxies and announces its drain. The bytes of
//! users travel on other streams, which the router opens.
//!
//! The acceptor in `listen/accept.rs` calls [`AgentServer::serve`] for each authenticated agent. A proxy of another
//! cluster connects in the same way, and counts as an agent that has the name of its cluster.
//!
//! | file | contents |
//! |---|---|
//! | `hello.rs`, `error.rs` | the exchange of hellos, which registers the connection; its errors |
//! | `registered.rs` | the event loop of a registered connection |
//! | `members.rs` | the list of proxies that the agent receives |
//! | `clones.rs` | detects several processes with one agent's identity |
//! | `share.rs` | the URLs of a *share*, the temporary agent that `mesh share` runs |

mod clones;
mod error;
mod hello;
mod members;
mod registered;
mod share;

use std::sync::Arc;

use certs::Identity;
use mesh_io::changes::Watcher;
use mesh_io::tasks::Tasks;
use mesh_link::connect::Fingerprint;
use mesh_link::final_end;
use mesh_link::hooks::Connected;
use mesh_link::quic::frames::FrameReader;
use mesh_link::quic::{Connection, RecvStream, SendStream};
use mesh_proto::close::CloseCode;
use mesh_proto::name::{AgentName, NodeName};
use mesh_proto::wire::Member;
use mesh_proto::wire::denials::DenialStatus;
use mesh_proto::wire::members::CertificateWait;

use self::error::HelloError;
use super::check;
use crate::context::disconnect::DisconnectReason;
use crate::context::environment::Environment;
use crate::context::lifecycle::{Lifecycle, Phase};
use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;
use crate::directory::agent_connection::AgentConnection;
use crate::directory::members::SharedMembership;
use crate::directory::route_tables::RouteGuard;
use crate::log_target;
use crate::router::Router;
use crate::site_certificates::SiteCertificates;

/// The control stream of a registered agent, and what the proxy has sent on it. Only the connection's task uses it.
struct ControlStream {
    send: SendStream,
    recv: RecvStream,
    reader: FrameReader,
    /// All proxies of the mesh as of the last list that was sent, ordered by name.
    sent_members: Vec<Member>,
    /// The certificate of this proxy that the agent knows of.
    sent_certificate: Fingerprint,
    /// The status of the deny list that the agent knows of.
    sent_denials: DenialStatus,
    /// The route that announces the agent to peers. `None` once the agent has sent `Leaving`.
    route: Option<RouteGuard>,
    /// The agent has sent a `Leaving` that stops new dials. The proxy owes it a `Released`, which it sends when the
    /// agent has answered all earlier dials.
    awaits_release: bool,
    /// The name of the agent, if it is a share.
    share: Option<AgentName>,
    /// Why a URL of the share has no certificate yet, as last reported to the agent.
    sent_wait: Option<CertificateWait>,
    /// Changes of the sites' certificates. A share receives an HTTPS URL only once its host has a certificate.
    site_certificates: Watcher,
    /// Set while other processes use this agent's identity. Boxed, because few connections have it.
    cloned: Option<Box<clones::Cloned>>,
}

/// Serves the connections of agents, and those of the proxies of other clusters.
///
/// One server is shared by all connections, and has no state of its own. For each connection, [`Self::serve`] calls
/// [`Self::greet`], which adds it to the [`AgentDirectory`], and then [`Self::serve_control_stream`] until it ends.
/// Finally it records the disconnect and removes the connection from the directory.
#[derive(Debug)]
pub(crate) struct AgentServer {
    pub(crate) env: Arc<Environment>,
    pub(crate) settings: Arc<ProxySettings>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) directory: Arc<AgentDirectory>,
    pub(crate) membership: Arc<SharedMembership>,
    pub(crate) router: Arc<Router>,
    pub(crate) certificates: Arc<dyn SiteCertificates>,
}

impl AgentServer {
    /// Serves an agent's connection, or that of another cluster's proxy, until it ends.
    pub(crate) async fn serve(&self, quic: Connection, identity: Identity) {
        let agent = self.name_of(&identity);
        let proxy = agent.is_cluster().then(|| identity.name.clone());

        let timeout = self.settings.handshake_timeout();
        let hellos = tokio::time::timeout(timeout, self.greet(&quic, &agent, identity))
            .await
            .unwrap_or(Err(HelloError::Timeout(timeout)));
        let (control, mut registration) = match hellos {
            Ok(hellos) => hellos,
            Err(HelloError::CheckOnly) => return check::keep_open(&quic).await,
            Err(HelloError::Probe) => return check::keep_open_quietly(&quic).await,
            Err(error) => {
                let (code, refusal) = error.classify();
                self.env.metrics.refused(refusal);
                tracing::warn!(
                    target: log_target::PROXY,
                    %agent, cluster_proxy = proxy.as_ref().map(NodeName::as_str), remote = %quic.remote_address(), %error,
                    "an agent connected but did not become a session"
                );
                quic.close(code.code().into(), error.to_string().as_bytes());
                // The hello may have failed after the registration.
                self.directory.update_presence(&agent);
                return;
            }
        };

        // Not at the registration: a hello that fails afterwards records no disconnect in place of the removed one.
        self.directory.absent.connected(&agent);
        self.directory.update_presence(&agent);
        self.directory
            .remember_services(&agent, self.env.clock.unix_time());

        let connection = registration.connection.clone();
        match (&proxy, agent.node()) {
            (Some(proxy), _) => {
                tracing::info!(
                    target: log_target::PROXY,
                    cluster = %agent, cluster_proxy = %proxy, session = connection.id, remote = %connection.remote, version = connection.version,
                    "a proxy of another cluster connected"
                );
            }
            (None, node) => {
                tracing::info!(target: log_target::PROXY, %agent, session = connection.id, remote = %connection.remote, version = connection.version, "agent connected");
                if let Some(agent) = node {
                    self.env.hooks.connected(&Connected {
                        agent,
                        proxy: self.settings.name.clone(),
                        remote: connection.remote,
                    });
                }
            }
        }

        let mut dials = Tasks::new("dial of an agent");
        registration.reason = self
            .serve_control_stream(&quic, control, &registration, &mut dials)
            .await;

        // If the certificate's final end (`--until`) or this proxy closed the connection, that is the reason to report.
        if let Some(why) = final_end::close_reason(&quic, &self.env.clock) {
            connection.distrust(&why);
        }
        if let Some((reason, _)) = connection.ended() {
            registration.reason = reason;
        }
        let reason = registration.reason;
        if reason == DisconnectReason::ProtocolError {
            quic.close(
                CloseCode::ProtocolError.code().into(),
                b"protocol error on the control stream",
            );
        }

        // An agent that leaves a draining proxy has not been shut down: it has moved to another proxy.
        let has_moved =
            reason == DisconnectReason::Left && self.lifecycle.phase() == Phase::Draining;
        let cause = if has_moved {
            DisconnectReason::Drained
        } else {
            reason
        };
        // An agent that leaves a replaced connection continues on another one, whose end is the one to record.
        if cause != DisconnectReason::Left || !connection.is_replaced() {
            self.directory
                .absent
                .ended(&self.settings.name, &connection, cause);
        }
        drop(registration);
        // An older process of the agent may get the dials again.
        self.directory
            .remember_services(&agent, self.env.clock.unix_time());
        self.directory.changes.notify(&agent);
        self.directory.update_presence(&agent);
        log_disconnect(&connection, reason);

        // The streams of the agent's own dials have ended with the connection, so their tasks end too.
        dials.join_all().await;
    }

    /// Returns the name under which a client is registered. The certificate alone decides it. The proxies of another
    /// cluster share the name of that cluster.
    pub(crate) fn name_of(&self, identity: &Identity) -> AgentName {
        if identity.cluster == self.settings.cluster {
            AgentName::from(&identity.name)
        } else {
            AgentName::from(&identity.cluster)
        }
    }
}

fn log_disconnect(connection: &AgentConnection, reason: DisconnectReason) {
    let agent = &connection.agent;
    let proxy = &connection.proxy;
    match reason {
        DisconnectReason::Left | DisconnectReason::Drained => {
            tracing::info!(target: log_target::PROXY, %agent, session = connection.id, reason = reason.as_str(), "agent disconnected");
        }
        DisconnectReason::Untrusted if proxy.is_none() => {
            tracing::warn!(target: log_target::PROXY, %agent, session = connection.id, why = connection.ended().map(|(_, why)| why), "ended a session of an agent");
        }
        DisconnectReason::Untrusted => {
            tracing::warn!(
                target: log_target::PROXY,
                cluster = %agent, cluster_proxy = proxy.as_ref().map(NodeName::as_str), session = connection.id, why = connection.ended().map(|(_, why)| why),
                "ended a session of another cluster, which is no longer trusted"
            );
        }
        DisconnectReason::Kicked => {
            tracing::info!(target: log_target::PROXY, %agent, session = connection.id, why = connection.ended().map(|(_, why)| why), "closed a session of an agent for an operator");
        }
        DisconnectReason::IdleTimeout
        | DisconnectReason::ClosedByAgent
        | DisconnectReason::Reset
        | DisconnectReason::ProtocolError
        | DisconnectReason::TransportError => {
            let why = connection
                .quic
                .close_reason()
                .map(|reason| reason.to_string());
            tracing::warn!(
                target: log_target::PROXY,
                %agent, session = connection.id, reason = reason.as_str(), why,
                "agent lost; it will reconnect unless its host or network is down"
            );
        }
    }
}
