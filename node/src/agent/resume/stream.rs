//! The task of one resumable stream: forwards on its current path, and waits for a new one after a loss.

use std::ops::ControlFlow;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::OptionFuture;
use hyper::rt::Executor as _;
use mesh_proto::name::NodeName;
use mesh_proto::resume::{Limits, ResumableStream};
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::{Answer, Opened, ResumeAnswer, ResumeId, ResumeTicket};
use tokio::time::Instant;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::NewStream;
use super::table::{NewPath, StreamEntry};
use crate::agent::AgentContext;
use crate::agent::access::AccessEntry;
use crate::agent::connections::ProxyConnectionHandle;
use crate::io::forward::resumable::{Relay, RelayError, RelayEvent};
use crate::io::tasks::{or_pending, when_woken};
use crate::link::quic::stall::{KeptBytes, StreamClient};
use crate::link::quic::{StreamError, TunnelStream, frames};
use crate::observe::metrics::{GaugeGuard, StreamTotals};

const LOG_TARGET: &str = "node::agent::session";

/// Starts the task. It sends the ticket first.
pub(super) fn spawn(
    context: Arc<AgentContext>,
    connection: Arc<ProxyConnectionHandle>,
    new: NewStream,
    tunnel: TunnelStream,
) {
    let ticket = ResumeTicket {
        id: ResumeId(context.random.bytes()),
        instance: context.instance,
        timeout_ms: new.offer.timeout_ms,
    };
    let client: Weak<dyn StreamClient> = Arc::<_>::downgrade(&new.dial) as _;
    let peer = new.target.socket.peer_addr();
    let tasks = context.resumable.tasks.clone();
    // Boxed, because the state of an async block would contain it twice.
    let mut stream = Box::new(ServedStream {
        relay: Relay::new(
            ResumableStream::agent(new.offer.early_bytes, Limits::WIRE),
            new.target.socket,
            (tunnel, opened(ResumeAnswer::Ticket(ticket))),
            KeptBytes::new(&context.budget, Some(client)),
        ),
        entry: context.resumable.insert(ticket.id, new.dial, peer),
        timeout: Duration::from_millis(ticket.timeout_ms),
        first_proxy: connection.proxy.clone(),
        connection: Some(connection),
        started: new.started,
        resumptions: 0,
        cut: None,
        _earlier: new.earlier,
        context,
    });
    let splitting = new.target.relay;
    tasks.execute(async move {
        let forwarding = async move {
            stream.run().await;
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

/// Dropping it writes the stream's line of the access log.
struct ServedStream {
    context: Arc<AgentContext>,
    relay: Relay,
    entry: Arc<StreamEntry>,
    timeout: Duration,
    /// That of the current path, until the agent leaves it.
    connection: Option<Arc<ProxyConnectionHandle>>,
    first_proxy: NodeName,
    started: Instant,
    resumptions: u64,
    cut: Option<&'static str>,
    _earlier: Option<TaskTrackerToken>,
}

/// How the wait for a path has ended: with the path, or with the result of the stream.
type Waited = ControlFlow<Result<(), RelayError>>;

impl ServedStream {
    async fn run(&mut self) {
        let result = loop {
            let (entry, connection) = (&self.entry, &self.connection);
            let news = async {
                let leaving = connection.as_ref().map(|it| it.leaving.cancelled());
                tokio::select! {
                    biased;
                    path = entry.next_path() => Some(path),
                    () = or_pending(leaving) => None,
                }
            };
            // The relay comes first, so that a path that an operator has ended is not replaced.
            let event = tokio::select! {
                biased;
                event = self.relay.next() => event,
                path = when_woken(news) => {
                    match path {
                        Some(path) => drop(self.attach(*path)),
                        None => self.leave_connection(),
                    }
                    continue;
                }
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
                .metrics
                .unresumed_streams
                .inc_by(is_unresumed.into());
            tracing::debug!(target: LOG_TARGET, %error, "a stream failed");
        }
    }

    /// The agent leaves a connection when it has a better one, unless it exits.
    fn leave_connection(&mut self) {
        self.connection = None;
        if self.context.leaving.borrow().is_none() {
            self.relay.request_move();
        }
    }

    /// Returns `false` for a request that was delayed until its count became outdated.
    fn attach(&mut self, path: NewPath) -> bool {
        let answer = opened(ResumeAnswer::Received(self.relay.stream().received_count()));
        if let Err(error) = self.relay.attach((path.tunnel, answer), path.received) {
            tracing::debug!(target: LOG_TARGET, %error, "ignored a request to resume");
            return false;
        }
        self.connection = Some(path.connection);
        self.resumptions += 1;
        true
    }

    async fn wait_for_path(&mut self, loss: StreamError) -> Waited {
        let (context, entry) = (self.context.clone(), self.entry.clone());
        let give_up = |why: String| Waited::Break(Err(RelayError::NotResumed { loss, why }));
        self.connection = None;
        let (principal, config) = (&entry.dial.dial.principal, context.config());
        let (streams_max, timeout) = (config.common.quic.streams_max, config.resume_timeout.0);
        drop(config);
        let Some(_counted) = context.resumable.detach(principal, streams_max) else {
            return give_up(format!(
                "{principal} has {streams_max} detached streams, which is the agent's quic.streams_max"
            ));
        };
        let _detached = GaugeGuard::new(&context.metrics.detached_streams);
        let timeout = self.timeout.min(timeout);
        let (until, mut leaving) = (Instant::now() + timeout, context.leaving.subscribe());
        loop {
            tokio::select! {
                biased;
                event = self.relay.next() => if let RelayEvent::Ended(result) = event {
                    return Waited::Break(result);
                },
                path = entry.next_path() => if self.attach(*path) {
                    return Waited::Continue(());
                },
                // It opens no new connection, and would wait for an origin that may sleep.
                _ = leaving.wait_for(Option::is_some) => return give_up("the agent is leaving".into()),
                () = tokio::time::sleep_until(until) => return give_up(format!("no request within {timeout:?}")),
            }
        }
    }
}

impl Drop for ServedStream {
    fn drop(&mut self) {
        self.context.resumable.remove(&self.entry);
        let access = AccessEntry {
            agent: &self.context.name,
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
