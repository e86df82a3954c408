//! The offer of a resumable stream, and the search for a stream whose answer was lost.
//!
//! To save a round trip, a dial carries the first bytes of the local client, its *early bytes*. If the path fails before
//! the answer, the target may have received them, so the dial cannot simply be repeated. The origin therefore sends
//! early bytes only with an id that it has chosen, and asks the agent about that id afterwards. To choose an id, it
//! needs the prefix in an earlier ticket of that agent. Without one, the bytes wait for the answer.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use mesh_io::clock::whole_ms;
use mesh_io::forward::resumable::RECONNECT_GRACE;
use mesh_link::dial::{DialFailure, EarlyBytes, PendingDial};
use mesh_proto::backoff::Backoff;
use mesh_proto::name::AgentRef;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{Refused, Resume, ResumeId, ResumeOffer, ResumeTicket};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::ClientContext;
use crate::connection::UserConnection;
use crate::dial::{self, DialError, DialledStream, Purpose, Request};

/// The longest wait for the first bytes of the socket. An offer waits a quarter of the round trip that they can save,
/// and not at all below the resolution of timers.
const EARLY_WAIT_MAX: Duration = Duration::from_millis(25);

/// The most agents whose last ticket a connection keeps.
const AGENTS_MAX: usize = 1024;

/// The pauses between requests for a stream whose answer was lost.
const RETRIES: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(5));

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

/// An offer with early bytes that has had no answer, and the requests to resume its stream.
#[derive(Debug)]
pub(crate) struct LostOffer {
    /// The ticket that the offer has expected.
    ticket: ResumeTicket,
    attempts: AtomicU64,
    is_undelivered: AtomicBool,
}

impl LostOffer {
    pub(super) fn new(ticket: ResumeTicket) -> Self {
        Self {
            ticket,
            attempts: AtomicU64::new(0),
            is_undelivered: AtomicBool::new(false),
        }
    }

    pub(crate) fn next_request(&self) -> Resume {
        Resume {
            instance: self.ticket.instance,
            id: self.ticket.id,
            attempt: self.attempts.fetch_add(1, Ordering::Relaxed) + 1,
            received: 0,
        }
    }

    pub(crate) fn handle_refusal(&self, refused: &Refused) {
        self.is_undelivered
            .fetch_or(refused.is_undelivered(), Ordering::Relaxed);
    }

    /// Requests a path for the stream. Returns the path and the number of its request, or `None` if the agent has not
    /// delivered the early bytes, so that the dial may be repeated.
    pub(super) async fn find_stream(
        self,
        context: &ClientContext,
        request: &Request,
    ) -> Result<Option<(DialledStream, u64)>, DialError> {
        let until =
            Instant::now() + Duration::from_millis(self.ticket.timeout_ms) + RECONNECT_GRACE;
        let _waiting = context.transports.waiting_streams.token();
        let mut backoff = RETRIES;
        loop {
            let mut no_payload = EarlyBytes::default();
            let result = dial::dial(context, request, Purpose::Find(&self), &mut no_payload).await;
            let error = match result {
                Ok(dialled) => return Ok(Some((dialled, self.attempts.into_inner()))),
                Err(_) if self.is_undelivered.load(Ordering::Relaxed) => return Ok(None),
                Err(error) => error,
            };

            let is_final = matches!(
                error,
                DialError::Ended(_)
                    | DialError::Refused {
                        reason: Reason::NotAllowed | Reason::BadTarget,
                        ..
                    }
            );
            if is_final || Instant::now() >= until {
                return Err(error);
            }
            sleep(backoff.next_delay()).await;
        }
    }
}
