//! Serves the dials that proxies send to an agent.
//!
//! A *dial* is a request for a connection to a *target*: an address, a host name, a Unix socket or a named service. A
//! proxy opens one QUIC stream for each dial, on behalf of a *principal*, such as a user or an ingress. The agent's
//! pool of proxy connections accepts that stream, and [`ServeContext`] spawns a task that runs [`stream`]:
//!
//! 1. [`read_request`] reads the first frame.
//! 2. [`authorize`] checks that this agent serves the principal.
//! 3. [`connect`] selects and opens the [`Destination`].
//! 4. The agent answers `Opened` or `Refused`. After `Opened`, it forwards bytes until the stream ends.
//!
//! A dial for UDP opens a *flow*, which carries datagrams instead of bytes. A few service names lead to the agent's
//! *own services*, which it implements itself: the signer of certificates, access to the Kubernetes API, and the
//! workload API for developer sessions.
//!
//! | file | contents |
//! |---|---|
//! | `context.rs` | the state that all streams share, and the services that the agent announces to its proxies |
//! | `targets.rs` | connects to a target that `agent.allow` permits |
//! | `split.rs` | connects to a service, or to the developer sessions that intercept it |
//! | `embedded.rs` | the services of an application that embeds the agent |
//! | `access.rs` | the access log |
//! | `revocation.rs` | checks open streams and flows again after each reload |
//! | `resume/` | streams that survive the loss of a proxy or of a QUIC connection |
//! | `health/` | health checks of services |
//! | `service_listener.rs` | the listeners of `service.listen`, for clients in the agent's own network |
//! | `share/` | the agent of `mesh share`, and the requests that it reports or rewrites |

mod access;
mod context;
pub(crate) mod embedded;
pub(crate) mod health;
mod resume;
mod revocation;
pub(crate) mod service_listener;
pub mod share;
mod split;
mod targets;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use mesh_develop::{kubernetes, workload};
use mesh_io::forward;
use mesh_io::net::Socket;
use mesh_link::answer::{answer, refuse};
use mesh_link::denied;
use mesh_link::flow::{self, TargetEnd};
use mesh_link::hooks::DialInfo;
use mesh_link::observe::metrics::StreamMeter;
use mesh_link::quic::frames::{FrameError, FrameReader};
use mesh_link::quic::stall::StreamClient;
use mesh_link::quic::{RecvStream, SendStream, TunnelRecv, TunnelSend, TunnelStream};
use mesh_link::renewal;
use mesh_pool::connections::ProxyConnectionHandle;
use mesh_proto::refusal::Reason;
use mesh_proto::target::{IpProtocol, Target};
use mesh_proto::wire::measured::DialReport;
use mesh_proto::wire::{Answer, Dial, DialKind, Open, Opened, Refused, ResumeOffer, WireError};
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use self::access::AccessEntry;
pub(crate) use self::context::ServeContext;
use self::resume::NewStream;
use self::revocation::{flow_revoked, stream_revoked};
use self::targets::{
    DialledAddress, Reached, TargetConnection, connect_flow, connect_target, is_exposed,
    probe_target,
};
use crate::identity::signer::sso::{self, SsoConnection};
use crate::identity::signer::{self, Signer};

const LOG_TARGET: &str = "node::agent::session";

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
        Destination::Socket(socket) | Destination::Embedded(socket) => {
            tokio::select! {
                biased;
                () = stream_revoked(&context, dial, &peer) => access.note_revoked(),
                forwarded = forward::socket(socket, TunnelStream::of(send, recv)) => if let Err(error) = forwarded {
                    tracing::debug!(target: LOG_TARGET, %error, "a stream failed");
                },
            }
        }
        // The futures of this and the following arms are boxed, so that their state does not enlarge the task of every
        // plain stream.
        Destination::Split(target) => {
            tokio::select! {
                biased;
                () = stream_revoked(&context, dial, &peer) => access.note_revoked(),
                () = Box::pin(forward_split(target, TunnelStream::of(send, recv))) => {}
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
        Destination::Signer(signer) => {
            let principal = dial.principal.clone();
            let stream = TunnelStream::of(send, recv);
            Box::pin(signer::serve(
                context.identity.clone(),
                signer,
                principal,
                stream,
            ))
            .await;
        }
        Destination::Sso(login) => {
            let principal = dial.principal.clone();
            let stream = TunnelStream::of(send, recv);
            Box::pin(login.serve(context.identity.clone(), principal, stream)).await;
        }
        Destination::Kubernetes => {
            let user = dial.actor();
            let stream = TunnelStream::of(send, recv);
            // Once this completes, the stream closes as soon as it is idle, and its client opens another one.
            let leaving = connection.idle_end().cancelled_owned();
            Box::pin(kubernetes::access::serve(
                context.develop.clone(),
                user,
                stream,
                leaving,
            ))
            .await;
        }
        Destination::Workloads(permit) => {
            Box::pin(workload::serve(
                context.develop.clone(),
                dial.principal.clone(),
                TunnelStream::of(send, recv),
                permit,
                connection.idle_end(),
            ))
            .await;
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

/// Forwards between `stream` and the socket of `target`, and drives the relay behind that socket if there is one.
async fn forward_split(target: TargetConnection, stream: TunnelStream) {
    if let (Err(error), _) = tokio::join!(
        forward::socket(target.socket, stream),
        OptionFuture::from(target.relay)
    ) {
        tracing::debug!(target: LOG_TARGET, %error, "a stream failed");
    }
}

/// What a dial has reached.
enum Destination<'a> {
    /// A direct TCP or Unix connection to the target.
    Socket(Box<dyn Socket>),
    /// An in-memory connection to a listener of the application that embeds the agent.
    Embedded(Box<dyn Socket>),
    /// A connection that may lead through an HTTP relay in this process: developer sessions may intercept the target
    /// (see [`split`]), or `mesh share` rewrites its requests.
    Split(TargetConnection),
    /// A UDP socket that is connected to the target.
    Flow(Box<TargetEnd>),
    /// The service that renews certificates, at an agent that has the authority's key.
    Signer(Arc<Signer>),
    /// The service that issues certificates after a login at an OpenID Connect provider.
    Sso(SsoConnection),
    /// The service that forwards a user's requests to the Kubernetes API server.
    Kubernetes,
    /// The API for developer sessions. The permit counts the stream towards the limit of such streams.
    Workloads(SemaphorePermit<'a>),
}

impl Destination<'_> {
    /// Returns what the stream is connected to, so that it can be checked again after a reload or at a request to
    /// resume. Flows and own services have other checks, and do not use the result.
    fn peer(&self) -> Reached {
        match self {
            Self::Socket(socket) => Reached::Target(socket.peer_addr()),
            Self::Split(target) => Reached::Target(target.socket.peer_addr()),
            Self::Embedded(_) => Reached::Embedded,
            Self::Flow(_)
            | Self::Signer(_)
            | Self::Sso(_)
            | Self::Kubernetes
            | Self::Workloads(_) => Reached::Target(None),
        }
    }

    /// Returns the connection and the accepted offer if the stream is to be resumable, and otherwise `self`. An *offer*
    /// is the part of a dial that asks for a stream that survives the loss of its QUIC stream.
    ///
    /// Flows and streams to the agent's own services are never resumable: they end with their QUIC stream.
    fn into_resumable(
        self,
        context: &ServeContext,
        dial: &Dial,
    ) -> Result<(TargetConnection, ResumeOffer), Self> {
        match (self, resume::accept_offer(context, dial)) {
            (Self::Socket(socket) | Self::Embedded(socket), Some(offer)) => {
                Ok((socket.into(), offer))
            }
            (Self::Split(target), Some(offer)) => Ok((target, offer)),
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
        ))) => admit(context, ServedDial { dial, kind }, send),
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
            tracing::warn!(target: LOG_TARGET, %error, "a proxy sent a malformed request");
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
/// Then the agent of `mesh share` refuses all targets but its shared port, and a dial that forbids aliases (second
/// names of Kubernetes ports) must not name one. The authorizer of an embedding application is last. `agent.allow` is
/// not checked here, but while connecting, because it depends on the addresses of the target.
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

    // The agent's own services check the principal at each request, and return the reason in their own protocol. They
    // exist only for TCP, so a UDP dial to such a name is checked here.
    if protocol == IpProtocol::Udp || !is_own_service(context, &dial.target) {
        denied::check_principal(&context.config(), &dial.principal)
            .map_err(|why| Refused::new(Reason::NotAllowed, &why))?;
    }

    context.share.check(&dial.target)?;
    targets::refuse_alias(context, dial, protocol)?;

    let info = || DialInfo {
        agent: dial.agent.clone(),
        target: dial.target.clone(),
        principal: dial.principal.clone(),
    };
    if let Err(why) = context.pool.hooks.authorize_by(protocol, info).await {
        return Err(Refused::new(Reason::NotAllowed, &why));
    }
    Ok(())
}

/// Returns whether `target` is the signer, the Kubernetes service or the workload API of this agent. The service for
/// single sign-on is not among them, so [`authorize`] checks the deny list for its dials.
fn is_own_service(context: &ServeContext, target: &Target) -> bool {
    (context.identity.signer.is_some() && renewal::is_target(target))
        || kubernetes::access::is_target(&context.develop, target)
        || workload::is_target(&context.develop, target)
}

/// Authorizes `dial`, and connects to its target within its deadline. It sets `dialled` unless the agent itself or a
/// developer session serves the target.
///
/// If several kinds of destination have the name of a TCP target, the first of these applies: a service that the agent
/// implements itself, a listener of the embedding application, and a configured, discovered or exposed service.
async fn connect<'a>(
    context: &'a Arc<ServeContext>,
    dial: &Dial,
    protocol: IpProtocol,
    dialled: &mut Option<DialledAddress>,
) -> Result<Destination<'a>, Refused> {
    let deadline = Duration::from_millis(dial.deadline_ms).min(DEADLINE_MAX);
    let started = Instant::now();
    authorize(context, dial, protocol).await?;

    if protocol == IpProtocol::Udp {
        let target = Box::pin(connect_flow(
            context,
            &dial.target,
            started,
            deadline,
            dialled,
        ))
        .await?;
        return Ok(Destination::Flow(Box::new(target)));
    }

    if let Some(signer) = &context.identity.signer
        && renewal::is_target(&dial.target)
    {
        return Ok(Destination::Signer(signer.clone()));
    }
    if let Some(service) = sso::find(&context.identity, &dial.target) {
        return service.accept().map(Destination::Sso);
    }
    if kubernetes::access::is_target(&context.develop, &dial.target) {
        return Ok(Destination::Kubernetes);
    }
    if workload::is_target(&context.develop, &dial.target) {
        let permit = context.develop.workload_streams.try_acquire();
        return permit.map(Destination::Workloads).map_err(|_| {
            Refused::new(
                Reason::Overloaded,
                "the agent serves too many developer sessions; try again later",
            )
        });
    }

    if let Some(socket) = context.embedded.connect(dial)? {
        return Ok(Destination::Embedded(socket));
    }

    // The ports of sessions and of `mesh share` are reached in ways of their own.
    if dial.is_connect_only() && !is_exposed(context, &dial.target) && !context.share.is_enabled() {
        return Box::pin(probe_target(
            context,
            &dial.target,
            started,
            deadline,
            dialled,
        ))
        .await
        .map(Destination::Socket);
    }

    // If the config has workloads, a developer session may serve the target. A probe bypasses the sessions and tests
    // the real service, unless the target is a port that exists only in a session.
    if !context.config().sessions.workloads.is_empty()
        && (!dial.is_probe() || is_exposed(context, &dial.target))
    {
        return Box::pin(split::connect(
            context,
            &dial.target,
            started,
            deadline,
            dialled,
        ))
        .await
        .map(Destination::Split);
    }

    let socket = connect_target(context, &dial.target, started, deadline, dialled)
        .await
        .inspect_err(|refused| context.share.unreachable(refused))?;
    // The agent of `mesh share` observes the connection, and may put an HTTP relay in front of it. In other agents,
    // `wrap` changes nothing.
    let target = context.share.wrap(context, &dial.target, socket);
    Ok(match target.relay {
        Some(_) => Destination::Split(target),
        None => Destination::Socket(target.socket),
    })
}
