//! The task of one resumable stream: forwards on its current path, and waits for a new one after a loss.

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

use super::table::{NewPath, StreamEntry};
use super::{LOG_TARGET, NewStream};
use crate::serve::ServeContext;
use crate::serve::access::AccessEntry;
use crate::serve::revocation::stream_revoked;

/// How long a request to move may wait behind bytes that the origin does not read, while the proxy drains.
const MOVE_PATIENCE: Duration = Duration::from_secs(3);

/// Starts the task. It sends the ticket first.
pub(super) fn spawn(
    context: Arc<ServeContext>,
    connection: Arc<ProxyConnectionHandle>,
    new: NewStream,
    tunnel: TunnelStream,
) {
    let ticket = ResumeTicket {
        id: ResumeId(context.pool.random.bytes()),
        instance: context.pool.instance,
        timeout_ms: new.offer.timeout_ms,
    };
    let client: Weak<dyn StreamClient> = Arc::<_>::downgrade(&new.dial) as _;
    let tasks = context.resumable.tasks.clone();
    // Boxed, because the state of an async block would contain it twice.
    let mut stream = Box::new(ServedStream {
        relay: Relay::new(
            ResumableStream::agent(new.offer.early_bytes, Limits::WIRE),
            new.target.socket,
            (tunnel, opened(ResumeAnswer::Ticket(ticket))),
            KeptBytes::new(&context.pool.budget, Some(client)),
        ),
        entry: context.resumable.insert(ticket.id, new.dial, new.peer),
        timeout: Duration::from_millis(ticket.timeout_ms),
        first_proxy: connection.proxy.clone(),
        connection: Some(connection),
        pending_move: None,
        started: new.started,
        resumptions: 0,
        cut: None,
        _work: new.work,
        context,
    });
    let splitting = new.target.relay;
    tasks.execute(async move {
        let forwarding = async move {
            let (context, entry) = (stream.context.clone(), stream.entry.clone());
            tokio::select! {
                biased;
                () = stream_revoked(&context, &entry.dial.dial, &entry.peer) => stream.cut = Some(revocation::CUT),
                () = stream.run() => {}
            }
            // The relay in front of an intercepted target ends when the socket is dropped.
            drop(stream);
        };
        tokio::join!(forwarding, OptionFuture::from(splitting));
    });
}

fn opened(answer: ResumeAnswer) -> Bytes {
    let opened = Answer::Opened(Opened::default().with_resume_answer(answer));
    // Only a frame above its limit fails.
    frames::encode(&opened).unwrap_or_default().into()
}

/// Completes when no request can arrive any more. A leaving agent opens no new connection.
async fn becomes_unreachable(context: &ServeContext) {
    let (mut leaving, mut connections) = (
        context.pool.leaving.subscribe(),
        context.pool.connections.count(),
    );
    // The context owns the senders.
    let _ = leaving.wait_for(Option::is_some).await;
    tokio::select! {
        biased;
        () = context.pool.refuses_dials() => {}
        _ = connections.wait_for(|count| *count == 0) => {}
    }
}

/// Dropping it writes the stream's line of the access log.
struct ServedStream {
    context: Arc<ServeContext>,
    relay: Relay,
    entry: Arc<StreamEntry>,
    timeout: Duration,
    /// That of the current path, until the agent leaves it.
    connection: Option<Arc<ProxyConnectionHandle>>,
    /// The end of [`MOVE_PATIENCE`], and the bytes before the request.
    pending_move: Option<(Instant, u64)>,
    first_proxy: NodeName,
    started: Instant,
    resumptions: u64,
    cut: Option<&'static str>,
    _work: Option<Work>,
}

/// An event outside the relay that concerns the current path.
enum PathChange {
    Offered(Box<NewPath>),
    /// The agent has a better connection, or exits.
    ConnectionLeft,
    /// [`MOVE_PATIENCE`] has passed. The origin cannot read the request to move before these bytes.
    MoveOverdue {
        bytes_before: u64,
    },
}

/// How the wait for a path has ended: with the path, or with the result of the stream.
type Waited = ControlFlow<Result<(), RelayError>>;

impl ServedStream {
    async fn run(&mut self) {
        let result = loop {
            let (entry, connection) = (&self.entry, &self.connection);
            let patience = self.pending_move.map(|(until, bytes_before)| {
                Box::pin(tokio::time::sleep_until(until).map(move |()| bytes_before))
            });
            let change = async {
                let leaving = connection.as_ref().map(|it| it.leaving.cancelled());
                tokio::select! {
                    biased;
                    path = entry.next_path() => PathChange::Offered(path),
                    () = or_pending(leaving) => PathChange::ConnectionLeft,
                    bytes_before = or_pending(patience) => PathChange::MoveOverdue { bytes_before },
                }
            };
            // The relay comes first, so that a path that an operator has ended is not replaced.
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
                RelayEvent::MoveRequested => {}
                RelayEvent::Detached(loss) => {
                    if let Waited::Break(result) = Box::pin(self.wait_for_path(loss)).await {
                        break result;
                    }
                }
            }
        };
        self.context.resumable.remove(&self.entry);
        if let Err(error) = self.relay.end(result).await {
            self.cut = error.cause();
            let is_unresumed = matches!(error, RelayError::NotResumed { .. });
            self.context
                .pool
                .metrics
                .unresumed_streams
                .inc_by(is_unresumed.into());
            tracing::debug!(target: LOG_TARGET, %error, "a stream failed");
        }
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
                let is_blocked = self.relay.stream().acknowledged_count() < bytes_before;
                is_blocked.then(|| self.relay.detach())
            }
        }
    }

    /// Requests a move to another connection, unless the agent exits.
    fn leave_connection(&mut self) {
        if let Some(connection) = self.connection.take()
            && self.context.pool.leaving.borrow().is_none()
        {
            self.relay.request_move();
            let pending = (
                Instant::now() + MOVE_PATIENCE,
                self.relay.stream().read_bytes(),
            );
            self.pending_move = connection.is_draining().then_some(pending);
        }
    }

    /// Returns `false` for a request that was delayed until its count became outdated.
    fn attach(&mut self, path: NewPath) -> bool {
        let answer = opened(ResumeAnswer::Received(self.relay.stream().received_count()));
        let attached = self.relay.attach((path.tunnel, answer), path.received);
        let is_attached = attached.is_ok();
        if is_attached {
            (self.connection, self.pending_move) = (Some(path.connection), None);
            self.resumptions += 1;
        }
        // Fails if the connection of the request has ended.
        let _ = path.outcome.send(attached);
        is_attached
    }

    async fn wait_for_path(&mut self, loss: StreamError) -> Waited {
        let (context, entry) = (self.context.clone(), self.entry.clone());
        let give_up = |why: String| Waited::Break(Err(RelayError::NotResumed { loss, why }));
        (self.connection, self.pending_move) = (None, None);
        let (principal, config) = (&entry.dial.dial.principal, context.config());
        let (streams_max, timeout) = (config.common.quic.streams_max, config.resume_timeout);
        drop(config);
        let Some(_counted) = context.resumable.detach(principal, streams_max) else {
            return give_up(format!(
                "{principal} has {streams_max} detached streams, which is the agent's quic.streams_max"
            ));
        };
        let _detached = GaugeGuard::new(&context.pool.metrics.detached_streams);
        let timeout = self.timeout.min(timeout);
        let until = Instant::now() + timeout + RECONNECT_GRACE;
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
        self.context.resumable.remove(&self.entry);
        let access = AccessEntry {
            agent: &self.context.pool.name,
            cluster: &self.context.pool.cluster,
            proxy: &self.first_proxy,
            dial: &self.entry.dial.dial,
            protocol: IpProtocol::Tcp,
            meter: None,
            started: self.started,
            result: Some(Ok(())),
        };
        let totals = StreamTotals {
            sent_bytes: self.relay.stream().read_bytes(),
            received_bytes: self.relay.stream().delivered_bytes(),
            cut: self.cut,
        };
        access.log(totals, Some(self.resumptions));
    }
}
