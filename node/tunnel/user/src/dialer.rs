//! The handle with which an application opens streams.

use std::fmt;
use std::sync::{Arc, Weak};

use certs::Credentials;
use mesh_io::net::BoxFuture;
use mesh_io::tasks::or_pending;
use mesh_link::dial::EarlyBytes;
use mesh_link::flow::{self, FlowEnd, FlowPorts};
use mesh_link::program::{self, DialSource, ProgramDial};
use mesh_proto::refusal::Reason;
use mesh_proto::target::IpProtocol;

use super::administer::{self, AdminStream};
use super::dial::{self, DialError, Purpose, Request};
use super::resume::{self, UserStream};
use super::{ClientContext, Event, OtherIdentity};

/// Dials over the connection of a [`UserClient`](super::UserClient). All dials fail after the client has ended.
#[derive(Clone)]
pub struct UserDialer(pub(super) Arc<ClientContext>);

impl fmt::Debug for UserDialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("UserDialer")
    }
}

impl DialSource for ClientContext {
    fn dial(
        self: Arc<Self>,
        dial: ProgramDial,
    ) -> BoxFuture<'static, Result<program::Stream, program::DialError>> {
        Box::pin(async move {
            dial.check_own_principal()?;
            let request = Request {
                agent: dial.agent.clone(),
                target: dial.target.clone(),
            };
            let dialer = UserDialer(self);
            let dialled = tokio::select! {
                biased;
                dialled = dialer.dial(&request, None) => dialled,
                () = or_pending(dial.deadline.map(tokio::time::sleep)) => {
                    return Err(dial.error(Reason::Timeout, "the dial has passed its deadline"));
                }
            };
            let stream = dialled.map_err(|error| {
                let reason = match &error {
                    DialError::Refused { reason, .. } => *reason,
                    DialError::Lost { .. } | DialError::Local(_) => Reason::Lost,
                    DialError::Ended(Some(_)) => Reason::NotAllowed,
                    DialError::NoProxy { .. } | DialError::Ended(None) => Reason::NoAgent,
                };
                dial.error(reason, error)
            })?;
            Ok(program::Stream::new(stream, false))
        })
    }
}

impl UserDialer {
    /// Returns a dialer for the targets of `agent`. Without a deadline of its own, a dial waits at most
    /// [`UserConfig::wait_max`](super::UserConfig::wait_max) for a proxy.
    ///
    /// # Errors
    /// If `agent` is not a valid name.
    pub fn to(&self, agent: &str) -> Result<program::Dialer, program::DialError> {
        program::Dialer::new(self.0.clone(), &self.0.lingering, agent)
    }

    /// Connects a stream to a target of an agent. Waits at most [`UserConfig::wait_max`](super::UserConfig::wait_max) for a proxy.
    ///
    /// If `socket` is set, up to 16 KiB are read from it and sent before the answer arrives. They are sent again if
    /// the dial may be repeated.
    ///
    /// # Errors
    /// Returns a [`DialError`] if the dial fails.
    #[doc(hidden)]
    pub async fn dial(
        &self,
        request: &Request,
        socket: Option<&mut dyn mesh_io::net::Socket>,
    ) -> Result<mesh_link::quic::TunnelStream, DialError> {
        let (purpose, mut early) = (Purpose::Plain(IpProtocol::Tcp), early_bytes(socket));
        Ok(dial::dial(&self.0, request, purpose, &mut early)
            .await?
            .tunnel)
    }

    /// Like [`Self::dial`], for the signer. The proxy refuses an enrolment if it denies the machine's `previous` certificate.
    #[doc(hidden)]
    pub async fn dial_signer(
        &self,
        request: &Request,
        previous: Option<&[u8]>,
    ) -> Result<mesh_link::quic::TunnelStream, DialError> {
        let purpose = previous.map_or(Purpose::Plain(IpProtocol::Tcp), Purpose::EnrolAgain);
        let dialled = dial::dial(&self.0, request, purpose, &mut early_bytes(None)).await?;
        Ok(dialled.tunnel)
    }

    /// Like [`Self::dial`], for a stream that is resumable if all nodes on its path agree.
    #[doc(hidden)]
    pub async fn dial_resumable(
        &self,
        request: &Request,
        socket: Option<&mut dyn mesh_io::net::Socket>,
    ) -> Result<UserStream, DialError> {
        resume::dial(&self.0, request, early_bytes(socket)).await
    }

    /// Like [`Self::dial`], for a UDP flow. Sends its `first` packet.
    pub(crate) async fn dial_flow(
        &self,
        request: &Request,
        first: Option<&[u8]>,
    ) -> Result<Box<dyn FlowEnd>, DialError> {
        let (purpose, mut early) = (Purpose::Plain(IpProtocol::Udp), flow::early_bytes(first));
        let dialled = dial::dial(&self.0, request, purpose, &mut early).await?;
        let (context, connection) = (self.0.clone(), dialled.connection);
        let superseded = async move { dial::superseded(&context, &connection).await };
        Ok(flow::until(flow::over(dialled.tunnel), superseded))
    }

    /// Creates the table for the UDP ports of this client. `limit` names the setting behind `flows_max`.
    #[doc(hidden)]
    pub fn flow_ports(&self, flows_max: usize, limit: &str) -> Arc<FlowPorts> {
        self.0.udp_ports.add(flows_max, limit, None)
    }

    /// Connects a stream to the proxy's admin API, for one HTTP/1.1 request. Also returns the name of the proxy.
    ///
    /// # Errors
    /// Returns a [`DialError`] if the stream cannot be opened.
    pub async fn administer(&self) -> Result<(mesh_proto::name::NodeName, AdminStream), DialError> {
        administer::administer(&self.0).await
    }

    /// Replaces the client's credentials. If the certificate differs, new streams move to a connection with it, and
    /// open streams continue on the previous one.
    ///
    /// # Errors
    /// Returns [`OtherIdentity`], and changes nothing, if the identity differs.
    pub fn set_credentials(&self, credentials: &Credentials) -> Result<(), Box<OtherIdentity>> {
        let (was, is) = (self.0.config.credentials.identity(), credentials.identity());
        if was != is {
            let (was, is) = (was.clone(), is.clone());
            return Err(Box::new(OtherIdentity { was, is }));
        }
        self.0.credentials.replace(credentials.clone());
        Ok(())
    }

    /// Returns the credentials that new connections use.
    #[doc(hidden)]
    pub fn credentials(&self) -> Arc<Credentials> {
        self.0.credentials.now()
    }

    /// Returns a message while the client waits for another login by single sign-on.
    #[doc(hidden)]
    pub fn ended_login(&self) -> Option<String> {
        self.0.ended_login()
    }

    /// Waits for a connection to a proxy. Returns `false` if the client has given up or ended.
    #[doc(hidden)]
    pub async fn wait_until_connected(&self) -> bool {
        dial::acquire(&self.0, &Weak::new()).await.is_ok()
    }

    #[doc(hidden)]
    pub fn report(&self, event: &Event) {
        self.0.report(event);
    }
}

fn early_bytes(socket: Option<&mut dyn mesh_io::net::Socket>) -> EarlyBytes<'_> {
    socket
        .map(EarlyBytes::of)
        .unwrap_or_default()
        .cancel_on_error()
}
