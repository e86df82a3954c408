//! The offer of a resumable stream, and the search for a stream whose answer was lost.
//!
//! To save a round trip, a dial carries the first bytes of the local client, its *early bytes*. If the path fails before
//! the answer, the target may have received them, so the dial cannot simply be repeated. The origin therefore sends
//! early bytes only with an id that it has chosen, and asks the agent about that id afterwards. To choose an id, it
//! needs the prefix in an earlier ticket of that agent. Without one, the bytes wait for the answer.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_io::clock::whole_ms;
use mesh_io::forward::resumable::RECONNECT_GRACE;
use mesh_link::dial::{DialFailure, EarlyBytes, PendingDial};
use mesh_proto::name::AgentRef;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{Resume, ResumeId, ResumeOffer, ResumeTicket};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use crate::ClientContext;
use crate::connection::UserConnection;
use crate::dial::{self, DialError, DialledStream, Purpose, Request};

/// The longest wait for the first bytes of the socket. An offer waits a quarter of the round trip that they can save,
/// and not at all below the resolution of timers.
const EARLY_WAIT_MAX: Duration = Duration::from_millis(25);

/// The most agents whose last ticket a connection keeps.
const AGENTS_MAX: usize = 1024;

/// The pause between two requests for a stream whose answer was lost.
const RETRY_PAUSE: Duration = Duration::from_millis(250);

/// The last ticket of each agent on one connection, if it permits chosen ids.
#[derive(Debug, Default)]
pub(crate) struct LastTickets(Mutex<BTreeMap<AgentRef, ResumeTicket>>);

impl LastTickets {
    pub(super) fn set(&self, agent: &AgentRef, ticket: Option<ResumeTicket>) {
        let mut tickets = self.0.lock();
        match ticket.filter(|ticket| ticket.id_prefix.is_some()) {
            Some(ticket) => {
                if tickets.insert(agent.clone(), ticket).is_none() && tickets.len() > AGENTS_MAX {
                    tickets.pop_first();
                }
            }
            None => drop(tickets.remove(agent)),
        }
    }

    /// Returns the ticket that the agent is expected to issue for an id that is made from `random`.
    fn predict(&self, agent: &AgentRef, random: ResumeId) -> Option<ResumeTicket> {
        let last = *self.0.lock().get(agent)?;
        Some(ResumeTicket {
            id: random.with_prefix(last.id_prefix?),
            ..last
        })
    }
}

/// The offer of one dial, which all attempts of that dial share.
#[derive(Debug)]
pub(crate) struct Offer {
    timeout: Duration,
    may_send_early: bool,
    /// Set if the last attempt had an id: the ticket that it expects, and its connection.
    chosen: Mutex<Option<(ResumeTicket, Arc<UserConnection>)>>,
}

impl Offer {
    pub(super) fn new(timeout: Duration, may_send_early: bool) -> Self {
        Self {
            timeout,
            may_send_early,
            chosen: Mutex::default(),
        }
    }

    /// Decides whether an attempt sends early bytes, and returns its offer.
    pub(crate) async fn prepare(
        &self,
        context: &ClientContext,
        connection: &Arc<UserConnection>,
        agent: &AgentRef,
        pending: &mut PendingDial<'_, '_>,
    ) -> Result<ResumeOffer, DialFailure> {
        let expected = connection
            .last_tickets
            .predict(agent, ResumeId(context.random.bytes()))
            .filter(|_| self.may_send_early && connection.is_fresh());
        pending.defer_early_bytes(expected.is_none());
        let wait = Duration::from_millis(whole_ms(connection.quic.rtt() / 4));
        let early_bytes = pending.seal_early_bytes(wait.min(EARLY_WAIT_MAX)).await?;

        let expected = expected.filter(|_| early_bytes > 0);
        *self.chosen.lock() = expected.map(|ticket| (ticket, connection.clone()));
        Ok(ResumeOffer {
            timeout_ms: whole_ms(self.timeout),
            early_bytes,
            id: expected.map(|ticket| ticket.id),
        })
    }

    /// Returns the ticket that the last attempt has expected, and its connection, if that attempt had an id.
    pub(super) fn into_chosen(self) -> Option<(ResumeTicket, Arc<UserConnection>)> {
        self.chosen.into_inner()
    }
}

/// Requests a path for the stream of an unanswered offer. Returns the path and the number of its request, or `None` if
/// the agent has not delivered the early bytes, so that the dial may be repeated.
pub(super) async fn find_stream(
    context: &ClientContext,
    request: &Request,
    ticket: &ResumeTicket,
) -> Result<Option<(DialledStream, u64)>, DialError> {
    let waited = Duration::from_millis(ticket.timeout_ms) + RECONNECT_GRACE;
    let until = Instant::now() + waited;
    let deadline = context.config.dial_deadline;
    let _waiting = context.transports.waiting_streams.token();
    let mut error = DialError::NoProxy { waited };
    let mut resume = Resume {
        instance: ticket.instance,
        id: ticket.id,
        attempt: 0,
        received: 0,
    };

    while Instant::now() < until
        && let Ok(acquired) = timeout_at(until, dial::acquire(context, &Weak::new())).await
    {
        let (connection, in_use) = acquired?;
        resume.attempt += 1;
        let terms = (Purpose::Resume(resume), deadline);
        let mut early = EarlyBytes::default();
        let attempt = dial::attempt(context, (&connection, in_use), request, terms, &mut early);
        let failure = match attempt.await {
            Ok(dialled) => return Ok(Some((dialled, resume.attempt))),
            Err(DialFailure::Refused(refused)) if refused.is_undelivered() => return Ok(None),
            Err(failure) => failure,
        };

        if let DialFailure::Refused(refused) = &failure {
            connection.handle_refusal(refused);
        }
        let is_final = matches!(failure.reason(), Reason::NotAllowed | Reason::BadTarget);
        error = DialError::of(failure, connection.proxy.clone(), deadline);
        if is_final {
            break;
        }
        sleep(RETRY_PAUSE).await;
    }
    Err(error)
}
