//! The user's end of resumable streams, which survive the loss of a proxy or of a QUIC connection.
//!
//! A plain stream ends when a proxy on its way fails, and so does the SSH session or the download inside it. A
//! resumable stream has two ends that keep their unacknowledged bytes: the agent, and the *origin* in the user's
//! process, which is this module. The chain of QUIC streams between them is the *path*, and can be replaced.
//! [`mesh_io::forward::resumable`] copies the bytes; the origin's job is to find paths:
//!
//! 1. [`dial()`] sends a dial with an *offer*, which proposes to make the stream resumable and states a timeout.
//! 2. An agent that accepts the offer answers with a *ticket*, which identifies the stream and the agent's process.
//!    Without a ticket, the stream is a plain one.
//! 3. The caller passes its local socket to [`UserStream::forward`], which copies on the current path.
//! 4. When the path is lost, or the stream should move to another connection, the origin presents the ticket in a
//!    *request to resume*. The QUIC stream of that request becomes the new path.
//!
//! A path usually begins on the client's one connection to a proxy. If that proxy cannot reach the agent, the stream
//! takes a [*detour*](crate::detour) through another proxy, on an additional, [*spare*](crate::spares) connection.
//!
//! | file | contents |
//! |---|---|
//! | `resume/offer.rs` | decides whether a dial carries the client's first bytes, and finds them if its answer is lost |
//! | `resume/search.rs` | finds the next path, after a loss or while the former one still works |
//! | `resume/pauses.rs` | reports to the user that streams wait for a path, for all streams together |

mod offer;
mod pauses;
mod search;

use std::future::pending;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::{FutureExt as _, TryFutureExt as _};
use mesh_io::clock::whole_ms;
use mesh_io::forward;
use mesh_io::forward::resumable::{Relay, RelayError, RelayEvent};
use mesh_io::net::Socket;
use mesh_io::tasks::when_woken;
use mesh_link::dial::EarlyBytes;
use mesh_link::quic::TunnelStream;
use mesh_link::quic::stall::KeptBytes;
use mesh_proto::refusal::Reason;
use mesh_proto::resume::{Limits, ResumableStream};
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::{ResumeAnswer, ResumeTicket};
use tokio::time::Instant;

pub(super) use self::offer::{LastTickets, LostOffer, Offer};
pub(super) use self::pauses::Pauses;
use self::search::PathSearch;
use super::ClientContext;
use super::connection::UserConnection;
use super::dial::{self, DialError, DialledStream, Purpose, Request, acquire};

/// A stream to a target, after a successful dial. [`Self::forward`] connects it to a local socket.
pub enum UserStream {
    /// A stream that ends if its connection or a proxy fails, because this client or a node on the way has turned
    /// resuming off.
    Plain(TunnelStream),
    /// A stream that can continue through another connection or proxy.
    Resumable(Box<AcceptedOffer>),
}

/// A stream that the agent has agreed to make resumable, and that has no local socket yet.
pub struct AcceptedOffer {
    origin: Origin,
    /// The state of the protocol, with the bytes that the local client has sent during the dial.
    stream: ResumableStream,
    /// The first path.
    tunnel: TunnelStream,
}

impl UserStream {
    /// Copies between `socket` and the stream in both directions until both have ended, like [`forward::socket`]. A
    /// resumable stream also replaces a lost path meanwhile.
    pub fn forward(
        self,
        socket: Box<dyn Socket>,
    ) -> impl Future<Output = Result<(), RelayError>> + Send {
        match self {
            Self::Plain(tunnel) => forward::socket(socket, tunnel).err_into().left_future(),
            Self::Resumable(accepted) => {
                let AcceptedOffer {
                    mut origin,
                    stream,
                    tunnel,
                } = *accepted;
                let kept = KeptBytes::new(&origin.context.budget, None);
                let mut relay = Relay::new(stream, socket, (tunnel, Bytes::new()), kept);
                async move { origin.run(&mut relay).await }.right_future()
            }
        }
    }
}

/// Dials the target of `request`, with an offer unless the client's timeout for resuming is zero.
///
/// `early` collects the first bytes of the local client, which are sent along with the dial to save a round trip.
pub(super) async fn dial(
    context: &Arc<ClientContext>,
    request: &Request,
    mut early: EarlyBytes<'_>,
) -> Result<UserStream, DialError> {
    let timeout = *context.resume_timeout.lock();
    if timeout.is_zero() {
        let plain = Purpose::Plain(IpProtocol::Tcp);
        let dialled = dial::dial(context, request, plain, &mut early).await?;
        return Ok(UserStream::Plain(dialled.tunnel));
    }

    // Only a dial with an id is repeated here, and the repetition has none.
    let mut may_send_early = true;
    let (dialled, mut ticket, attempts, was_discarded) = loop {
        let offer = Offer::new(timeout, std::mem::take(&mut may_send_early));
        let result = dial::dial(context, request, Purpose::Offer(&offer), &mut early).await;
        match (result, offer.into_chosen()) {
            (Ok(dialled), chosen) => {
                let Some(ResumeAnswer::Ticket(ticket)) = dialled.answer else {
                    return Ok(UserStream::Plain(dialled.tunnel));
                };
                let last_tickets = &dialled.connection.last_tickets;
                last_tickets.set(&request.agent, Some(ticket));
                let was_discarded = chosen.is_some_and(|(expected, _)| expected.id != ticket.id);
                break (dialled, ticket, 0, was_discarded);
            }
            // A node on the path does not know ids, or the stream cannot resume.
            (
                Err(DialError::Refused {
                    reason: Reason::Unsupported,
                    ..
                }),
                Some((_, connection)),
            ) => {
                connection.last_tickets.set(&request.agent, None);
            }
            (Err(error @ DialError::Local(_)), _) => return Err(error),
            (Err(_), Some((expected, _))) if early.were_sent() => {
                let found = tokio::select! {
                    biased;
                    found = Box::pin(LostOffer::new(expected).find_stream(context, request)) => found?,
                    error = early.fill() => return Err(DialError::Local(error)),
                };
                if let Some((dialled, attempts)) = found {
                    break (dialled, expected, attempts, false);
                }
            }
            (Err(error), _) => return Err(error),
        }
    };
    ticket.timeout_ms = ticket.timeout_ms.min(whole_ms(timeout));

    // The first bytes belong to the stream: `sent` went out with the dial, and `later` must still be sent.
    if was_discarded {
        early.begin_attempt();
    }
    let (sent, later) = early.into_parts();
    let mut stream = ResumableStream::origin(sent, Limits::WIRE);
    stream.handle_socket_bytes(later);
    if attempts > 0 {
        continue_found(&mut stream, &dialled)?;
    }

    let origin = Origin {
        context: context.clone(),
        request: request.clone(),
        ticket,
        attempts,
        tried: Arc::downgrade(&dialled.connection),
        is_on_detour: dialled.is_detour,
        attempted_at: None,
    };
    Ok(UserStream::Resumable(Box::new(AcceptedOffer {
        origin,
        stream,
        tunnel: dialled.tunnel,
    })))
}

/// Continues `stream` after the early bytes that the agent has received, as its answer to a request to resume states.
fn continue_found(stream: &mut ResumableStream, dialled: &DialledStream) -> Result<(), DialError> {
    match dialled.answer {
        Some(ResumeAnswer::Received(count)) if stream.handle_new_path(count).is_ok() => Ok(()),
        Some(_) | None => Err(DialError::Lost {
            proxy: dialled.connection.proxy.clone(),
            error: "the answer has no valid count of bytes".into(),
        }),
    }
}

/// What the user's end of one stream needs to find another path.
///
/// [`Self::run`] alternates between forwarding and a [`PathSearch`]. The search sends the requests to resume, and
/// updates the fields that describe the last request.
struct Origin {
    context: Arc<ClientContext>,
    /// The agent and the target of the dial, which each request to resume repeats.
    request: Request,
    /// The agent's answer to the offer. Its timeout is the shorter one of the agent's and the client's.
    ticket: ResumeTicket,
    /// The number of the last request to resume, or 0 before the first. The agent accepts only rising numbers.
    attempts: u64,
    /// When the last request to resume was answered or failed. The pause before the next one counts from then.
    attempted_at: Option<Instant>,
    /// The connection of the dial or of the last request to resume. A spare connection is recorded only if its request
    /// has succeeded.
    tried: Weak<UserConnection>,
    /// Whether `tried` is a spare connection that carries the current path.
    is_on_detour: bool,
}

impl Origin {
    /// Forwards on one path after another, and returns the result of the stream.
    async fn run(&mut self, relay: &mut Relay) -> Result<(), RelayError> {
        let result = loop {
            let loss = match self.forward(relay).await {
                RelayEvent::Ended(result) => break result,
                RelayEvent::Detached(loss) => Some(loss),
                RelayEvent::MoveRequested => None,
            };
            // The search returns a result only if the stream has ended. It is boxed, so that a stream with a path does
            // not reserve memory for the search's state.
            if let Some(result) = Box::pin(PathSearch::new(self).run(relay, loss)).await {
                break result;
            }
        };
        relay.end(result).await
    }

    /// Forwards until the relay has an event. If the stream should leave its connection, that is reported as
    /// `MoveRequested`, as if the agent had asked for a new path.
    async fn forward(&self, relay: &mut Relay) -> RelayEvent {
        tokio::select! {
            biased;
            event = relay.next_event() => event,
            () = when_woken(self.has_untried_connection()) => RelayEvent::MoveRequested,
        }
    }

    /// Completes when the stream should try another connection than `tried`.
    ///
    /// On a detour, that is when the spare connection is being given up. Otherwise, it is when the client has replaced
    /// its own connection with a new one.
    async fn has_untried_connection(&self) {
        if self.is_on_detour {
            if let Some(spare) = self.tried.upgrade() {
                spare.leave_requested().await;
            }
        } else if acquire(&self.context, &self.tried).await.is_err() {
            // The client has ended or stopped connecting, so no other connection will follow.
            pending::<()>().await;
        }
    }
}
