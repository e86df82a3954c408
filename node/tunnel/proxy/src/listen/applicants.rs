//! Serves *applicants*: clients that may do nothing but request a certificate.
//!
//! Certificates are issued by the *signer*, a service that is itself reached through the mesh (`tls.renew`). Two kinds
//! of clients must reach it although they have no valid identity:
//!
//! - a new machine with an *enrolment file*, a credential that many machines share to request their first certificate;
//! - an agent whose certificate has expired, but is still within its grace period for renewal.
//!
//! The TLS configuration accepts both. [`QuicAcceptor`] recognizes them with [`Applicant::of`], and passes them to
//! [`QuicAcceptor::serve_applicant`], which refuses each dial to another target than the signer.

use std::sync::Arc;
use std::time::Duration;

use certs::{Enrolment, ExpiredAgents, Identity, Kind, Subject, format_utc};
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mesh_link::hooks::{DECISION_TIMEOUT, HookError};
use mesh_link::quic::identity::{self, Purpose};
use mesh_link::quic::{Connection, RecvStream, SendStream, transport};
use mesh_link::renewal;
use mesh_proto::close::CloseCode;
use mesh_proto::name::{Cluster, NodeName};
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::DialKind;
use rustls_pki_types::CertificateDer;

use super::accept::QuicAcceptor;
use crate::clients::check;
use crate::context::metrics::HandshakeRefusal;
use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;
use crate::log_target;
use crate::router::{InboundStream, SearchScope};

/// The longest duration of an applicant's connection. A client that still waits for the signer connects again.
const DURATION_MAX: Duration = Duration::from_secs(60);

/// The most concurrent streams of an applicant: the control stream, a request, and its repetition.
const STREAMS_MAX: u32 = 3;

/// A client whose certificate gives it no right except to request another one.
#[derive(Debug)]
pub(crate) enum Applicant {
    /// A machine with an enrolment file.
    Enrolling(Enrolment),
    /// An agent, with the end of its certificate in Unix seconds.
    Expired(Identity, i64),
}

impl Applicant {
    /// Recognizes the clients that [`certs::proxy_server_config_admitting`] accepts beyond the regular ones. Returns
    /// `None` for a regular client. `now` is in Unix seconds.
    pub(crate) fn of(connection: &Connection, own: &Cluster, now: i64) -> Option<Self> {
        let leaf = identity::inspect(connection)?;
        match leaf.subject {
            Subject::Identity(agent) => {
                // The TLS verifier has already rejected a certificate whose grace period is over.
                let is_expired =
                    agent.kind == Kind::Agent && agent.cluster == *own && now > leaf.not_after;
                is_expired.then_some(Self::Expired(agent, leaf.not_after))
            }
            // The certificate of an enrolment file names no identity of the mesh.
            Subject::Stranger(_) | Subject::Authority(_) => {
                Enrolment::of(&identity::certificate(connection)?).map(Self::Enrolling)
            }
        }
    }

    fn principal(&self) -> Principal {
        match self {
            Self::Enrolling(enrolment) => renewal::enrolment_principal(enrolment),
            Self::Expired(agent, _) => Principal::Agent(agent.name.clone()),
        }
    }

    /// The message for an applicant that attempts anything but a request to the signer.
    fn restriction(&self) -> String {
        match self {
            Self::Enrolling(_) => {
                "an enrolment file can only request an identity from the signer in tls.renew".into()
            }
            Self::Expired(agent, not_after) => format!(
                "the certificate of {agent} expired at {}, and can only be renewed, at the signer in tls.renew",
                format_utc(*not_after)
            ),
        }
    }
}

impl QuicAcceptor {
    /// Serves the connection of an applicant until it ends.
    ///
    /// `purpose` is the protocol that the client has chosen. An applicant must connect as a user to dial the signer.
    /// Any other purpose is refused, except that an enrolling machine may run the connection check of `mesh doctor`.
    pub(crate) async fn serve_applicant(
        &self,
        connection: &Connection,
        purpose: Purpose,
        applicant: &Applicant,
    ) {
        let close =
            |code: CloseCode, why: &str| connection.close(code.code().into(), why.as_bytes());
        // `slot` counts the connection until this function returns. `refusal` is the reason for the log and the metrics
        // if the applicant turns out to use another protocol than that of users.
        let (slot, refusal) = match applicant {
            Applicant::Enrolling(enrolment) => (
                self.admission.enter_enrolling(enrolment),
                HandshakeRefusal::WrongKind,
            ),
            Applicant::Expired(agent, _) => (
                self.admission.enter(agent, &agent.cluster),
                HandshakeRefusal::Expired,
            ),
        };
        if slot.is_none() {
            self.metrics.refused(HandshakeRefusal::Overloaded);
            return close(
                CloseCode::Overloaded,
                "this certificate has too many connections here",
            );
        }

        // A renewal would make the certificate of a removed agent look newer than its removal.
        if let (Purpose::User, Applicant::Expired(agent, _)) = (purpose, applicant) {
            let hooks = &self.agents.env.hooks;
            match hooks
                .check_admission(&agent.name, connection, DECISION_TIMEOUT)
                .await
            {
                Ok(()) => {}
                Err(HookError::Denied(why)) => return close(CloseCode::Untrusted, &why),
                Err(HookError::Unavailable(_)) => {
                    return close(
                        CloseCode::Overloaded,
                        "the application cannot decide about agents now",
                    );
                }
            }
        }

        if purpose == Purpose::User {
            let _ = tokio::time::timeout(DURATION_MAX, self.serve_requests(connection, applicant))
                .await;
            return close(CloseCode::Done, "the connection has reached its time limit");
        }

        if let (Purpose::Agent, Applicant::Enrolling(_)) = (purpose, applicant)
            && check::serve_if_requested(
                &self.agents.env,
                connection,
                self.settings.handshake_timeout(),
            )
            .await
        {
            return;
        }

        self.metrics.refused(refusal);
        tracing::info!(
            target: log_target::PROXY,
            reason = refusal.as_str(),
            why = applicant.restriction(),
            "refused a connection"
        );
        if let Applicant::Expired(agent, _) = applicant {
            self.remember_refusal(agent, &applicant.restriction());
        }
        close(CloseCode::Untrusted, &applicant.restriction());
    }

    /// Serves the applicant's streams until the connection ends. Checks the deny list again for each stream.
    async fn serve_requests(&self, connection: &Connection, applicant: &Applicant) {
        // Raises the limits that apply to a client that is not known yet.
        transport::admit(connection, &self.settings.config().common.quic, STREAMS_MAX);
        let mut streams = FuturesUnordered::new();
        loop {
            tokio::select! {
                biased;
                Some(()) = streams.next() => {}
                stream = connection.accept_bi() => {
                    let Ok((send, recv)) = stream else { return };
                    if let Err(why) = self.settings.check_connection(connection) {
                        return connection.close(CloseCode::Untrusted.code().into(), why.as_bytes());
                    }
                    streams.push(self.serve_request(applicant, send, recv));
                }
            }
        }
    }

    /// Connects one stream to the signer, or refuses it if it requests anything else.
    async fn serve_request(&self, applicant: &Applicant, send: SendStream, recv: RecvStream) {
        let router = &self.agents.router;
        let principal = applicant.principal();
        let Some((inbound, open)) =
            InboundStream::accept(router, principal.to_string(), send, recv).await
        else {
            return;
        };

        if let Some(dial) = open.into_dial()
            && inbound.kind == DialKind::New(IpProtocol::Tcp)
            && router.access.is_signer(&dial.agent, &dial.target)
        {
            // A machine that reports a denied previous certificate does not get a new one by enrolling again.
            if let Some(previous) = dial.previous_certificate()
                && let Err(why) = self.settings.check_certificate(&previous.into())
            {
                tracing::info!(target: "audit", who = %principal, action = %"enrol", why, "refused");
                return inbound.refuse(Reason::NotAllowed, &why).await;
            }
            // The signer may be connected to any proxy of the mesh.
            inbound
                .dial(dial, principal.into(), SearchScope::Mesh)
                .await;
        } else {
            inbound
                .refuse(Reason::NotAllowed, &applicant.restriction())
                .await;
        }
    }
}

/// Records the agents that try to connect with an expired certificate in the list of absent agents, so that an operator
/// sees why they are offline. The TLS verifier calls it during the handshake.
#[derive(Debug)]
pub(crate) struct ExpiryRecorder {
    pub(crate) settings: Arc<ProxySettings>,
    pub(crate) directory: Arc<AgentDirectory>,
}

impl ExpiredAgents for ExpiryRecorder {
    fn record(&self, agent: &NodeName, not_after: i64, certificate: &CertificateDer<'_>) {
        // An old copy of a certificate needs no operator if its agent is connected or denied. `expired` stores the
        // record, and returns whether it is new, so that repeated attempts cause one warning.
        if !self.directory.is_connected(&agent.into())
            && self.settings.check_certificate(certificate).is_ok()
            && self
                .directory
                .absent
                .expired(agent, &self.settings.name, not_after)
        {
            tracing::warn!(target: log_target::PROXY, %agent, expired = %format_utc(not_after), "an agent with an expired certificate tries to connect");
        }
    }
}
