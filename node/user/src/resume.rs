//! The origin of resumable streams: offers resumption, and forwards on the current path.
//!
//! | file | contents |
//! |---|---|
//! | `search.rs` | finds the next path, after a loss or while the former one still works |
//! | `pauses.rs` | reports the pauses of all streams together |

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
use mesh_proto::resume::{Limits, ResumableStream};
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::{ResumeAnswer, ResumeTicket};
use tokio::time::Instant;

pub(super) use self::pauses::Pauses;
use self::search::PathSearch;
use super::ClientContext;
use super::connection::UserConnection;
use super::dial::{self, DialError, Purpose, Request, acquire};

/// A stream to a target.
pub enum UserStream {
    /// A node on its path is older, or has turned resuming off.
    Plain(TunnelStream),
    Resumable(Box<AcceptedOffer>),
}

/// A resumable stream that has no socket yet.
pub struct AcceptedOffer {
    origin: Origin,
    stream: ResumableStream,
    tunnel: TunnelStream,
}

impl UserStream {
    /// Like [`forward::socket`].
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

pub(super) async fn dial(
    context: &Arc<ClientContext>,
    request: &Request,
    mut early: EarlyBytes<'_>,
) -> Result<UserStream, DialError> {
    let timeout = *context.resume_timeout.lock();
    let purpose = if timeout.is_zero() {
        Purpose::Plain(IpProtocol::Tcp)
    } else {
        Purpose::Offer(timeout)
    };
    let dialled = dial::dial(context, request, purpose, &mut early).await?;
    let Some(ResumeAnswer::Ticket(mut ticket)) = dialled.answer else {
        return Ok(UserStream::Plain(dialled.tunnel));
    };
    ticket.timeout_ms = ticket.timeout_ms.min(whole_ms(timeout));
    let (sent, later) = early.into_parts();
    let mut stream = ResumableStream::origin(sent, Limits::WIRE);
    stream.handle_socket_bytes(later);
    let origin = Origin {
        context: context.clone(),
        request: request.clone(),
        ticket,
        attempts: 0,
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

/// What a stream needs to find another path.
struct Origin {
    context: Arc<ClientContext>,
    request: Request,
    ticket: ResumeTicket,
    /// The number of the last request to resume.
    attempts: u64,
    attempted_at: Option<Instant>,
    /// The connection of the last request.
    tried: Weak<UserConnection>,
    /// Whether that is a spare connection, and carries the stream.
    is_on_detour: bool,
}

impl Origin {
    async fn run(&mut self, relay: &mut Relay) -> Result<(), RelayError> {
        let result = loop {
            let loss = match self.forward(relay).await {
                RelayEvent::Ended(result) => break result,
                RelayEvent::Detached(loss) => Some(loss),
                RelayEvent::MoveRequested => None,
            };
            // Boxed, so that a stream with a path does not reserve memory for its state.
            if let Some(result) = Box::pin(PathSearch::new(self).run(relay, loss)).await {
                break result;
            }
        };
        relay.end(result).await
    }

    /// Forwards until the relay has an event. A new connection of the client counts as a request to move.
    async fn forward(&self, relay: &mut Relay) -> RelayEvent {
        tokio::select! {
            biased;
            event = relay.next_event() => event,
            () = when_woken(self.has_untried_connection()) => RelayEvent::MoveRequested,
        }
    }

    /// Completes when the client uses another connection than that of the last request, or gives up that of a detour.
    async fn has_untried_connection(&self) {
        if self.is_on_detour {
            if let Some(spare) = self.tried.upgrade() {
                spare.leave_requested().await;
            }
        } else if acquire(&self.context, &self.tried).await.is_err() {
            pending::<()>().await;
        }
    }
}
