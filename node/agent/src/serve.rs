//! Serves a dial: reads the request, checks it, connects to the target, and forwards.
//!
//! | file | contents |
//! |---|---|
//! | `context.rs` | what the streams share, and what the agent announces to its proxies |
//! | `targets.rs`, `split.rs` | connects to a target; or to the sessions that intercept it |
//! | `embedded.rs` | the services of an application that embeds the agent |
//! | `access.rs` | the access log |
//! | `revocation.rs` | checks open streams and flows again after each reload |
//! | `resume/` | streams that outlast their path, and requests to resume them |
//! | `health/`, `service_listener.rs` | health checks of services; the listeners of `service.listen` |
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
use mesh_proto::wire::{
    Answer, Dial, DialKind, Open, Opened, Opening, Refused, ResumeOffer, WireError,
};
use tokio::sync::SemaphorePermit;
use tokio::time::Instant;

use self::access::AccessEntry;
pub(crate) use self::context::ServeContext;
use self::resume::NewStream;
use self::revocation::{flow_revoked, stream_revoked};
use self::targets::{Reached, TargetConnection, connect_flow, connect_target, is_exposed};
use crate::identity::signer::sso::{self, SsoConnection};
use crate::identity::signer::{self, Signer};

const LOG_TARGET: &str = "node::agent::session";

/// The longest duration of a dial, even if its request has a later deadline.
const DEADLINE_MAX: Duration = Duration::from_secs(300);

/// Serves one stream that a proxy has opened, until it ends.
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
    let (dial, protocol) = (&served.dial, served.kind.protocol());
    let mut access = AccessEntry {
        agent: &context.pool.name,
        cluster: &context.pool.cluster,
        proxy: &connection.proxy,
        dial,
        protocol,
        meter: Some(meter.clone()),
        started: Instant::now(),
        result: None,
    };
    let work = match protocol {
        IpProtocol::Tcp => Some(context.pool.gate.enter().await),
        IpProtocol::Udp => None,
    };
    let connected = tokio::select! {
        biased;
        connected = connect(&context, dial, protocol) => connected,
        // The user has disconnected.
        () = send.stopped() => return,
    };
    if !dial.is_probe() {
        let seconds = access.started.elapsed().as_secs_f64();
        context.pool.metrics.dial_duration.observe(seconds);
        context.pool.metrics.dialled(connected.as_ref().err());
    }
    access.result = Some(connected.as_ref().map(drop).map_err(Refused::clone));
    let destination = match connected {
        Ok(destination) => destination,
        Err(refused) => return refuse(&mut send, &mut recv, refused).await,
    };
    let peer = destination.peer();
    let destination = match destination.into_resumable(&context, dial) {
        Ok((target, offer)) => {
            access.meter = None;
            let stream = NewStream {
                dial: served.clone(),
                offer,
                target,
                peer,
                started: access.started,
                work,
            };
            return resume::begin(&context, &connection, stream, send, recv);
        }
        Err(destination) => destination,
    };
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
        // The others are boxed, so that plain streams do not pay for their state.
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
            let (principal, stream) = (dial.principal.clone(), TunnelStream::of(send, recv));
            Box::pin(signer::serve(
                context.identity.clone(),
                signer,
                principal,
                stream,
            ))
            .await;
        }
        Destination::Sso(login) => {
            let (principal, stream) = (dial.principal.clone(), TunnelStream::of(send, recv));
            Box::pin(login.serve(context.identity.clone(), principal, stream)).await;
        }
        Destination::Kubernetes => {
            let (user, stream) = (dial.actor(), TunnelStream::of(send, recv));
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

/// The slow reader at an agent is the target, so that each target of a principal counts as a client.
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

/// Applies the limit of flows.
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
    Socket(Box<dyn Socket>),
    Embedded(Box<dyn Socket>),
    /// A target that developer sessions may intercept, or whose requests a share rewrites.
    Split(TargetConnection),
    Flow(Box<TargetEnd>),
    Signer(Arc<Signer>),
    Sso(SsoConnection),
    Kubernetes,
    Workloads(SemaphorePermit<'a>),
}

impl Destination<'_> {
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

    /// Returns the connection and the terms if the stream is to be resumable. The agent's own services end with their path.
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

/// Returns `None` if the stream ends before its request.
async fn read_request(
    context: &ServeContext,
    send: &mut TunnelSend,
    recv: &mut RecvStream,
) -> Option<Result<ServedDial, Refused>> {
    let mut reader = FrameReader::default();
    let timeout = context.config().common.quic.handshake_timeout;
    let read = tokio::time::timeout(timeout, reader.next(recv)).await;
    let request = match read.map(|read| read.map(Opening::into_parts)) {
        Ok(Ok((kind, Open::Dial(dial)))) => admit(context, ServedDial { dial, kind }, send),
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

/// Makes the checks that do not depend on the kind of target.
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
    let leave = *context.pool.leaving.borrow();
    if leave.is_some_and(|leave| !leave.accepts_dials) {
        return Err(Refused::new(
            Reason::Draining,
            "the agent is about to leave",
        ));
    }
    // The agent's own services check each request, and respond with the reason in their protocol.
    if protocol == IpProtocol::Udp || !is_own_service(context, &dial.target) {
        denied::check_principal(&context.config(), &dial.principal)
            .map_err(|why| Refused::new(Reason::NotAllowed, &why))?;
    }
    context.share.check(&dial.target)?;
    targets::refuse_alias(context, dial)?;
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

fn is_own_service(context: &ServeContext, target: &Target) -> bool {
    (context.identity.signer.is_some() && renewal::is_target(target))
        || kubernetes::access::is_target(&context.develop, target)
        || workload::is_target(&context.develop, target)
}

/// Connects to the target of `dial`, within its deadline.
async fn connect<'a>(
    context: &'a Arc<ServeContext>,
    dial: &Dial,
    protocol: IpProtocol,
) -> Result<Destination<'a>, Refused> {
    let deadline = Duration::from_millis(dial.deadline_ms).min(DEADLINE_MAX);
    let started = Instant::now();
    authorize(context, dial, protocol).await?;
    if protocol == IpProtocol::Udp {
        let target = Box::pin(connect_flow(context, &dial.target, started, deadline)).await?;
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
    // A probe checks the original, unless there is none.
    if !context.config().sessions.workloads.is_empty()
        && (!dial.is_probe() || is_exposed(context, &dial.target))
    {
        return Box::pin(split::connect(context, &dial.target, started, deadline))
            .await
            .map(Destination::Split);
    }
    let socket = connect_target(context, &dial.target, started, deadline)
        .await
        .inspect_err(|refused| context.share.unreachable(refused))?;
    let target = context.share.wrap(context, &dial.target, socket);
    Ok(match target.relay {
        Some(_) => Destination::Split(target),
        None => Destination::Socket(target.socket),
    })
}
