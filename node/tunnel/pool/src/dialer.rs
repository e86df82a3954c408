//! Dials from this agent to targets of other agents, through one of its proxies.
//!
//! Most dials arrive at an agent. A [`PoolDialer`] makes them in the other direction, for an embedding application and for
//! the renewal of the agent's certificate. It tries the agent's [connections](crate::connections), the best first, and
//! makes each attempt with [`mesh_link::dial`]. It continues with the next connection if the proxy is draining or
//! overloaded, or if the connection is lost or falls *silent* (stops acknowledging packets) before the answer.

use std::sync::Arc;
use std::time::Duration;

use mesh_io::clock::whole_ms;
use mesh_io::net::BoxFuture;
use mesh_link::dial::{DialFailure, EarlyBytes, PendingDial};
use mesh_link::program::{DialError, DialSource, ProgramDial, Stream};
use mesh_link::quic::TunnelStream;
use mesh_proto::name::AgentRef;
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::silence::LOOK_INTERVAL;
use mesh_proto::target::Target;
use mesh_proto::wire::Dial;
use tokio::time::Instant;

use super::PoolContext;
use super::connections::ProxyConnectionHandle;
use crate::log_target;

/// The default limit for all attempts of a dial together. The proxy's `dial_deadline` also applies.
const DEADLINE: Duration = Duration::from_secs(10);

/// Dials the targets of another agent. Each dial uses the connections to proxies that are open at that time, and fails
/// at once if there are none.
#[derive(Debug)]
pub struct PoolDialer {
    context: Arc<PoolContext>,
    agent: AgentRef,
    deadline: Duration,
}

/// An error of a dial.
#[derive(Debug, thiserror::Error)]
pub enum PoolDialError {
    #[error("this agent is not connected to a proxy; retrying")]
    NotConnected,
    #[error(transparent)]
    Refused(DialError),
}

/// The dials of the program are counted in the metrics, and logged.
impl DialSource for PoolContext {
    fn dial(self: Arc<Self>, dial: ProgramDial) -> BoxFuture<'static, Result<Stream, DialError>> {
        Box::pin(async move {
            dial.check_own_principal()?;
            let mut dialer = PoolDialer::new(self.clone(), dial.agent.clone());
            dialer.deadline = dial.deadline.unwrap_or(DEADLINE);
            let (result, error) = match dialer.connect(dial.target.clone()).await {
                Ok(stream) => {
                    self.metrics.own_dial("ok");
                    return Ok(Stream::new(stream, false));
                }
                Err(PoolDialError::Refused(error)) => (error.reason.as_str(), error),
                Err(error @ PoolDialError::NotConnected) => (
                    crate::metrics::NOT_CONNECTED,
                    dial.error(Reason::NoAgent, error),
                ),
            };
            self.metrics.own_dial(result);
            tracing::debug!(target: log_target::POOL, agent = %dial.agent, %error, "a dial of this agent failed");
            Err(error)
        })
    }
}

impl PoolDialer {
    pub fn new(context: Arc<PoolContext>, agent: AgentRef) -> Self {
        Self {
            context,
            agent,
            deadline: DEADLINE,
        }
    }

    /// Connects to `target`. Dropping the future cancels the dial.
    pub async fn connect(&self, target: Target) -> Result<TunnelStream, PoolDialError> {
        let until = Instant::now() + self.deadline;
        let refused = |reason, message: &str| {
            PoolDialError::Refused(DialError::new(reason, message).of(&self.agent, &target))
        };
        if self.context.leaving.borrow().is_some() {
            return Err(refused(Reason::Draining, "this agent is about to leave"));
        }

        let mut last_failure = None;
        let mut tried = Vec::new();
        // The list is read again for each attempt, because a connection may have been replaced meanwhile.
        while let Some(connection) = self.next_connection(&tried) {
            tried.push(connection.clone());
            let proxy = &connection.proxy;
            let Some(in_use) = connection.acquire() else {
                let message = format!("this agent is leaving the proxy {proxy}");
                // An earlier failure is kept, because the answer of a proxy explains more than this message.
                last_failure.get_or_insert((Reason::Draining, message));
                continue;
            };

            // Until the stream ends, these tokens delay the close of the connection and the shutdown of the agent.
            let tokens = (in_use, self.context.gate.continued());
            let failure = match self.attempt(&connection, &tried, &target, until).await {
                Ok(stream) => {
                    stream.meter().on_end(Box::new(move |_| drop(tokens)));
                    return Ok(stream);
                }
                Err(failure) => failure,
            };

            let reason = failure.reason();
            let message = failure
                .diagnosis(format_args!("the proxy {proxy}"), self.deadline)
                .to_string();
            last_failure = Some((reason, message));
            // A draining or overloaded proxy has attempted nothing. A lost dial can be repeated too, because no payload
            // is sent before the answer.
            let may_retry = reason.may_try_elsewhere() || reason == Reason::Lost;
            tracing::trace!(target: log_target::POOL, agent = %self.agent, %proxy, %reason, may_retry, "a dial of this agent failed on one connection");
            if !may_retry || Instant::now() >= until {
                break;
            }
        }

        let (reason, message) = last_failure.ok_or(PoolDialError::NotConnected)?;
        Err(refused(reason, &message))
    }

    /// Returns the best open connection that is not among those `tried`.
    fn next_connection(
        &self,
        tried: &[Arc<ProxyConnectionHandle>],
    ) -> Option<Arc<ProxyConnectionHandle>> {
        let mut connections = self.context.connections.by_preference().into_iter();
        connections.find(|next| !tried.iter().any(|other| Arc::ptr_eq(next, other)))
    }

    /// Dials through one proxy. `tried` includes `connection`, and shows which connections remain as alternatives.
    async fn attempt(
        &self,
        connection: &ProxyConnectionHandle,
        tried: &[Arc<ProxyConnectionHandle>],
        target: &Target,
        until: Instant,
    ) -> Result<TunnelStream, DialFailure> {
        let context = &self.context;
        let quic = &connection.quic;
        // This stays empty: the agent sends no payload ahead of the answer.
        let mut early = EarlyBytes::default();
        let pending = PendingDial::open(quic, until, &context.node_metrics, &mut early).await?;

        // The proxy's deadline is one round trip earlier than ours, so that its refusal still arrives in time.
        let remaining = until.saturating_duration_since(Instant::now() + quic.rtt());
        let dial = Dial {
            target: target.clone(),
            agent: self.agent.clone(),
            principal: Principal::Agent(context.name.clone()),
            // The proxy ignores this for the dial of an agent, and searches its whole cluster.
            hops_left: 0,
            deadline_ms: whole_ms(remaining),
            trace: None,
            ext: Vec::new(),
        };

        // Completes when this connection is silent and an untried one is not. The attempt is then abandoned.
        let should_abandon = async {
            loop {
                quic.until_silence_is(true).await;
                if self
                    .next_connection(tried)
                    .is_some_and(|best| !best.quic.is_silent())
                {
                    return;
                }
                // There is no alternative yet, so the attempt continues, and the list is checked again soon.
                tokio::time::sleep(LOOK_INTERVAL).await;
            }
        };

        let result = pending
            .request(dial, until, should_abandon, &context.budget)
            .await;
        // After a timeout, later dials prefer the other connections.
        connection.set_timed_out(matches!(result, Err(DialFailure::Timeout)));
        result
    }
}
