//! The handle through which a program uses its agent.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mesh_config::AgentSpec;
use mesh_link::connect::ConnectErrorKind;
use mesh_link::program::{DialError, Dialer, Error, LingeringStreams};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::context::AgentContext;
use crate::extension::SoleService;
use crate::report::AgentReporter;
use crate::serve::embedded::Listener;
use crate::start::{AgentAssembly, RunningAgent};

/// A running agent, from `Bound::agent`. It connects in the background, and retries without a limit.
///
/// Clones are cheap. The agent runs until `Bound::shutdown`, or until its `Bound` and all clones are dropped, which cuts
/// its streams.
#[derive(Clone)]
pub struct Agent {
    context: Arc<AgentContext>,
    /// `None` once the shutdown has begun.
    running: Arc<Mutex<Option<RunningAgent>>>,
    lingering: Arc<LingeringStreams>,
}

/// Whether an agent can be reached, and why not.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum ConnectionState {
    /// It has a connection to at least one proxy.
    Connected,
    /// It has none, and no attempt has failed since the start or the last connection.
    Connecting,
    /// A proxy has denied it, or one side does not trust the other's certificate. The text is the reason.
    Refused(String),
    /// The last attempt has failed for another reason, which may pass. The text is the reason.
    Unreachable(String),
    /// The agent has ended.
    Stopped,
}

impl Agent {
    /// With `sole_service`, the agent refuses all other targets.
    #[doc(hidden)]
    pub fn from_spec(
        config: AgentSpec,
        parts: AgentAssembly,
        sole_service: Option<Arc<dyn SoleService>>,
    ) -> Result<Self, Error> {
        let running = RunningAgent::start(config, parts, sole_service)?;
        Ok(Self {
            context: running.context.clone(),
            running: Arc::new(Mutex::new(Some(running))),
            lingering: Arc::default(),
        })
    }

    /// Returns the number of open connections to proxies, as a watch.
    #[must_use]
    pub fn connected(&self) -> watch::Receiver<usize> {
        self.context.pool.connections.count()
    }

    /// Returns whether the agent is connected now, and the reason if it is not.
    #[must_use]
    pub fn status(&self) -> ConnectionState {
        let pool = &self.context.pool;
        if pool.cut.is_cancelled() {
            return ConnectionState::Stopped;
        }
        if *self.connected().borrow() > 0 {
            return ConnectionState::Connected;
        }
        match pool.failed_attempt.lock().clone() {
            None => ConnectionState::Connecting,
            Some((ConnectErrorKind::Untrusted, why)) => ConnectionState::Refused(why),
            Some((_, why)) => ConnectionState::Unreachable(why),
        }
    }

    /// Returns a dialer for the targets of another agent. It dials as `agent:NAME`, which needs a grant at the proxies.
    ///
    /// # Errors
    /// If `agent` is not a valid name.
    pub fn dialer(&self, agent: &str) -> Result<Dialer, DialError> {
        Dialer::new(self.context.pool.clone(), &self.lingering, agent)
    }

    /// Offers the target `service:NAME`, which this process serves without a port. Grants, deny lists and authorizers
    /// apply as to any other service. It needs no rule in `agent.allow`.
    ///
    /// The agent may have refused dials for it before this call. `Parts::listen` offers it from the start.
    ///
    /// # Errors
    /// If `name` is invalid or in use, or if the agent has too many services, or has ended.
    pub fn listen(&self, name: &str) -> Result<Listener, Error> {
        let serve = &self.context.serve;
        let listeners = serve.embedded.names().len() + 1;
        serve.check_listener(&name.parse().map_err(Error::new)?, listeners)?;
        let listener = serve.embedded.open(name)?;
        // Checked last, because an agent that ends later closes the listener itself.
        if self.context.pool.cut.is_cancelled() {
            return Err(Error::new("the agent has stopped"));
        }
        Ok(listener)
    }

    /// Asks the agent's authorizer again about all open streams, and ends those that it denies.
    ///
    /// # Errors
    /// If the authorizer could not decide about some. Those stay open, and the agent asks again until it can.
    pub async fn reauthorize(&self) -> Result<(), Error> {
        let pool = &self.context.pool;
        if !pool.authorizations.has_authorizer() {
            return Ok(());
        }
        // An agent that has ended has no streams.
        let round = pool.cut.run_until_cancelled(self.context.rounds.request());
        let result = round.await.unwrap_or(Ok(()));
        result.map_err(|why| Error::new(format!("the agent will try again, because {why}")))
    }

    #[doc(hidden)]
    #[must_use]
    pub fn shared(&self) -> Arc<AgentContext> {
        self.context.clone()
    }

    /// Returns the source of the agent's status for the admin API.
    #[doc(hidden)]
    #[must_use]
    pub fn reporter(&self) -> AgentReporter {
        AgentReporter::new(self.context.clone())
    }

    /// Sets the deadline of the next drain, instead of the config's.
    #[doc(hidden)]
    pub fn set_drain_deadline(&self, deadline: Option<Duration>) {
        if let Some(running) = &mut *self.running.lock() {
            running.drain_deadline = deadline;
        }
    }

    /// Leaves in order, and returns the number of streams that were cut. Only the first call waits.
    #[doc(hidden)]
    pub async fn shutdown(&self) -> u64 {
        let running = self.running.lock().take();
        let Some(running) = running else {
            return 0;
        };
        let streams_cut = running.shutdown().await;
        self.lingering.join().await;
        streams_cut
    }
}

impl fmt::Debug for Agent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Agent")
            .field("name", &self.context.pool.name)
            .finish_non_exhaustive()
    }
}
