//! Opens the stream of a dial on one hop.
//!
//! [`HopOpener::open`] opens a QUIC stream, sends the [`Dial`] frame through [`PendingDial`], and waits for the answer.
//!
//! The client's first bytes ([`EarlyBytes`]) normally follow the frame at once, which saves a round trip. But once they
//! may have reached the target, the dial cannot be repeated. So if the hop is likely to fail, they are *deferred* until
//! the answer.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use mesh_io::clock::whole_ms;
use mesh_io::slots::{Application, ApplicationId, SlotLimit};
use mesh_link::dial::{DialFailure, EarlyBytes, PendingDial};
use mesh_link::quic::stall::StallBudget;
use mesh_proto::name::AgentName;
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::Dial;
use tokio::time::Instant;

use super::NextHop;
use crate::context::environment::Environment;
use crate::context::metrics::Path;
use crate::context::settings::ProxySettings;
use crate::router::DialRequest;
use crate::router::record::DialRecorder;
use crate::router::stream::Stream;
use crate::router::stream::room::{self, RoomMaker};
use crate::router::stream::waits::StreamWaits;

/// How long before the deadline the answer must be sent, besides one round-trip time.
const ANSWER_MARGIN: Duration = Duration::from_millis(20);

/// Opens streams on hops, within the limits that all streams of a proxy share.
///
/// It checks no permission, and tries only the hop that it is given.
#[derive(Debug)]
pub(crate) struct HopOpener {
    env: Arc<Environment>,
    settings: Arc<ProxySettings>,
    recorder: Arc<DialRecorder>,
    stream_waits: Arc<StreamWaits>,
    /// Limits the memory of streams whose reader has stalled.
    pub(crate) budget: Arc<StallBudget>,
    pub(crate) room: RoomMaker,
}

impl HopOpener {
    pub(in crate::router) fn new(
        env: Arc<Environment>,
        settings: Arc<ProxySettings>,
        recorder: Arc<DialRecorder>,
        stream_waits: Arc<StreamWaits>,
    ) -> Self {
        let quic = &settings.config().common.quic;
        let stalled = env.node_metrics.cut_as_stalled.clone();
        let budget = StallBudget::new(quic.stream_window_bytes, quic.buffer_bytes_max, stalled);
        budget.set_streams_max(quic.streams_max);
        Self {
            env,
            settings,
            recorder,
            stream_waits,
            budget,
            room: RoomMaker::default(),
        }
    }

    /// Tries `hop` once. Gives up when it is silent, unless the target may have received bytes.
    ///
    /// A stream that opens is listed among the open streams until it ends, and is logged then.
    pub(in crate::router) async fn open(
        &self,
        hop: &NextHop,
        request: &DialRequest,
        until: Instant,
        agent: &AgentName,
        early: &mut EarlyBytes<'_>,
    ) -> Result<Stream, DialFailure> {
        if hop.is_silent(agent) {
            // Resets `were_sent`, so that the caller does not see the bytes of an earlier attempt.
            early.begin_attempt();
            return Err(DialFailure::Silent);
        }

        let connection = hop.connection();
        // The connection counts as in use until the stream ends and drops this token.
        let in_use = connection.streams.token();

        // One site or target that hangs must not use up the connection's streams. So the stream takes a *slot*, which
        // counts against one quota for its site and one for its target (see `stream_limit`).
        //
        // For a dial to `a1.us.example` in another cluster, `agent` is only `us.example`. The first label, `a1`, gives
        // the targets of each agent there their own quota.
        let first_label = request.agent.as_str().split('.').next();
        let application = Application {
            site: request.extensions.application.unwrap_or_default(),
            target: ApplicationId::of((agent, first_label, &request.target)),
        };
        let wait = until.saturating_duration_since(Instant::now());
        let limit = self.stream_limit(hop, request, wait);
        // If a quota is used up and another client address holds over half of the streams, the proxy may close a
        // connection of that address. Otherwise the dial waits for a slot.
        let make_room = |capacity| self.room.free_stream(request, capacity);
        let slot = match room::take_now(&connection.slots, application, limit, make_room) {
            Some(slot) => slot,
            None => {
                let slot = connection.slots.take(application, limit);
                self.stream_waits
                    .during(slot)
                    .await
                    .ok_or(DialFailure::ApplicationLimit)?
            }
        };

        let _unanswered = hop.delay_release(early);
        let opening = PendingDial::open(connection, until, &self.env.node_metrics, early);
        let mut pending = self.stream_waits.during(opening).await?;
        // The packets of a UDP flow travel in QUIC datagrams only to an agent. Between proxies, they use the stream.
        let has_datagrams = hop.path() == Path::Local && !hop.leads_to_cluster();
        pending.set_protocol(request.protocol, has_datagrams);
        pending.set_resumption(request.resumption.as_deref());
        let meter = pending.meter().clone();
        // Pinned here, because each function that takes the future itself would reserve memory for it.
        let silence = pin!(hop.silence(agent));
        let dial = self.dial_frame(hop, request, until);
        let stream = pending.request(dial, until, silence, &self.budget).await?;

        self.recorder
            .track(request, hop.stream_path(), &meter, Some(slot), in_use);
        Ok(Stream::Tunnel(stream))
    }

    /// Returns how many [slots](mesh_io::slots) the sites and targets on `hop` share, or that `request` is
    /// exempt from the quotas. `wait` is the longest wait for a free slot.
    pub(in crate::router) fn stream_limit(
        &self,
        hop: &NextHop,
        request: &DialRequest,
        wait: Duration,
    ) -> SlotLimit {
        let streams_max = match hop {
            NextHop::Agent(connection) => connection.streams_max,
            NextHop::Peer(_) => Some(self.settings.config().common.quic.streams_max),
        };
        // UDP flows have their own limit, and a stream that resumes was admitted before.
        let is_new_stream = request.protocol == IpProtocol::Tcp && request.resume().is_none();
        match streams_max.filter(|_| is_new_stream && request.extensions.application.is_some()) {
            // quinn gives credit for new streams in batches, once more than an eighth of `max` have ended. So only
            // seven eighths are certain to be available.
            Some(max) => SlotLimit::Shared {
                capacity: (max - max / 8) as usize,
                wait,
            },
            None => SlotLimit::Unlimited,
        }
    }

    /// Builds the frame that requests the dial from the other end of `hop`.
    fn dial_frame(&self, hop: &NextHop, request: &DialRequest, until: Instant) -> Dial {
        let remaining = until.saturating_duration_since(Instant::now());
        // The other end gets an earlier deadline, so that its answer about the target arrives in time.
        let margin = hop.rtt() + ANSWER_MARGIN;
        let remaining = remaining.saturating_sub(margin.min(remaining / 4));
        let dial = Dial {
            target: request.target.clone(),
            agent: request.agent.clone(),
            principal: request.principal.clone(),
            // Another cluster may forward the dial once. Agents and peers do not forward it.
            hops_left: u8::from(hop.leads_to_cluster()),
            deadline_ms: whole_ms(remaining),
            trace: Some(request.trace),
            ext: Vec::new(),
        };
        // The user's attributes, such as groups, are valid only within this cluster.
        let dial = if hop.leads_to_cluster() {
            dial
        } else {
            dial.with_attributes(&request.attributes)
        };
        let makes_room = || self.room.peer_makes_room(request);
        request.extensions.write(dial, hop.neighbour(), makes_room)
    }
}
