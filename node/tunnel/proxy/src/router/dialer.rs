//! Lets an application that embeds the proxy dial the targets behind an agent.
//!
//! The application gets a [`Dialer`] for one agent from its proxy. Each call builds a [`DialRequest`] and passes it to
//! the router, so it has the same checks, search and log line as the dial of any other client.

use std::sync::Arc;
use std::time::Duration;

use mesh_link::dial::DIALER_DEADLINE_MAX;
use mesh_link::renewal;
use mesh_proto::name::AgentRef;
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;

use super::stream::Stream;
use super::{DialError, DialRequest, FailedDial, Router, SearchScope};

/// Dials the targets of one agent through a proxy in this process.
///
/// It holds no connection: each dial looks for the agent anew, at this proxy and at its peers. Clones are cheap.
#[derive(Debug, Clone)]
pub struct Dialer {
    router: Arc<Router>,
    agent: AgentRef,
    principal: Principal,
    deadline: Duration,
}

/// An embedded dial failed.
#[derive(Debug, thiserror::Error)]
pub enum DialerError {
    /// The target is invalid.
    #[error(transparent)]
    Target(#[from] mesh_proto::target::InvalidTarget),
    /// The dial was refused.
    #[error(transparent)]
    Dial(#[from] DialError),
}

impl Dialer {
    /// Dials on behalf of the embedding application.
    pub(crate) fn new(router: Arc<Router>, agent: AgentRef, deadline: Duration) -> Self {
        Self {
            router,
            agent,
            principal: Principal::Ingress("embedded".into()),
            deadline,
        }
    }

    /// Dials on behalf of `principal`, instead of the embedding application.
    #[must_use]
    pub fn on_behalf_of(mut self, principal: Principal) -> Self {
        self.principal = principal;
        self
    }

    /// Dials with this deadline instead of the proxy's `dial_deadline`. The maximum is a year.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline.min(DIALER_DEADLINE_MAX);
        self
    }

    /// Connects to `target`, in the syntax of the config: `host:port`, `unix:/path`, `service:name`. The stream is
    /// connected when this returns.
    ///
    /// # Errors
    /// [`DialerError`], with the reason of the refusal.
    pub async fn dial(&self, target: &str) -> Result<Stream, DialerError> {
        Ok(self.dial_target(target.parse()?).await?)
    }

    /// Connects to a parsed target.
    ///
    /// # Errors
    /// [`DialError`].
    pub async fn dial_target(&self, target: Target) -> Result<Stream, DialError> {
        let request = DialRequest::new(
            self.agent.clone(),
            target,
            self.principal.clone(),
            self.deadline,
            self.router.traces.begin(),
        );
        // The *signer*, the agent that renews certificates, recognizes a proxy by the principal `ingress:embedded`.
        // That is also the default principal of a `Dialer`. Without this check, a client whose dials the application
        // relays could pose as a proxy.
        if renewal::is_proxy(&self.principal) && self.router.access.is_renewal(&request) {
            let why = "only the proxy itself may dial the signer as ingress:embedded; dial on behalf of a user or an agent";
            return Err(request.error(Reason::NotAllowed, why).into_public());
        }
        let dialled = self.router.dial(&request, SearchScope::Mesh, None).await;
        dialled.map_err(FailedDial::into_public)
    }
}
