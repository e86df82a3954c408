//! One way to an agent: one of its sessions here, or a peer that holds it.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use mesh_proto::close::ResetCode;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::Refused;
use tokio::runtime::Handle;
use tokio::time::Instant;

use super::ask::{EarlyBytes, ask};
use super::{DialRequest, Refusal, Router, log_dial};
use crate::metrics::{OnEnd, Packets, StreamMeter};
use crate::proxy::links::{self, Link};
use crate::proxy::metrics::Path;
use crate::proxy::session::{self, Session};
use crate::proxy::stream::Stream;
use crate::proxy::streams::{self, Registered};
use crate::quic::open::{OpenError, open_stream};
use crate::quic::{Connection, TunnelRecv, TunnelSend, TunnelStream};

/// The minimum time without any received packet after which a connection counts as frozen. A slow target does not
/// cause this, because the process that dials it still acknowledges packets.
const SILENCE_MIN: Duration = Duration::from_secs(1);

/// The same minimum, in round-trip times.
const SILENCE_RTTS: u32 = 4;

/// One way to an agent.
#[derive(Debug, Clone)]
pub(in crate::proxy) enum Way {
    /// A session of the agent at this proxy.
    Session(Arc<Session>),
    /// A peer that holds the agent.
    Peer(Arc<Link>),
}

/// Counts a stream as one of its way until dropped.
#[derive(Debug)]
struct InUse {
    _session: Option<session::InUse>,
    _peer: Option<links::InUse>,
}

/// Names the way in messages for users.
impl fmt::Display for Way {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Session(session) => match &session.proxy {
                Some(proxy) => write!(formatter, "the proxy {proxy} of {}", session.agent),
                None => formatter.write_str("the agent"),
            },
            Self::Peer(link) => write!(formatter, "the proxy {}", link.name),
        }
    }
}

impl Way {
    fn connection(&self) -> &Connection {
        match self {
            Self::Session(session) => &session.connection,
            Self::Peer(link) => &link.connection,
        }
    }

    fn packets(&self) -> &Packets {
        match self {
            Self::Session(session) => &session.packets,
            Self::Peer(link) => &link.packets,
        }
    }

    fn runtime(&self) -> Handle {
        match self {
            Self::Session(session) => session.runtime.clone(),
            Self::Peer(link) => link.runtime.clone(),
        }
    }

    /// Its round-trip time.
    pub(in crate::proxy) fn rtt(&self) -> Duration {
        self.connection().rtt()
    }

    pub(super) fn path(&self) -> Path {
        match self {
            Self::Session(_) => Path::Local,
            Self::Peer(_) => Path::Peer,
        }
    }

    /// Whether its other end is a proxy of another cluster.
    pub(super) fn leads_to_cluster(&self) -> bool {
        match self {
            Self::Session(session) => session.agent.is_cluster(),
            Self::Peer(_) => false,
        }
    }

    /// Converts a refusal that was received on this way.
    pub(super) fn refused(&self, refused: Refused) -> Refusal {
        Refusal {
            by_other_cluster: self.leads_to_cluster() || refused.is_by_other_cluster(),
            by_other_side: true,
            reason: refused.reason,
            message: refused.message,
        }
    }

    fn place(&self) -> streams::StreamPath {
        match self {
            Self::Session(session) => streams::StreamPath::Session(session.id),
            Self::Peer(link) => streams::StreamPath::Peer(link.name.clone()),
        }
    }

    fn hold(&self) -> InUse {
        let (session, peer) = match self {
            Self::Session(session) => (Some(session.hold()), None),
            Self::Peer(link) => (None, Some(link.hold())),
        };
        InUse {
            _session: session,
            _peer: peer,
        }
    }

    /// Marks the connection silent, so that later dials try it last.
    fn set_silent(&self) {
        match self {
            Self::Session(session) => session.set_silent(),
            Self::Peer(link) => link.set_silent(),
        }
    }

    /// Tries this way once. Gives up after `patience` without a received packet, so that another way can be tried.
    pub(super) async fn open(
        &self,
        router: &Router,
        request: &DialRequest,
        until: Instant,
        patience: Option<Duration>,
        early: Option<&mut EarlyBytes<'_>>,
    ) -> Result<Stream, Refusal> {
        let connection = self.connection();
        let in_use = self.hold();
        let (send, mut recv) = match open_stream(connection, until, &router.env.node_metrics).await
        {
            Ok(halves) => halves,
            Err(OpenError::Lost(error)) => {
                return Err(Refusal::new(
                    Reason::Lost,
                    format!("the connection to {self} was lost: {error}"),
                ));
            }
            Err(OpenError::Full) => {
                let message =
                    format!("{self} has reached its limit of open streams (its quic.streams_max)");
                return Err(Refusal::new(Reason::Overloaded, message));
            }
        };
        let meter = StreamMeter::open(&router.env.node_metrics);
        let mut send = TunnelSend::new(send, meter);

        let asking = ask(&mut send, &mut recv, request, until, self, early);
        let asked = tokio::select! {
            biased;
            asked = tokio::time::timeout_at(until, asking) => asked,
            () = silent(connection, patience) => {
                self.set_silent();
                if let Some(agent) = router.place(&request.agent).and_then(|place| place.name()) {
                    router.directory.changes.notify(&agent);
                }
                send.reset(ResetCode::DeadlinePassed);
                return Err(Refusal::new(
                    Reason::Lost,
                    format!("no packets arrive from {self}: its process or host may be frozen, or the network between may be down"),
                ));
            }
        };
        match asked {
            Ok(Ok(())) => {}
            Ok(Err(refusal)) => return Err(refusal),
            Err(_) => {
                send.reset(ResetCode::DeadlinePassed);
                let message = format!("no answer from {self} within {:?}", request.deadline);
                return Err(Refusal::new(Reason::Timeout, message));
            }
        }
        router
            .env
            .node_metrics
            .rtt
            .observe(connection.rtt().as_secs_f64());
        self.packets().count(&router.env.node_metrics, connection);
        let recv = TunnelRecv::new(recv, send.meter().clone(), &router.budget);
        let open = router.streams.add(request, self.place(), send.meter());
        send.meter().on_end(log_at_end(open, self.path(), in_use));
        Ok(Stream::Tunnel(TunnelStream {
            home: Some(self.runtime()),
            ..TunnelStream::of(send, recv)
        }))
    }
}

/// Completes when a connection has received no packet for `patience`, or for the minimum if that is longer. Never
/// completes if `patience` is `None`.
async fn silent(connection: &Connection, patience: Option<Duration>) {
    let Some(patience) = patience else {
        return std::future::pending().await;
    };
    let before = connection.stats().udp_rx.datagrams;
    let patience = patience
        .max(SILENCE_MIN)
        .max(connection.rtt() * SILENCE_RTTS);
    tokio::time::sleep(patience).await;
    if connection.stats().udp_rx.datagrams != before {
        std::future::pending::<()>().await;
    }
}

fn log_at_end(open: Registered, path: Path, in_use: InUse) -> OnEnd {
    Box::new(move |totals| {
        drop(in_use);
        log_dial(&open.request, path, None, open.since, totals);
    })
}
