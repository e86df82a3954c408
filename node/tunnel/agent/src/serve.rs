//! Serves the dials that proxies send to an agent.
//!
//! The *target* of a dial is an address, a host name, a Unix socket or a named service. A proxy opens one QUIC stream
//! for each dial, on behalf of a *principal*, such as a user or an ingress. The agent's pool of proxy connections
//! accepts that stream, and [`ServeContext`] spawns a task that runs [`stream`]:
//!
//! 1. [`read_request`] reads the first frame.
//! 2. [`authorize`] checks that this agent serves the principal.
//! 3. [`connect`] selects and opens the [`Destination`].
//! 4. The agent answers `Opened` or `Refused`. After `Opened`, it forwards bytes until the stream ends.
//!
//! A dial for UDP opens a *flow*, which carries datagrams instead of bytes. A TCP dial can also name a
//! [`Service`](crate::extension::Service), which runs in the agent's own process.
//!
//! | file | contents |
//! |---|---|
//! | `context.rs` | the state that all streams share, and the services that the agent announces to its proxies |
//! | `embedded.rs` | the services of an application that embeds the agent |
//! | `access.rs` | the access log |
//! | `revocation.rs` | checks open streams and flows again after each reload |
//! | `resume/` | streams that survive the loss of a proxy or of a QUIC connection |
//! | `health/` | health checks of services |
//! | `service_listener.rs` | the listeners of `service.listen`, for clients in the agent's own network |

mod access;
mod context;
pub(crate) mod embedded;
pub(crate) mod health;
mod resume;
mod revocation;
pub(crate) mod service_listener;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use mesh_io::forward;
use mesh_io::net::Socket;
use mesh_link::answer::{answer, refuse};
use mesh_link::denied;
use mesh_link::flow::{self, TargetEnd};
use mesh_link::hooks::OpenDial;
use mesh_link::observe::metrics::StreamMeter;
use mesh_link::quic::frames::{FrameError, FrameReader};
use mesh_link::quic::stall::StreamClient;
use mesh_link::quic::{RecvStream, SendStream, TunnelRecv, TunnelSend, TunnelStream};
use mesh_pool::connections::ProxyConnectionHandle;
use mesh_proto::refusal::Reason;
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::measured::DialReport;
use mesh_proto::wire::{Answer, Dial, DialKind, Open, Opened, Refused, ResumeOffer, WireError};
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use self::access::AccessEntry;
pub(crate) use self::context::ServeContext;
use self::resume::NewStream;
use self::revocation::{Reached, denied_by_program, flow_revoked, stream_revoked};
use crate::extension::{Accepted, StreamServer};
use crate::log_target;
use crate::targets::{DialledAddress, TargetConnection};

/// The longest duration of a dial, even if its request has a later deadline.
const DEADLINE_MAX: Duration = Duration::from_secs(300);

/// Serves one stream that a proxy has opened, until it ends.
///
/// A resumable stream must outlive `connection`, so it continues in a task of its own, and this function returns early.
async fn stream(
    context: Arc<ServeContext>,
    connection: Arc<ProxyConnectionHandle>,
    send: SendStream,
    mut recv: RecvStream,
) {
    let meter = StreamMeter::open(&context.pool.node_metrics);
    let rtt = connection.quic.rtt();
    context.pool.node_metrics.rtt.observe(rtt.as_secs_f64());
    let mut send = TunnelSend::new(send, meter.clone());

    let served = match read_request(&context, &mut send, &mut recv).await {
        Some(Ok(dial)) => Arc::new(dial),
        Some(Err(refused)) => {
            context.pool.metrics.dialled(Some(&refused));
            return refuse(&mut send, &mut recv, refused).await;
        }
        None => return,
    };
    meter.set_client(&served);

    // A request to resume moves an existing resumable stream onto this QUIC stream, and connects to no target.
    if let DialKind::Resume(request) = &served.kind {
        let dial = &served.dial;
        return Box::pin(resume::serve(
            &context,
            &connection,
            dial,
            request,
            send,
            recv,
        ))
        .await;
    }

    let dial = &served.dial;
    let protocol = served.kind.protocol();
    let mut access = AccessEntry {
        pool: &context.pool,
        proxy: &connection.proxy,
        dial,
        protocol,
        meter: Some(meter.clone()),
        started: Instant::now(),
        result: None,
        address: None,
    };

    // A draining agent waits for each TCP stream while its `work` guard exists, and may delay new streams here. It does
    // not wait for flows.
    let work = match protocol {
        IpProtocol::Tcp => Some(context.pool.gate.enter().await),
        IpProtocol::Udp => None,
    };
    let connected = tokio::select! {
        biased;
        connected = connect(&context, dial, protocol, &mut access.address) => connected,
        // The user has disconnected.
        () = send.stopped() => return,
    };
    // A probe is a test dial of `mesh explain`. It is logged, but does not count in the metrics.
    if !dial.is_probe() {
        let seconds = access.started.elapsed().as_secs_f64();
        context.pool.metrics.dial_duration.observe(seconds);
        context.pool.metrics.dialled(connected.as_ref().err());
    }
    access.result = Some(match &connected {
        Ok(_) => Ok(()),
        Err(refused) => Err(Box::new(refused.clone())),
    });
    let destination = match connected {
        Ok(destination) => destination,
        Err(refused) => return refuse(&mut send, &mut recv, refused).await,
    };

    let peer = destination.peer();
    // `Err` is no failure here: it returns the destination of a stream that is not resumable.
    let destination = match destination.into_resumable(&context, dial) {
        Ok((target, offer)) => {
            // The task of the resumable stream writes the line of the access log, so this entry must not. Without a
            // meter, dropping it writes nothing.
            access.meter = None;
            let stream = NewStream {
                dial: served.clone(),
                offer,
                target,
                peer,
                address: access.address.take(),
                started: access.started,
                work,
            };
            return resume::begin(&context, &connection, stream, send, recv);
        }
        // The origin relies on a record of its early bytes, which a plain stream lacks. It dials again without an id.
        Err(_) if dial.resume_offer().is_some_and(|offer| offer.id.is_some()) => {
            let refused = Refused::new(Reason::Unsupported, "this stream cannot resume");
            access.result = Some(Err(Box::new(refused.clone())));
            return refuse(&mut send, &mut recv, refused).await;
        }
        Err(destination) => destination,
    };

    // For TCP, the answer reports how long the connection took. For a flow, it permits QUIC datagrams.
    let opened = match protocol {
        IpProtocol::Tcp => Opened::default().with_report(DialReport {
            connect_time: access.started.elapsed(),
            onward: None,
        }),
        IpProtocol::Udp => flow::opened(&mut send),
    };
    if !answer(&mut send, &Answer::Opened(opened)).await {
        return;
    }

    let recv = TunnelRecv::new(recv, meter, &context.pool.budget);
    match destination {
        Destination::Socket(socket) | Destination::Pipe(socket) => {
            tokio::select! {
                biased;
                () = stream_revoked(&context, dial, &peer) => access.note_revoked(),
                forwarded = forward::socket(socket, TunnelStream::of(send, recv)) => if let Err(error) = forwarded {
                    tracing::debug!(target: log_target::AGENT, %error, "a stream failed");
                },
            }
        }
        // The futures of this and the following arms are boxed, so that their state does not enlarge the task of every
        // plain stream.
        Destination::Relayed(target) => {
            tokio::select! {
                biased;
                () = stream_revoked(&context, dial, &peer) => access.note_revoked(),
                () = Box::pin(forward_relayed(target, TunnelStream::of(send, recv))) => {}
            }
        }
        Destination::Flow(target) => {
            Box::pin(pass_flow(
                &context,
                dial,
                TunnelStream::of(send, recv),
                target,
            ))
            .await;
        }
        Destination::Server(server, permit) => {
            let stream = TunnelStream::of(send, recv);
            tokio::select! {
                biased;
                () = Box::pin(denied_by_program(&context, dial)) => access.note_revoked(),
                () = server.serve(dial, &connection, stream, permit) => {}
            }
        }
    }
}

/// A dial as the agent has received it. `kind` distinguishes a new stream, a new flow and a request to resume.
///
/// It is also the stream's [`StreamClient`]: when stalled streams hold too much memory, the client with the most of
/// them loses some. At an agent, a stream stalls because its target does not read, so each pair of principal and target
/// counts as a separate client.
#[derive(Debug)]
struct ServedDial {
    dial: Dial,
    kind: DialKind,
    /// Lets the program's authorizer decide about the stream again.
    _open: Option<Box<OpenDial>>,
}

impl StreamClient for ServedDial {
    fn name(&self) -> String {
        format!(
            "{} to {}",
            self.dial.principal,
            self.kind.protocol().to(&self.dial.target)
        )
    }
}

/// Refuses a UDP dial if the limit of flows is reached. Other dials pass unchanged.
fn admit(
    context: &ServeContext,
    dial: ServedDial,
    send: &mut TunnelSend,
) -> Result<ServedDial, Refused> {
    if dial.kind.protocol() == IpProtocol::Udp {
        flow::admit(send, format_args!("the agent {}", context.pool.name))?;
    }
    Ok(dial)
}

/// Relays the datagrams of a flow until it ends or a reload revokes it. While the agent shuts down, the flow ends once
/// it is quiet, and at the latest when the agent stops accepting dials.
async fn pass_flow(
    context: &ServeContext,
    dial: &Dial,
    stream: TunnelStream,
    target: Box<TargetEnd>,
) {
    let mut leave = context.pool.leaving.subscribe();
    let leaving = pin!(async {
        let _ = leave.wait_for(Option::is_some).await;
    });
    let revoked = flow_revoked(context, dial, target.addresses());
    flow::pass(
        flow::over(stream),
        flow::until(flow::until(target, revoked), context.pool.refuses_dials()),
        &context.pool.node_metrics.flows,
        leaving,
    )
    .await;
}

/// Forwards between `stream` and the socket of `target`, and drives the relay behind that socket.
async fn forward_relayed(target: TargetConnection, stream: TunnelStream) {
    if let (Err(error), _) = tokio::join!(
        forward::socket(target.socket, stream),
        OptionFuture::from(target.relay)
    ) {
        tracing::debug!(target: log_target::AGENT, %error, "a stream failed");
    }
}

/// What a dial has reached.
enum Destination<'a> {
    /// A direct TCP or Unix connection to the target.
    Socket(Box<dyn Socket>),
    /// An in-memory connection to a service in this process.
    Pipe(Box<dyn Socket>),
    /// A connection that has a relay in this process.
    Relayed(TargetConnection),
    /// A UDP socket that is connected to the target.
    Flow(Box<TargetEnd>),
    /// A service in this process that takes over the stream: see [`Accepted::Stream`].
    Server(&'a dyn StreamServer, Option<SemaphorePermit<'a>>),
}

impl From<TargetConnection> for Destination<'_> {
    fn from(target: TargetConnection) -> Self {
        match target.relay {
            Some(_) => Self::Relayed(target),
            None => Self::Socket(target.socket),
        }
    }
}

impl Destination<'_> {
    /// Returns what the stream is connected to, so that it can be checked again after a reload or at a request to
    /// resume. Flows and servers have other checks, and do not use the result.
    fn peer(&self) -> Reached {
        match self {
            Self::Socket(socket) => Reached::Target(socket.peer_addr()),
            Self::Relayed(target) => Reached::Target(target.socket.peer_addr()),
            Self::Pipe(_) => Reached::Pipe,
            Self::Flow(_) | Self::Server(..) => Reached::Target(None),
        }
    }

    /// Returns the connection and the accepted offer if the stream is to be resumable, and otherwise `self`. An *offer*
    /// is the part of a dial that asks for a stream that survives the loss of its QUIC stream.
    ///
    /// Flows and the streams of servers are never resumable: they end with their QUIC stream.
    fn into_resumable(
        self,
        context: &ServeContext,
        dial: &Dial,
    ) -> Result<(TargetConnection, ResumeOffer), Self> {
        match (self, resume::accept_offer(context, dial)) {
            (Self::Socket(socket) | Self::Pipe(socket), Some(offer)) => Ok((socket.into(), offer)),
            (Self::Relayed(target), Some(offer)) => Ok((target, offer)),
            (other, _) => Err(other),
        }
    }
}

/// Reads the first frame of a stream, and returns its dial or the refusal to send.
///
/// Returns `None` if the stream ends before its request.
async fn read_request(
    context: &ServeContext,
    send: &mut TunnelSend,
    recv: &mut RecvStream,
) -> Option<Result<ServedDial, Refused>> {
    let mut reader = FrameReader::default();
    let timeout = context.config().common.quic.handshake_timeout;
    let read = tokio::time::timeout(timeout, reader.next(recv)).await;

    let request = match read.map(|read| read.map(|open: Open| (open.dial_kind(), open))) {
        Ok(Ok((
            kind,
            Open::Dial(dial) | Open::Flow(dial) | Open::Resume(_, dial) | Open::WithId(dial),
        ))) => {
            let _open = context
                .pool
                .authorizations
                .hold(|| context.dial_info(&dial));
            admit(context, ServedDial { dial, kind, _open }, send)
        }
        Ok(Ok((_, Open::Control(_)))) => Err(Refused::new(
            Reason::Unsupported,
            "the agent already has a control stream with its proxy",
        )),
        Ok(Ok((_, Open::Routes(_) | Open::Find(_) | Open::ClusterRoutes(_) | Open::Admin(_)))) => {
            Err(Refused::new(
                Reason::Unsupported,
                "an agent has no routes; only proxies exchange them",
            ))
        }
        Ok(Err(FrameError::Wire(error @ WireError::UnknownFrame { .. }))) => Err(Refused::new(
            Reason::Unsupported,
            &format!(
                "this agent does not know that request ({error}); it may be older than the proxy"
            ),
        )),
        Ok(Err(FrameError::Wire(error))) => {
            tracing::warn!(target: log_target::AGENT, %error, "a proxy sent a malformed request");
            Err(Refused::new(
                Reason::Internal,
                &format!("the request is malformed: {error}"),
            ))
        }
        Ok(Err(FrameError::Ended | FrameError::Truncated | FrameError::Read(_))) => return None,
        Err(_) => Err(Refused::new(
            Reason::Timeout,
            "no request arrived on the stream",
        )),
    };
    Some(request)
}

/// Makes the checks that all dials and all requests to resume must pass.
///
/// The dial must name this agent, the agent must still accept dials, and the principal must not be on the deny list.
/// Then an agent with a sole service refuses all other targets, and a dial that forbids aliases (second names of
/// discovered ports) must not name one. The authorizer of an embedding application is last. `agent.allow` is not
/// checked here, but while connecting, because it depends on the addresses of the target.
async fn authorize(
    context: &ServeContext,
    dial: &Dial,
    protocol: IpProtocol,
) -> Result<(), Refused> {
    if dial.agent.local_name(&context.pool.cluster).as_ref() != Some(&context.pool.name) {
        let message = format!(
            "this is the agent {}, not {}",
            context.pool.name, dial.agent
        );
        return Err(Refused::new(Reason::NoAgent, &message));
    }

    // An agent that shuts down still accepts dials for a while, so `leaving` alone is no reason to refuse.
    let leave = *context.pool.leaving.borrow();
    if leave.is_some_and(|leave| !leave.accepts_dials) {
        return Err(Refused::new(
            Reason::Draining,
            "the agent is about to leave",
        ));
    }

    // Some services check the principal at each request, and return the reason in their own protocol. Services exist
    // only for TCP, so a UDP dial to such a name is checked here.
    if protocol == IpProtocol::Udp || !context.service_checks_deny_list(&dial.target) {
        denied::check_principal(&context.config(), &dial.principal)
            .map_err(|why| Refused::new(Reason::NotAllowed, &why))?;
    }

    if let Some(sole) = &context.sole_service
        && !sole.offers(&dial.target)
    {
        return Err(sole.refusal(&dial.target));
    }
    context.targets.refuse_alias(dial, protocol)?;

    let deadline = Duration::from_millis(dial.deadline_ms).min(DEADLINE_MAX);
    let authorizations = &context.pool.authorizations;
    let authorized = authorizations.authorize(protocol, deadline, || context.dial_info(dial));
    authorized
        .await
        .map_err(|(reason, why)| Refused::new(reason, &why))
}

/// Authorizes `dial`, and connects to its target within its deadline. It sets `dialled` if it dials an address.
///
/// If several kinds of destination have the name of a TCP target, the first of these applies: a service of an
/// extension, a listener of the embedding application, and a configured, discovered or exposed service.
async fn connect<'a>(
    context: &'a ServeContext,
    dial: &Dial,
    protocol: IpProtocol,
    dialled: &mut Option<DialledAddress>,
) -> Result<Destination<'a>, Refused> {
    let deadline = Duration::from_millis(dial.deadline_ms).min(DEADLINE_MAX);
    let started = Instant::now();
    authorize(context, dial, protocol).await?;

    if protocol == IpProtocol::Udp {
        let flow = context
            .targets
            .connect_flow(&dial.target, started, deadline, dialled);
        return Ok(Destination::Flow(Box::new(Box::pin(flow).await?)));
    }

    let relay = match context.accept_by_service(dial)? {
        Some(Accepted::Stream(server, permit)) => return Ok(Destination::Server(server, permit)),
        Some(Accepted::Pipe(socket)) => return Ok(Destination::Pipe(socket)),
        Some(Accepted::Relay(relay)) => Some(relay),
        // An exposed port has no address that a probe could test.
        None if dial.is_connect_only() && !context.is_exposed(&dial.target) => {
            let probe = context
                .targets
                .probe(&dial.target, started, deadline, dialled);
            return Box::pin(probe).await.map(Destination::Socket);
        }
        None => context.interceptor_of(dial),
    };
    if let Some(relay) = relay {
        let connected = relay.connect(&context.targets, &dial.target, started, deadline, dialled);
        return connected.await.map(Destination::from);
    }

    context
        .targets
        .connect(&dial.target, started, deadline, dialled)
        .await
        .map(Destination::Socket)
}
