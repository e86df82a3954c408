//! Opens streams to the targets of one agent.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_io::net::BoxFuture;
use mesh_proto::name::AgentRef;
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;

use super::{DialError, LingeringStreams, Stream};
use crate::dial::DIALER_DEADLINE_MAX;

/// Opens streams to the targets of one agent. Get it from `Proxy::dialer`, `Agent::dialer` or `UserDialer::to`.
///
/// It holds no connection: each dial looks for the agent anew, at all proxies of the mesh. It does not keep its node
/// running. Clones are cheap.
#[derive(Clone)]
pub struct Dialer {
    source: Arc<dyn DialSource>,
    lingering: Weak<LingeringStreams>,
    agent: AgentRef,
    principal: Option<Principal>,
    deadline: Option<Duration>,
}

/// Shows nothing of the node, which knows the agents of other tenants.
impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialer")
            .field("agent", &self.agent)
            .field("principal", &self.principal)
            .field("deadline", &self.deadline)
            .finish_non_exhaustive()
    }
}

impl Dialer {
    #[doc(hidden)]
    pub fn new(
        source: Arc<dyn DialSource>,
        lingering: &Arc<LingeringStreams>,
        agent: &str,
    ) -> Result<Self, DialError> {
        Ok(Self {
            source,
            lingering: Arc::downgrade(lingering),
            agent: agent.parse()?,
            principal: None,
            deadline: None,
        })
    }

    /// Dials as `principal`, such as `user:alice`, instead of `ingress:embedded`. That principal needs a grant.
    ///
    /// Only the dialer of a proxy can do this. The dials of the others are then refused as `not_allowed`.
    #[must_use]
    pub fn on_behalf_of(mut self, principal: Principal) -> Self {
        self.principal = Some(principal);
        self
    }

    /// Sets the time limit of each dial, at most a year. The default is a proxy's `dial_deadline`, or 10 s at an agent.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = Some(deadline.min(DIALER_DEADLINE_MAX));
        self
    }

    /// Connects to `target`: `host:port`, `unix:/path` or `service:name`. The stream is connected when this returns.
    /// Dropping the future cancels the dial.
    ///
    /// # Errors
    /// If the target is invalid, or cannot be reached.
    pub async fn dial(&self, target: &str) -> Result<Stream, DialError> {
        self.dial_target(target.parse()?).await
    }

    /// Like [`Self::dial`], for a parsed target.
    ///
    /// # Errors
    /// If the target cannot be reached.
    pub async fn dial_target(&self, target: Target) -> Result<Stream, DialError> {
        let dial = ProgramDial {
            agent: self.agent.clone(),
            target,
            principal: self.principal.clone(),
            deadline: self.deadline,
        };
        let mut stream = self.source.clone().dial(dial).await?;
        stream.linger_in(self.lingering.clone());
        Ok(stream)
    }
}

/// The part of a node that makes the dials of its program.
pub trait DialSource: Send + Sync {
    fn dial(self: Arc<Self>, dial: ProgramDial) -> BoxFuture<'static, Result<Stream, DialError>>;
}

/// One dial of a [`Dialer`]. `None` selects the default of the node.
#[derive(Debug)]
pub struct ProgramDial {
    pub agent: AgentRef,
    pub target: Target,
    pub principal: Option<Principal>,
    pub deadline: Option<Duration>,
}

impl ProgramDial {
    /// Returns the error for a failure of this dial.
    pub fn error(&self, reason: Reason, message: impl fmt::Display) -> DialError {
        DialError::new(reason, message).of(&self.agent, &self.target)
    }

    /// Refuses a dial on behalf of another principal, for a node that proxies know only by its certificate.
    pub fn check_own_principal(&self) -> Result<(), DialError> {
        match &self.principal {
            None => Ok(()),
            Some(principal) => Err(self.error(
                Reason::NotAllowed,
                format_args!("only a proxy can dial on behalf of {principal}"),
            )),
        }
    }
}
