//! `/api/v1/events`: the state of the fleet for the page, as Server-Sent Events.
//!
//! Each viewer gets a snapshot every [`INTERVAL`]. All viewers share the snapshots, so that many of them cost little
//! more than one, and none is taken without a viewer. A viewer that has the previous snapshot gets only the
//! changes, any other viewer the whole snapshot. The viewers also share the rounds in which a proxy reads its peers.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::State;
use axum::http::{HeaderName, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use futures_util::stream;
use mesh_api::admin_api::{FleetAgent, Peer, RefusedDials, Status, Traffic, Tunnels};
use mesh_proxy::{MeshOverview, PeerOverviews, SitesReport, UsageReport};
use parking_lot::Mutex;
use serde::Serialize;
use tokio::sync::{OnceCell, OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Node;
use super::error::ErrorResponse;
use crate::log_target;

/// The time between two events for a viewer.
const INTERVAL: Duration = Duration::from_secs(2);

/// The shortest time between two rounds of reads from the peers.
const ROUND_INTERVAL: Duration = Duration::from_secs(5);

/// The maximum number of concurrent viewers.
const VIEWERS_MAX: usize = 32;

/// Takes the snapshots, and shares them between viewers.
#[derive(Debug)]
pub(super) struct EventSource {
    node: Node,
    /// Ends all event streams, which would otherwise delay the shutdown of the listener.
    stop: CancellationToken,
    viewers: Arc<Semaphore>,
    latest: Mutex<LatestSnapshot>,
    /// Owned by the viewers, like the snapshot.
    round: Mutex<Weak<Round>>,
}

/// One read of all peers.
#[derive(Debug)]
struct Round {
    began: Instant,
    peers: OnceCell<PeerOverviews>,
}

#[derive(Debug, Default)]
struct LatestSnapshot {
    /// Owned by the viewers that have received it, and dropped with the last of them.
    snapshot: Weak<Snapshot>,
    /// The number of the latest snapshot.
    number: u64,
}

/// The state of the fleet at one time.
#[derive(Debug)]
struct Snapshot {
    /// Increases by one with each snapshot.
    number: u64,
    taken: Instant,
    summary: Summary,
    agents: BTreeMap<String, FleetAgent>,
    /// The event with the whole snapshot, encoded when a viewer first needs it.
    whole: OnceLock<Bytes>,
    /// The event with the changes since the previous snapshot, if that still existed.
    change: Option<Bytes>,
}

/// Everything except the agents: small, and different in each snapshot.
#[derive(Debug, Serialize)]
struct Summary {
    /// The time until the next event.
    interval_seconds: f64,
    status: Status,
    traffic: Traffic,
    /// Only for a proxy, as are the following fields.
    peers: Vec<Peer>,
    sites: SitesReport,
    ports: SitesReport,
    usage: Option<UsageReport>,
    tunnels: Option<Tunnels>,
    refusals: Vec<RefusedDials>,
    /// Whether there are more agents than a snapshot can have.
    agents_cut: bool,
    /// The time with which `last_seen` of the agents is compared, in Unix seconds.
    agents_time: i64,
    /// All proxies together, if there are several.
    mesh: Option<MeshOverview>,
}

/// The data of an event.
#[derive(Debug, Serialize)]
struct Event<'a> {
    #[serde(flatten)]
    summary: &'a Summary,
    /// In the event `whole`, all agents; in `change`, those that are new or have changed.
    agents: Vec<&'a FleetAgent>,
    /// In `change`, the agents that are no longer in the snapshot.
    forgotten: Vec<&'a String>,
}

impl Snapshot {
    fn take(
        node: &Node,
        number: u64,
        previous: Option<&Self>,
        peers: Option<&PeerOverviews>,
    ) -> Self {
        let (summary, agents) = Summary::take(node, peers);
        let change = previous.map(|previous| {
            let is_changed = |agent: &&FleetAgent| previous.agents.get(&agent.name) != Some(*agent);
            let is_removed = |name: &&String| !agents.contains_key(*name);
            let changed = agents.values().filter(is_changed).collect();
            let removed = previous.agents.keys().filter(is_removed).collect();
            encode("change", &summary, changed, removed)
        });
        Self {
            number,
            taken: Instant::now(),
            summary,
            agents,
            whole: OnceLock::new(),
            change,
        }
    }

    /// Returns the event for a viewer whose latest snapshot is `seen`.
    fn event(&self, seen: Option<&Self>) -> Bytes {
        if let Some(change) = &self.change
            && seen.is_some_and(|seen| seen.number + 1 == self.number)
        {
            return change.clone();
        }
        let agents = self.agents.values();
        let whole = || encode("whole", &self.summary, agents.collect(), Vec::new());
        self.whole.get_or_init(whole).clone()
    }
}

impl Summary {
    fn take(node: &Node, peers: Option<&PeerOverviews>) -> (Self, BTreeMap<String, FleetAgent>) {
        let mut summary = Self {
            interval_seconds: INTERVAL.as_secs_f64(),
            status: node.status(),
            traffic: match node {
                Node::Proxy(proxy) => proxy.traffic(),
                Node::Agent(agent) => agent.traffic(),
            },
            peers: Vec::new(),
            sites: SitesReport::default(),
            ports: SitesReport::default(),
            usage: None,
            tunnels: None,
            refusals: Vec::new(),
            agents_cut: false,
            agents_time: 0,
            mesh: None,
        };
        let mut agents = BTreeMap::new();
        if let Node::Proxy(proxy) = node {
            summary.peers = proxy.peers();
            summary.sites = proxy.sites();
            summary.ports = proxy.ports();
            summary.usage = Some(proxy.usage());
            summary.tunnels = proxy.tunnels().map(|tunnels| tunnels.report());
            summary.refusals = proxy.refusals();
            let peers = peers.filter(|peers| !peers.is_single_proxy());
            summary.mesh = peers.map(|peers| proxy.mesh_overview(peers));
            if summary.mesh.is_none() {
                summary.status.problems.extend(proxy.agent_problems());
            }
            let fleet = proxy.fleet();
            summary.agents_cut = fleet.is_cut;
            summary.agents_time = fleet.time;
            agents = fleet.agents;
        }
        (summary, agents)
    }
}

/// Encodes an event. The JSON has no line break, so that it needs only one line of data.
fn encode(
    name: &str,
    summary: &Summary,
    agents: Vec<&FleetAgent>,
    forgotten: Vec<&String>,
) -> Bytes {
    let event = Event {
        summary,
        agents,
        forgotten,
    };
    let mut text = format!("event: {name}\ndata: ").into_bytes();
    if let Err(error) = serde_json::to_writer(&mut text, &event) {
        tracing::error!(target: log_target::ADMIN, %error, "cannot encode an event of the admin page: this is a defect of the program");
    }
    text.extend_from_slice(b"\n\n");
    text.into()
}

impl EventSource {
    pub(super) fn new(node: Node, stop: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            node,
            stop,
            viewers: Arc::new(Semaphore::new(VIEWERS_MAX)),
            latest: Mutex::default(),
            round: Mutex::default(),
        })
    }

    /// Returns the latest round, or a new one if that is too old. A round without peers costs nothing, and is not reused.
    fn round(&self) -> Arc<Round> {
        let mut latest = self.round.lock();
        let is_current = |round: &Arc<Round>| {
            let is_free = round
                .peers
                .get()
                .is_some_and(PeerOverviews::is_single_proxy);
            round.began.elapsed() < ROUND_INTERVAL && !is_free
        };
        latest.upgrade().filter(is_current).unwrap_or_else(|| {
            let round = Arc::new(Round {
                began: Instant::now(),
                peers: OnceCell::new(),
            });
            *latest = Arc::downgrade(&round);
            round
        })
    }

    /// Returns the latest snapshot if it is younger than `age_max`, and otherwise takes a new one.
    fn snapshot(&self, age_max: Duration, peers: Option<&PeerOverviews>) -> Arc<Snapshot> {
        let mut latest = self.latest.lock();
        let previous = latest.snapshot.upgrade();
        match previous {
            Some(snapshot) if snapshot.taken.elapsed() < age_max => snapshot,
            Some(_) | None => {
                latest.number += 1;
                let snapshot =
                    Snapshot::take(&self.node, latest.number, previous.as_deref(), peers);
                let snapshot = Arc::new(snapshot);
                latest.snapshot = Arc::downgrade(&snapshot);
                snapshot
            }
        }
    }
}

/// A client that receives events.
#[derive(Debug)]
struct Viewer {
    source: Arc<EventSource>,
    seen: Option<Arc<Snapshot>>,
    round: Option<Arc<Round>>,
    _permit: OwnedSemaphorePermit,
}

impl Viewer {
    /// Returns the next event; `None` when the node stops.
    async fn next(&mut self) -> Option<Bytes> {
        if self.seen.is_some() {
            tokio::select! {
                biased;
                () = self.source.stop.cancelled() => return None,
                () = tokio::time::sleep(INTERVAL) => {}
            }
        }
        let peers = match &self.source.node {
            Node::Proxy(proxy) => {
                let round = self.round.insert(self.source.round());
                let read = round.peers.get_or_init(|| proxy.peer_overviews());
                Some(self.source.stop.run_until_cancelled(read).await?)
            }
            Node::Agent(_) => None,
        };
        // Viewers share a snapshot if their intervals start less than half an interval apart.
        let snapshot = self.source.snapshot(INTERVAL / 2, peers);
        let event = snapshot.event(self.seen.as_deref());
        self.seen = Some(snapshot);
        Some(event)
    }
}

pub(super) async fn events(State(source): State<Arc<EventSource>>) -> Response {
    let Ok(permit) = source.viewers.clone().try_acquire_owned() else {
        let message = format!(
            "this node already has {VIEWERS_MAX} viewers, which is the maximum: close some of the pages"
        );
        return ErrorResponse(StatusCode::SERVICE_UNAVAILABLE, message).into_response();
    };
    let viewer = Viewer {
        source,
        seen: None,
        round: None,
        _permit: permit,
    };
    let events = stream::unfold(viewer, |mut viewer| async move {
        let event = viewer.next().await?;
        Some((Ok::<_, Infallible>(event), viewer))
    });
    let headers = [
        (header::CONTENT_TYPE, "text/event-stream"),
        (header::CACHE_CONTROL, "no-store"),
        // Without this header, nginx delays events until they fill a buffer.
        (HeaderName::from_static("x-accel-buffering"), "no"),
    ];
    (headers, Body::from_stream(events)).into_response()
}
