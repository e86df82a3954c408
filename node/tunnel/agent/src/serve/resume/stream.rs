//! The task of one resumable stream at the agent.
//!
//! The task owns the connection to the target, and copies between it and the current *path*: the chain of QUIC streams
//! to the *origin*, which is the stream's end in the user's process. A [`Relay`] does the copying, and
//! [`mesh_io::forward::resumable`] explains the protocol. Only the origin opens paths. The parent module checks its
//! requests to resume, and passes each new path to this task through a [`StreamEntry`].
//!
//! | event | reaction of the task |
//! |---|---|
//! | a new path arrives | continues on it, whether or not the current one still works |
//! | the agent leaves the path's proxy connection | sends a *request to move*: asks the origin for another path |
//! | the path is lost | waits for a new one until the stream's timeout; the stream is *detached* meanwhile |
//! | a reload revokes the stream | ends it |

use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt as _;
use futures_util::future::OptionFuture;
use hyper::rt::Executor as _;
use mesh_io::forward::resumable::{RECONNECT_GRACE, Relay, RelayError, RelayEvent};
use mesh_io::tasks::{or_pending, when_woken};
use mesh_link::drain::Work;
use mesh_link::observe::metrics::{GaugeGuard, StreamTotals};
use mesh_link::quic::stall::{KeptBytes, StreamClient};
use mesh_link::quic::{StreamError, TunnelStream, frames};
use mesh_link::revocation;
use mesh_pool::connections::ProxyConnectionHandle;
use mesh_proto::name::NodeName;
use mesh_proto::resume::{Limits, ResumableStream};
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::{Answer, Opened, ResumeAnswer, ResumeId, ResumeTicket};
use tokio::time::Instant;

use super::NewStream;
use super::table::{NewPath, StreamEntry};
use crate::log_target;
use crate::serve::ServeContext;
use crate::serve::access::AccessEntry;
use crate::serve::revocation::stream_revoked;
use crate::targets::DialledAddress;

/// How long a request to move may stay unread while the proxy drains.
///
/// The request travels on the path, behind the bytes that were sent before it. An origin whose client does not read
/// never sees it. After this time the agent resets the path, which the origin notices without reading.
const MOVE_PATIENCE: Duration = Duration::from_secs(3);

/// The longest wait for a path if the origin has not confirmed its ticket. It may have given the dial up, and the target
/// should then not stay connected for a timeout of hours.
const UNCONFIRMED_TIMEOUT_MAX: Duration = Duration::from_secs(15);

/// Starts the task of a new stream, whose first path is `tunnel`. The task first answers the dial with a ticket, which
/// the origin must present to resume the stream.
pub(super) fn spawn(
    context: Arc<ServeContext>,
    connection: Arc<ProxyConnectionHandle>,
    new: NewStream,
    tunnel: TunnelStream,
) {
    // The stream keeps sent bytes until they are acknowledged. The node's memory budget charges them to this client.
    let client: Weak<dyn StreamClient> = Arc::<_>::downgrade(&new.dial) as _;
    let tasks = context.resumable.tasks.clone();

    let offer = new.offer;
    let random_id = ResumeId(context.pool.random.bytes());
    let entry = context
        .resumable
        .insert(offer.id, random_id, new.dial, new.peer);
    let ticket = ResumeTicket {
        id: entry.id,
        instance: context.pool.instance,
        timeout_ms: offer.timeout_ms,
        id_prefix: Some(context.resumable.id_prefix()),
    };
    // Early bytes with an id are delivered only under that id, because the origin may send them again in another dial.
    let state = if offer.id.is_none_or(|chosen| chosen == entry.id) {
        ResumableStream::agent(offer.early_bytes, Limits::WIRE)
    } else {
        ResumableStream::agent_without_early_bytes(offer.early_bytes, Limits::WIRE)
    };

    // Boxed, because the state of the async block below would otherwise contain it twice.
    let mut stream = Box::new(ServedStream {
        relay: Relay::new(
            state,
            new.target.socket,
            (tunnel, opened(ResumeAnswer::Ticket(ticket))),
            KeptBytes::new(&context.pool.budget, Some(client)),
        ),
        entry,
        timeout: Duration::from_millis(ticket.timeout_ms),
        first_proxy: connection.proxy.clone(),
        connection: Some(connection),
        pending_move: None,
        address: new.address,
        started: new.started,
        resumptions: 0,
        was_found: false,
        cut: None,
        _work: new.work,
        context,
    });

    // This is the HTTP relay in front of an intercepted or shared target, if there is one.
    let http_relay = new.target.relay;
    tasks.execute(async move {
        let forwarding = async move {
            let context = stream.context.clone();
            let entry = stream.entry.clone();
            tokio::select! {
                biased;
                () = stream_revoked(&context, &entry.dial.dial, &entry.peer) => stream.cut = Some(revocation::CUT),
                () = stream.run() => {}
            }
            // This drops the socket, which the HTTP relay needs in order to end.
            drop(stream);
        };
        tokio::join!(forwarding, OptionFuture::from(http_relay));
    });
}

/// Encodes the `Opened` frame with which the agent begins each path.
fn opened(answer: ResumeAnswer) -> Bytes {
    let opened = Answer::Opened(Opened::default().with_resume_answer(answer));
    // Encoding fails only for a frame above the size limit, and this one is small.
    frames::encode(&opened).unwrap_or_default().into()
}

/// Completes when no request to resume can arrive any more: the agent is shutting down, and either refuses dials or has
/// lost all its proxy connections. It opens no new ones at that stage.
async fn becomes_unreachable(context: &ServeContext) {
    let mut leaving = context.pool.leaving.subscribe();
    let mut connections = context.pool.connections.count();

    // Neither wait can fail, because the context owns the senders.
    let _ = leaving.wait_for(Option::is_some).await;
    tokio::select! {
        biased;
        () = context.pool.refuses_dials() => {}
        _ = connections.wait_for(|count| *count == 0) => {}
    }
}

/// The state of one resumable stream, which its task owns.
///
/// [`Self::run`] drives it until the stream ends. Dropping it, also when the task is cancelled, removes the stream from
/// the agent's table and writes its line of the access log.
struct ServedStream {
    context: Arc<ServeContext>,
    relay: Relay,
    entry: Arc<StreamEntry>,
    /// How long the stream waits for a new path, as promised in its ticket. A reload can shorten the wait.
    timeout: Duration,
    /// The proxy connection of the current path. `None` while there is no path, and once the agent leaves that
    /// connection.
    connection: Option<Arc<ProxyConnectionHandle>>,
    /// Set after a request to move away from a draining proxy: when [`MOVE_PATIENCE`] ends, and how many bytes of the
    /// stream precede the request.
    pending_move: Option<(Instant, u64)>,
    /// The proxy from which the dial arrived, for the access log.
    first_proxy: NodeName,
    address: Option<DialledAddress>,
    started: Instant,
    /// The number of paths after the first one.
    resumptions: u64,
    /// Whether the origin has had to find the stream by its id, because its dial got no answer.
    was_found: bool,
    /// Why the stream was cut off, for the access log.
    cut: Option<&'static str>,
    /// Makes a draining agent wait for this stream.
    _work: Option<Work>,
}

/// An event outside the relay that concerns the current path.
enum PathChange {
    /// The origin has opened a new path.
    Offered(Box<NewPath>),
    /// The agent is leaving the path's proxy connection, because it has a better one or is shutting down.
    ConnectionLeft,
    /// [`MOVE_PATIENCE`] has passed. The origin cannot read the request to move until it has read the first
    /// `bytes_before` bytes of the stream.
    MoveOverdue { bytes_before: u64 },
}

/// How the wait for a path has ended: `Continue` if a new path is attached, or `Break` with the result of the stream.
type Waited = ControlFlow<Result<(), RelayError>>;

impl ServedStream {
    /// Forwards on one path after another, until the stream has ended.
    async fn run(&mut self) {
        let result = loop {
            debug_assert!(
                self.pending_move.is_none() || self.connection.is_none(),
                "a move is pending only after the connection was left"
            );

            let entry = &self.entry;
            let connection = &self.connection;
            let patience = self.pending_move.map(|(until, bytes_before)| {
                Box::pin(tokio::time::sleep_until(until).map(move |()| bytes_before))
            });
            let change = async {
                let leaving = connection.as_ref().map(|handle| handle.leaving.cancelled());
                tokio::select! {
                    biased;
                    path = entry.next_path() => PathChange::Offered(path),
                    () = or_pending(leaving) => PathChange::ConnectionLeft,
                    bytes_before = or_pending(patience) => PathChange::MoveOverdue { bytes_before },
                }
            };

            // The relay is polled first: if an operator has ended the current path, the stream must end, and must not
            // continue on a new path that is already waiting.
            let event = tokio::select! {
                biased;
                event = self.relay.next_event() => event,
                change = when_woken(change) => match self.apply_change(change) {
                    Some(event) => event,
                    None => continue,
                },
            };
            match event {
                RelayEvent::Ended(result) => break result,
                // Only the origin can open a path, so the agent ignores a request to move.
                RelayEvent::MoveRequested => {}
                RelayEvent::Detached(loss) => {
                    if let Waited::Break(result) = Box::pin(self.wait_for_path(loss)).await {
                        break result;
                    }
                }
            }
        };

        self.leave_table();
        if let Err(error) = self.relay.end(result).await {
            self.cut = error.cause();
            // Without a confirmation, the origin has usually dialled again, and no user has lost the stream.
            let is_unresumed = matches!(error, RelayError::NotResumed { .. })
                && self.relay.stream().is_confirmed();
            self.context
                .pool
                .metrics
                .unresumed_streams
                .inc_by(is_unresumed.into());
            tracing::debug!(target: log_target::AGENT, %error, "a stream failed");
        }
    }

    /// Removes the stream from the agent's table. A proxy can send a dial twice, so the copy that carries the early
    /// bytes may still be on its way if the origin has found the stream without them.
    fn leave_table(&self) {
        let stream = self.relay.stream();
        let keeps_id = stream.received_count() > 0 && (self.was_found || !stream.is_confirmed());
        self.context.resumable.remove(&self.entry, keeps_id);
    }

    /// Returns an event if the change has detached the relay from its path.
    fn apply_change(&mut self, change: PathChange) -> Option<RelayEvent> {
        match change {
            PathChange::Offered(path) => {
                self.attach(*path);
                None
            }
            PathChange::ConnectionLeft => {
                self.leave_connection();
                None
            }
            PathChange::MoveOverdue { bytes_before } => {
                self.pending_move = None;
                // An origin that has acknowledged all bytes before the request can read it, and moves by itself.
                // Otherwise the path is reset, see `MOVE_PATIENCE`.
                let is_blocked = self.relay.stream().acknowledged_count() < bytes_before;
                is_blocked.then(|| self.relay.detach())
            }
        }
    }

    /// Asks the origin to move the stream to another connection, unless the agent is shutting down. A new path would
    /// then only lead to the same process.
    ///
    /// [`MOVE_PATIENCE`] applies only if the proxy drains. Otherwise the connection stays open while the path uses it.
    fn leave_connection(&mut self) {
        if let Some(connection) = self.connection.take()
            && self.context.pool.leaving.borrow().is_none()
        {
            self.relay.request_move();
            let until = Instant::now() + MOVE_PATIENCE;
            let bytes_before = self.relay.stream().read_bytes();
            self.pending_move = connection.is_draining().then_some((until, bytes_before));
        }
    }

    /// Continues on a new path, and reports the outcome to the task that received the request.
    ///
    /// Returns `false`, and changes nothing, if the count of received bytes in the request is impossible. That happens
    /// if the request was delayed, and the origin has acknowledged further bytes since.
    fn attach(&mut self, path: NewPath) -> bool {
        let answer = opened(ResumeAnswer::Received(self.relay.stream().received_count()));
        let attached = self.relay.attach((path.tunnel, answer), path.received);
        let is_attached = attached.is_ok();
        if is_attached {
            self.connection = Some(path.connection);
            self.pending_move = None;
            self.resumptions += 1;
            self.was_found |= !self.relay.stream().is_confirmed();
        }
        // Fails if the connection of the request has ended.
        let _ = path.outcome.send(attached);
        is_attached
    }

    /// Waits for a new path, after the current one has failed with the error `loss`.
    async fn wait_for_path(&mut self, loss: StreamError) -> Waited {
        let context = self.context.clone();
        let entry = self.entry.clone();
        let give_up = |why: String| Waited::Break(Err(RelayError::NotResumed { loss, why }));
        self.connection = None;
        self.pending_move = None;

        let principal = &entry.dial.dial.principal;
        let config = context.config();
        let streams_max = config.common.quic.streams_max;
        let timeout = config.resume_timeout;
        drop(config);

        // A detached stream uses no QUIC stream, so the limit of QUIC does not count it. It has a limit of its own.
        let Some(_counted) = context.resumable.detach(principal, streams_max) else {
            return give_up(format!(
                "{principal} has {streams_max} detached streams, which is the agent's quic.streams_max"
            ));
        };
        let _detached = GaugeGuard::new(&context.pool.metrics.detached_streams);

        let mut timeout = self.timeout.min(timeout);
        if !self.relay.stream().is_confirmed() {
            timeout = timeout.min(UNCONFIRMED_TIMEOUT_MAX);
        }
        let until = Instant::now() + timeout + RECONNECT_GRACE;
        // While this token exists, the pool treats a new proxy connection as urgent.
        let _waiting = context.pool.transports.waiting_streams.token();
        let mut refused = pin!(entry.refused());
        let mut unreachable = pin!(becomes_unreachable(&context));
        loop {
            tokio::select! {
                biased;
                event = self.relay.next_event() => if let RelayEvent::Ended(result) = event {
                    return Waited::Break(result);
                },
                path = entry.next_path() => if self.attach(*path) {
                    return Waited::Continue(());
                },
                () = &mut refused => return give_up("the request to resume was refused".into()),
                () = &mut unreachable => return give_up("the agent is leaving".into()),
                () = tokio::time::sleep_until(until) => return give_up(format!("no request within {timeout:?}")),
            }
        }
    }
}

impl Drop for ServedStream {
    fn drop(&mut self) {
        self.leave_table();
        let access = AccessEntry {
            pool: &self.context.pool,
            proxy: &self.first_proxy,
            dial: &self.entry.dial.dial,
            protocol: IpProtocol::Tcp,
            meter: None,
            started: self.started,
            result: Some(Ok(())),
            address: self.address.take(),
        };
        let totals = StreamTotals {
            sent_bytes: self.relay.stream().read_bytes(),
            received_bytes: self.relay.stream().delivered_bytes(),
            cut: self.cut,
        };
        access.log(totals, Some(self.resumptions));
    }
}
