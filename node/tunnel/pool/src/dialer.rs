//! Dials from this agent to targets of other agents, through one of its proxies.
//!
//! Most dials arrive at an agent. A [`Dialer`] makes them in the other direction, for an embedding application and for
//! the renewal of the agent's certificate. It tries the agent's [connections](crate::connections), the best first, and
//! makes each attempt with [`mesh_link::dial`]. It continues with the next connection if the proxy is draining or
//! overloaded, or if the connection is lost or falls *silent* (stops acknowledging packets) before the answer.

use std::sync::Arc;
use std::time::Duration;

use mesh_io::clock::whole_ms;
use mesh_link::dial::{DIALER_DEADLINE_MAX, DialFailure, EarlyBytes, PendingDial};
use mesh_link::quic::TunnelStream;
use mesh_proto::name::AgentRef;
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::silence::LOOK_INTERVAL;
use mesh_proto::target::{InvalidTarget, Target};
use mesh_proto::wire::Dial;
use tokio::time::Instant;

use super::PoolContext;
use super::connections::ProxyConnectionHandle;
use crate::log_target;

/// The default of [`Dialer::deadline`]. The proxy's `dial_deadline` also applies.
const DEADLINE: Duration = Duration::from_secs(10);

/// Dials the targets of another agent. Created by `Agent::dialer`.
///
/// A dialer has no connection of its own. Each dial uses the connections to proxies that are open at that time, and
/// fails at once if there are none.
#[derive(Debug, Clone)]
pub struct Dialer {
    context: Arc<PoolContext>,
    agent: AgentRef,
    deadline: Duration,
}

/// An error of a dial.
#[derive(Debug, Clone, thiserror::Error)]
pub enum DialerError {
    /// The target is not valid.
    #[error(transparent)]
    Target(#[from] InvalidTarget),
    /// The agent is not connected to a proxy. Use `Agent::connected` to wait for a connection.
    #[error("this agent is not connected to a proxy; retrying")]
    NotConnected,
    /// This agent is about to leave and does not dial any more.
    #[error("this agent is about to leave")]
    Leaving,
    /// The dial was refused, or the connection was lost before the answer.
    #[error(transparent)]
    Refused(#[from] DialRefused),
}

/// A refused dial. It had no effect, unless the reason is `lost` or `timeout`.
#[derive(Debug, Clone, thiserror::Error)]
#[error("cannot reach {target} through agent {agent}: {reason}: {message}")]
pub struct DialRefused {
    /// The agent that serves the target.
    pub agent: AgentRef,
    /// The target.
    pub target: Target,
    /// The reason, for programs.
    pub reason: Reason,
    /// The reason and the remedy, for people.
    pub message: String,
}

impl Dialer {
    #[doc(hidden)]
    pub fn new(context: Arc<PoolContext>, agent: AgentRef) -> Self {
        Self {
            context,
            agent,
            deadline: DEADLINE,
        }
    }

    /// Sets the deadline for all attempts of a dial together. The default is 10 s, and the maximum is a year.
    #[must_use]
    pub fn deadline(mut self, deadline: Duration) -> Self {
        self.deadline = deadline.min(DIALER_DEADLINE_MAX);
        self
    }

    /// Connects to `target`, in the form that the config uses: `host:port`, `unix:/path`, `service:name`. The stream
    /// is connected when this returns. Dropping the future cancels the dial.
    ///
    /// # Errors
    /// Returns a [`DialerError`] if the dial fails.
    pub async fn dial(&self, target: &str) -> Result<TunnelStream, DialerError> {
        self.dial_target(target.parse()?).await
    }

    /// Like [`Self::dial`], for a parsed target.
    ///
    /// # Errors
    /// Returns a [`DialerError`] if the dial fails.
    pub async fn dial_target(&self, target: Target) -> Result<TunnelStream, DialerError> {
        let result = self.connect(target).await;
        self.context.metrics.own_dial(match &result {
            Ok(_) => "ok",
            Err(DialerError::Refused(refused)) => refused.reason.as_str(),
            Err(DialerError::Leaving) => Reason::Draining.as_str(),
            Err(DialerError::Target(_)) => Reason::BadTarget.as_str(),
            Err(DialerError::NotConnected) => crate::metrics::NOT_CONNECTED,
        });
        if let Err(error) = &result {
            tracing::debug!(target: log_target::POOL, agent = %self.agent, %error, "a dial of this agent failed");
        }
        result
    }

    /// Like [`Self::dial_target`], but the result is neither counted in the metrics nor logged.
    #[doc(hidden)]
    pub async fn connect(&self, target: Target) -> Result<TunnelStream, DialerError> {
        let until = Instant::now() + self.deadline;
        if self.context.leaving.borrow().is_some() {
            return Err(DialerError::Leaving);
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

        let (reason, message) = last_failure.ok_or(DialerError::NotConnected)?;
        Err(DialerError::Refused(DialRefused {
            agent: self.agent.clone(),
            target,
            reason,
            message,
        }))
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
