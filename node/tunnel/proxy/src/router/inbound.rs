//! Streams that users, agents and other proxies open to this proxy: their request and the answer.
//!
//! Each such QUIC stream begins with one frame, the request, and gets one [`Answer`]. The code that serves the
//! connection passes the stream to [`InboundStream::accept`], which returns the request and the means to answer it.
//!
//! The usual request is a dial. [`InboundStream::dial`] passes it to the router, answers, and forwards data until the
//! end. A dial requests one of three things:
//!
//! - a new TCP stream;
//! - a *flow*, which carries UDP packets;
//! - to *resume* a stream, that is, to give a new path to a resumable stream that has lost its old one.
//!
//! When a proxy refuses a request to resume, it sends the agent a [notice](super::notice), so that the agent stops
//! waiting for the client. A *peer* is another proxy of this cluster.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use mesh_io::forward;
use mesh_io::tasks::when_woken;
use mesh_link::answer::{answer, refuse};
use mesh_link::connect::FrameStream;
use mesh_link::dial::Resumption;
use mesh_link::flow;
use mesh_link::observe::metrics::StreamMeter;
use mesh_link::quic::frames::{FrameError, FrameReader};
use mesh_link::quic::{RecvStream, SendStream, TunnelRecv, TunnelSend, TunnelStream};
use mesh_proto::actor::Actor;
use mesh_proto::close::ResetCode;
use mesh_proto::denials::Scope;
use mesh_proto::principal::Principal;
use mesh_proto::refusal::Reason;
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::{Answer, Dial, DialKind, Frame, Open, Opened, Refused, Resume, WireError};

use super::extensions::{DialExtensions, Neighbour};
use super::stream::Stream;
use super::{DialEntry, DialRequest, FailedDial, Router, SearchScope};
use crate::context::lifecycle::{Lifecycle, Phase};
use crate::log_target;

/// A stream whose first frame has not been answered yet.
///
/// Each method that answers consumes it, so a stream is answered at most once: refuse it with [`Self::refuse`], accept
/// a request that the caller serves itself with [`Self::opened`], or serve a dial with [`Self::dial`].
pub(crate) struct InboundStream<'a> {
    router: &'a Router,
    send: SendStream,
    recv: RecvStream,
    /// Counts the stream from its start until its last byte was forwarded.
    meter: Arc<StreamMeter>,
    /// The client that opened it, for the log.
    who: String,
    /// Which of the three kinds of dial the request is. It has no meaning for other requests.
    pub(crate) kind: DialKind,
    /// Whether the sender is a proxy of another cluster, and not a peer. Both can dial with [`SearchScope::Here`], so
    /// the scope does not distinguish them. The caller sets this before [`Self::dial`].
    pub(crate) is_from_other_cluster: bool,
}

impl<'a> InboundStream<'a> {
    /// Reads the request on a stream that `who` has opened. Returns `None` after it has refused or reset the stream.
    pub(crate) async fn accept(
        router: &'a Router,
        who: String,
        send: SendStream,
        recv: RecvStream,
    ) -> Option<(Self, Open)> {
        let (mut inbound, open) = Self::accept_frame::<Open>(router, who, send, recv).await?;
        inbound.kind = open.dial_kind();
        Some((inbound, open))
    }

    /// Like [`Self::accept`], for any set of first frames: peers have further ones. If the frame contains an
    /// [`Open`], the caller must set [`Self::kind`].
    pub(crate) async fn accept_frame<F: Frame>(
        router: &'a Router,
        who: String,
        mut send: SendStream,
        mut recv: RecvStream,
    ) -> Option<(Self, F)> {
        let meter = StreamMeter::open(&router.env.node_metrics);
        let timeout = router.settings.handshake_timeout();
        let mut reader = FrameReader::default();
        let read = tokio::time::timeout(timeout, reader.next::<F>(&mut recv)).await;
        let request = match read {
            Ok(Ok(frame)) => Ok(frame),
            Ok(Err(FrameError::Wire(error @ WireError::UnknownFrame { .. }))) => Err((
                Reason::Unsupported,
                format!(
                    "this proxy does not support the request ({error}); it may be older than the client"
                ),
            )),
            Ok(Err(FrameError::Wire(error))) => {
                tracing::info!(target: log_target::ROUTER, who, %error, "a malformed request");
                Err((
                    Reason::Internal,
                    format!("the request is malformed: {error}"),
                ))
            }
            Ok(Err(FrameError::Ended | FrameError::Truncated | FrameError::Read(_))) => {
                // Reset, because the client could mistake a regular end for an answer.
                let _ = send.reset(ResetCode::Cancelled.code().into());
                return None;
            }
            Err(_) => Err((Reason::Timeout, "no request arrived on the stream".into())),
        };

        let inbound = Self {
            router,
            send,
            recv,
            meter,
            who,
            kind: DialKind::New(IpProtocol::Tcp),
            is_from_other_cluster: false,
        };
        match request {
            Ok(open) => return Some((inbound, open)),
            Err((reason, message)) => inbound.refuse(reason, &message).await,
        }
        None
    }

    /// Refuses the request with a reason.
    pub(crate) fn refuse(self, reason: Reason, message: &str) -> impl Future<Output = ()> {
        self.refuse_with(Refused::new(reason, message))
    }

    /// Like [`Self::refuse`], with this answer.
    pub(crate) async fn refuse_with(mut self, refused: Refused) {
        if let Ok(answer) = self.router.env.hooks.encode(&Answer::Refused(refused))
            && self.send.write_all(&answer).await.is_ok()
        {
            // Fails only if the stream has ended already.
            let _ = self.send.finish();
        }
        let _ = self.recv.stop(ResetCode::Refused.code().into());
    }

    /// Refuses a dial as `not_allowed` because the user's certificate has expired. If the dial is a request to resume a
    /// stream, notifies the agent.
    pub(crate) async fn refuse_dial(self, dial: Dial, principal: Principal, message: &str) {
        let router = self.router;
        let kind = self.kind.clone();
        router.refusals.record_connection(&principal, message);
        self.refuse(Reason::NotAllowed, message).await;
        if let DialKind::Resume(refused) = kind {
            router
                .notifier
                .notify_refusal(
                    *refused,
                    dial.agent,
                    dial.target,
                    principal,
                    SearchScope::Mesh,
                )
                .await;
        }
    }

    /// Forwards the notice that another proxy has refused a request to resume, and answers its sender.
    ///
    /// The answer is always a refusal, because a notice opens no stream. For a peer that acts for a principal of this
    /// cluster, its reason shows whether the notice has arrived. Any other sender gets `no_agent` at once.
    async fn pass_notice(
        self,
        refused: Resume,
        dial: Dial,
        principal: Principal,
        scope: SearchScope,
    ) {
        let router = self.router;
        let message = "a notice opens no path";
        // A notice needs no grant, so its result would reveal to any sender whether the agent is connected. A peer
        // needs the result to stop repeating the notice.
        let reveals_result =
            scope == SearchScope::Here && !matches!(principal, Principal::Cluster(_));
        let notice =
            router
                .notifier
                .notify_refusal(refused, dial.agent, dial.target, principal, scope);
        if reveals_result {
            let reason = notice.await;
            self.refuse(reason, message).await;
        } else {
            self.refuse(Reason::NoAgent, message).await;
            notice.await;
        }
    }

    /// Accepts the request. The returned halves carry its data, and a drain no longer waits for them.
    pub(crate) async fn opened(self) -> Option<(SendStream, RecvStream)> {
        self.opened_with(Opened::default()).await
    }

    /// Like [`Self::opened`], with this answer.
    pub(crate) async fn opened_with(mut self, opened: Opened) -> Option<(SendStream, RecvStream)> {
        let answer = self.router.env.hooks.encode(&Answer::Opened(opened)).ok()?;
        self.send.write_all(&answer).await.ok()?;
        Some((self.send, self.recv))
    }

    /// Serves an exchange of deny lists. `scope` is what the client may read and add.
    pub(crate) async fn exchange_denials(self, scope: Scope) {
        let mut stream = FrameStream {
            send: self.send,
            recv: self.recv,
            reader: FrameReader::default(),
        };
        drop(self.meter);
        Box::pin(self.router.settings.denials.serve(&mut stream, scope)).await;
    }

    /// Dials the target, and forwards bytes until one side ends the stream.
    ///
    /// `actor` is the identity whose permissions apply, which the caller has established. `scope` is `Here` if the
    /// sender is a proxy and the dial must not be forwarded again, and otherwise `Mesh`.
    pub(crate) async fn dial(self, dial: Dial, actor: Actor, scope: SearchScope) {
        // The notice of a refusal has the form of a request to resume, but opens no stream.
        if let DialKind::Resume(resume) = &self.kind
            && let Some(attempt) = dial.refused_attempt()
        {
            let refused = Resume {
                attempt,
                ..**resume
            };
            return Box::pin(self.pass_notice(refused, dial, actor.principal, scope)).await;
        }

        let Self {
            router,
            send,
            mut recv,
            meter,
            who,
            kind,
            is_from_other_cluster,
        } = self;
        let deadline =
            Duration::from_millis(dial.deadline_ms).min(router.settings.config().dial_deadline);
        let is_cluster = matches!(actor.principal, Principal::Cluster(_));
        // Extensions are the optional fields of a dial, such as the address of the original client. The kind of sender
        // decides which of them are trusted.
        let sender = match scope {
            SearchScope::Here if !is_from_other_cluster => Neighbour::Peer,
            SearchScope::Here => Neighbour::Cluster,
            SearchScope::Mesh if is_cluster => Neighbour::Cluster,
            SearchScope::Mesh => Neighbour::Client,
        };
        let extensions = DialExtensions::read(&dial, sender);
        let resumption = kind.resume_request(&dial).map(Resumption::new);
        let entry = if sender == Neighbour::Peer {
            DialEntry::Peer
        } else {
            DialEntry::Node(recv.remote_address().ip().to_canonical())
        };
        let aliases = extensions.aliases;
        let trace = router.traces.continue_trace(dial.trace);
        let request = DialRequest {
            entry,
            claimed: is_cluster.then(|| Box::new(dial.principal)),
            protocol: kind.protocol(),
            resumption: resumption.map(Arc::new),
            extensions,
            ..DialRequest::of_actor(dial.agent, dial.target, aliases, actor, deadline, trace)
        };

        let mut send = TunnelSend::new(send, meter.clone());
        if request.protocol == IpProtocol::Udp {
            // Boxed, so that streams do not pay for its state.
            return Box::pin(serve_flow(router, &request, scope, send, recv)).await;
        }

        // The dial ends if the client cancels the stream. Its payload is not read yet, because users repeat a
        // refused dial at another proxy.
        let dialled = tokio::select! {
            biased;
            dialled = router.dial(&request, scope, None) => dialled,
            () = send.stopped() => {
                tracing::debug!(target: log_target::ROUTER, who, agent = %request.agent, trace = %request.trace.id(), "the client cancelled a dial");
                return;
            }
        };
        match dialled {
            Ok(tunnel) => {
                // Build a new answer, and copy only the agent's reply about resuming into it. Extensions that this
                // version does not know are therefore not passed on.
                let (mut opened, is_resumable) = match request
                    .resumption
                    .as_ref()
                    .and_then(|resumption| resumption.answer())
                {
                    Some(answer) => (Opened::default().with_resume_answer(answer), true),
                    None => (Opened::default(), false),
                };
                // Another proxy gets the measurements of the path from here to the target, which it cannot take itself.
                if sender != Neighbour::Client {
                    opened = opened.with_report(router.route_of(&request, &tunnel).report(&tunnel));
                }
                if !answer(&mut send, &Answer::Opened(opened)).await {
                    return;
                }

                // If either of the two streams stalls, it counts against the same client.
                meter.share_client_of(tunnel.meter());
                let recv = TunnelRecv::new(recv, meter, &router.opener.budget);
                let client = TunnelStream::of(send, recv);
                let route = is_resumable.then(|| router.route_of(&request, &tunnel));
                let revoked = pin!(router.revoker.stream_revoked(&request, &tunnel));
                // Any stream ends early if a reload revokes its permission (`revoked`). In addition:
                // - A resumable stream leaves this path if it stops answering and a better one exists (`superseded`).
                // - The stream of a site's visitor ends if it must make room for a visitor at another address
                //   (`displaced`).
                let forwarded = match (tunnel, route) {
                    (Stream::Tunnel(tunnel), Some(route)) => {
                        let superseded = Box::pin(
                            router
                                .failover
                                .superseded(&route, &request, scope, None)
                                .map(drop),
                        );
                        forward::resumable::pass(client, tunnel, when_woken(superseded), revoked)
                            .await
                    }
                    (Stream::Tunnel(tunnel), None) => tokio::select! {
                        biased;
                        () = revoked => return,
                        () = router.opener.room.displaced(&request) => return,
                        forwarded = forward::tunnels(client, tunnel) => forwarded,
                    },
                    (Stream::Direct(socket), _) => tokio::select! {
                        biased;
                        () = revoked => return,
                        forwarded = forward::socket(Box::new(socket), client) => forwarded,
                    },
                };
                if let Err(error) = forwarded {
                    tracing::debug!(target: log_target::ROUTER, who, trace = %request.trace.id(), %error, "a stream failed");
                }
            }
            Err(error) => {
                let mut refused = refusal_of(&error, &router.lifecycle);
                if request.resume().is_some() {
                    refused = refused.understood();
                }
                if request
                    .resumption
                    .as_deref()
                    .is_some_and(Resumption::is_undelivered)
                {
                    refused = refused.undelivered();
                }
                refuse(&mut send, &mut recv, refused).await;
                // The agent would keep the target's connection open until its timeout. The notice can take a minute, so
                // the client's stream is released first.
                if let (Some(&refused), Reason::NotAllowed) = (request.resume(), error.reason) {
                    drop((send, recv, meter));
                    let (agent, target) = (error.agent, error.target);
                    Box::pin(router.notifier.notify_refusal(
                        refused,
                        agent,
                        target,
                        request.principal,
                        scope,
                    ))
                    .await;
                }
            }
        }
    }
}

/// Dials a flow, and relays its packets until it ends.
async fn serve_flow(
    router: &Router,
    request: &DialRequest,
    scope: SearchScope,
    mut send: TunnelSend,
    mut recv: RecvStream,
) {
    let node = format!("the proxy {}", router.settings.name);
    let dialled = match flow::admit(&mut send, node) {
        Ok(()) => tokio::select! {
            biased;
            dialled = Box::pin(router.dial_flow(request, scope, None)) => dialled.map_err(|error| refusal_of(&error, &router.lifecycle)),
            () = send.stopped() => return,
        },
        Err(refused) => Err(refused),
    };
    let target = match dialled {
        Ok(target) => target,
        Err(refused) => return refuse(&mut send, &mut recv, refused.understood()).await,
    };

    // Between proxies, packets travel in the stream, and not in QUIC datagrams.
    let opened =
        if scope == SearchScope::Mesh && !matches!(request.principal, Principal::Cluster(_)) {
            flow::opened(&mut send)
        } else {
            Opened::default()
        };
    if answer(&mut send, &Answer::Opened(opened)).await {
        let meter = send.meter().clone();
        meter.share_client_of(&target.meter);
        let client = flow::over(TunnelStream::of(
            send,
            TunnelRecv::new(recv, meter, &router.opener.budget),
        ));

        // The flow ends early in these cases:
        // - A reload revokes its permission (`revoked`).
        // - Its path stops answering, and a better one exists (`superseded`).
        // - This is the only proxy, and the flow would delay its restart (`cut_flows`).
        // - The proxy drains, and the flow is quiet (`leaving`).
        let leaving = pin!(router.lifecycle.wait_for(|phase| phase == Phase::Draining));
        let route = target.route;
        let revoked = router
            .revoker
            .flow_revoked(request, target.direct, || Ok(()));
        let target = flow::until(target.end, revoked);
        let target = flow::until(target, async {
            let superseded = router.failover.superseded(&route, request, scope, None);
            router
                .lifecycle
                .cut_flows
                .run_until_cancelled(superseded)
                .await;
        });
        flow::pass(client, target, &router.env.node_metrics.flows, leaving).await;
    }
}

/// Converts the error of a dial into the answer for the node that has requested it.
fn refusal_of(error: &FailedDial, lifecycle: &Lifecycle) -> Refused {
    let mut refused = Refused::of(error.reason, &error.diagnosis);
    if error.by_other_cluster {
        refused = refused.by_other_cluster();
    }
    if error.is_for_everyone {
        refused = refused.for_everyone();
    }
    if lifecycle.phase() == Phase::Draining {
        refused = refused.by_leaving_proxy();
    }
    refused
}
