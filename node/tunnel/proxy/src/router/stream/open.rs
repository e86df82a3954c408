//! The open streams of dials at this proxy, for the reports of the admin API and the samples of their traffic.
//!
//! Each successful dial calls [`Streams::add`], and keeps the [`StreamGuard`] until its stream ends. Forwarding updates
//! only the stream's own [`StreamMeter`]. The bytes reach the *ledger* ([`TrafficLedger`]), which adds up the traffic
//! by agent, principal, site and ingress, when the stream is *settled*: at each pass of [`Streams::sample`], and at its
//! end.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::ops::{Bound, Deref};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use mesh_io::slots::{Slot, SlotLimit};
use mesh_link::drain::{DrainGate, Work};
use mesh_link::observe::metrics::{StreamMeter, StreamTotals};
use mesh_link::program::StreamCutter;
use mesh_link::quic::stall::StreamClient;
use mesh_proto::name::{AgentRef, Cluster, NodeName};
use mesh_proto::principal::Principal;
use mesh_proto::target::IpProtocol;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::access_log::{FullName, OpenLine, OpenLines};
use crate::context::metrics::traffic;
use crate::context::metrics::traffic::{SampledCounts, StreamAccounts, TrafficLedger};
use crate::context::source::source_of;
use crate::router::{DialEntry, DialRequest};

/// The maximum number of streams that are read under one lock, which delays dials.
const PAGE_SIZE: usize = 256;

/// The connection that carries a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum StreamPath {
    /// The connection of the agent, or of another cluster's proxy, with this id.
    Agent(u64),
    /// The connection to this peer.
    Peer(NodeName),
    /// A socket of this proxy, with the address of its target if it uses TCP.
    Direct(Option<SocketAddr>),
}

/// A successful dial whose stream is open.
///
/// A report may still hold it after the stream has ended, so it refers to the meter only weakly.
#[derive(Debug)]
pub struct OpenStream {
    pub request: DialRequest,
    pub(crate) path: StreamPath,
    pub(crate) since: Instant,
    pub(in crate::router) meter: Weak<StreamMeter>,
    /// The agent's name in the ledger.
    agent: AgentRef,
    usage: Mutex<StreamUsage>,
    /// When the next line about this still open stream is due in the access log.
    lines: OpenLines,
    /// Set if the embedding program holds the stream.
    pub(in crate::router) cutter: Mutex<Option<StreamCutter>>,
}

/// The accounting of a stream: which site uses it, and how many of its bytes the ledger has counted.
///
/// A *site* is a website that this proxy publishes. It can change, because a stream that carries a pooled HTTP
/// connection can be reused for the requests of another site.
#[derive(Debug)]
struct StreamUsage {
    site: Option<Arc<str>>,
    /// Counts the stream against its site's limit of streams, which keeps one site from filling a QUIC connection.
    /// `None` for a socket of this proxy, which uses no QUIC stream.
    slot: Option<Slot>,
    /// The bytes that were already added to the ledger.
    settled: SampledCounts,
    is_closed: bool,
}

impl OpenStream {
    /// The accounts of the ledger to which the stream's bytes are added while `site` uses it.
    fn accounts<'a>(&'a self, site: Option<&'a str>) -> StreamAccounts<'a> {
        StreamAccounts {
            agent: &self.agent,
            principal: (!self.request.extensions.is_probe).then_some(&self.request.principal),
            ingress: self.request.ingress_and_site().0,
            site,
            is_from_peer: self.is_from_peer(),
        }
    }

    /// The site that uses the stream, or has used it last.
    pub(crate) fn site(&self) -> Option<Arc<str>> {
        self.usage.lock().site.clone()
    }

    /// Whether a peer has forwarded the dial, and so lists the stream too.
    pub(crate) fn is_from_peer(&self) -> bool {
        matches!(self.request.entry, DialEntry::Peer)
    }

    /// The transferred bytes; `None` if the stream has just ended.
    pub(crate) fn totals(&self) -> Option<StreamTotals> {
        self.meter.upgrade().map(|meter| meter.totals())
    }
}

impl StreamClient for OpenStream {
    fn name(&self) -> String {
        client_name(&self.request.principal, self.request.extensions.client)
    }
}

/// Returns the name under which the stalled streams of a client count together.
pub fn client_name(principal: &Principal, address: Option<IpAddr>) -> String {
    match address.map(source_of) {
        Some(IpAddr::V6(network)) => format!("{principal} from {network}/64"),
        Some(address) => format!("{principal} from {address}"),
        None => principal.to_string(),
    }
}

/// All open streams, by an increasing id.
///
/// A stream is listed exactly as long as its [`StreamGuard`] exists. Each dial takes the lock of the list, so passes
/// over all streams use [`Self::pages`], which holds it only briefly.
#[derive(Debug)]
pub(crate) struct Streams {
    open: Mutex<BTreeMap<u64, Arc<OpenStream>>>,
    /// The id of the newest stream. Ids begin at 1.
    last: AtomicU64,
    ledger: Arc<TrafficLedger>,
    cluster: Cluster,
    gate: Arc<DrainGate>,
}

impl Streams {
    pub(crate) fn new(
        ledger: Arc<TrafficLedger>,
        cluster: Cluster,
        gate: Arc<DrainGate>,
    ) -> Arc<Self> {
        Arc::new(Self {
            open: Mutex::default(),
            last: AtomicU64::new(0),
            ledger,
            cluster,
            gate,
        })
    }

    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<OpenStream>>> {
        self.open.lock()
    }

    /// Adds the stream of a successful dial until the guard is dropped.
    pub(crate) fn add(
        self: &Arc<Self>,
        request: &DialRequest,
        path: StreamPath,
        meter: &Arc<StreamMeter>,
        slot: Option<Slot>,
    ) -> StreamGuard {
        let id = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        let stream = Arc::new(OpenStream {
            request: request.clone(),
            path,
            since: Instant::now(),
            meter: Arc::downgrade(meter),
            agent: self.short_name(&request.agent),
            usage: Mutex::new(StreamUsage {
                site: request.site().cloned(),
                slot,
                settled: SampledCounts::default(),
                is_closed: false,
            }),
            lines: OpenLines::default(),
            cutter: Mutex::new(None),
        });

        // A probe only tests the path, and a request to resume continues a stream that was counted before.
        let counts_as_dial = !request.extensions.is_probe && request.resume().is_none();
        let (_, site) = request.ingress_and_site();
        let accounts = stream.accounts(site);
        self.ledger.open(accounts, counts_as_dial);
        // If the reader of the stream stalls, the buffered bytes count against this client. See `client_name`.
        meter.set_client(&stream);
        self.open().insert(id, stream.clone());
        StreamGuard {
            streams: self.clone(),
            id,
            stream,
            _work: (request.protocol == IpProtocol::Tcp).then(|| self.gate.continued()),
        }
    }

    /// Returns the stream of `meter`. The search begins with the newest streams, so call it soon after the dial.
    pub(crate) fn find(&self, meter: &Arc<StreamMeter>) -> Option<Arc<OpenStream>> {
        let has_meter = |stream: &&Arc<OpenStream>| stream.meter.as_ptr() == Arc::as_ptr(meter);
        self.open().values().rfind(has_meter).cloned()
    }

    /// Reassigns an idle pooled HTTP connection to the site of `request`, so that this site can reuse it. Returns
    /// `false` if the site already has as many streams on the QUIC connection as `limit` allows.
    ///
    /// A stream that has ended counts for no site, so the result for it is `true`.
    pub(in crate::router) fn move_to_site(
        &self,
        stream: &OpenStream,
        request: &DialRequest,
        limit: impl FnOnce() -> SlotLimit,
    ) -> bool {
        if stream.usage.lock().site.as_ref() == request.site() {
            return true;
        }
        // Do this before locking `usage`. `totals` briefly holds the meter, and if it drops the last reference, the
        // stream ends on this thread. That locks `usage` too, and would deadlock.
        let Some(totals) = stream.totals() else {
            return true;
        };
        let usage = &mut *stream.usage.lock();
        if usage.is_closed {
            return true;
        }
        if let (Some(slot), Some(site)) = (&mut usage.slot, request.extensions.application)
            && !slot.move_to(site, limit())
        {
            return false;
        }

        let previous = std::mem::replace(&mut usage.site, request.site().cloned());
        let accounts = stream.accounts(previous.as_deref());
        self.ledger
            .move_to_site(accounts, &mut usage.settled, &totals, usage.site.as_deref());
        true
    }

    /// Counts a refused dial in the ledger. `was_found` is whether its agent is connected.
    pub(crate) fn refused(&self, request: &DialRequest, was_found: bool) {
        let agent = self.short_name(&request.agent);
        let is_from_peer = matches!(request.entry, DialEntry::Peer);
        self.ledger
            .refused(&agent, &request.principal, was_found, is_from_peer);
    }

    /// Returns the name as `mesh agents` shows it: without the cluster, if that is this one.
    fn short_name(&self, agent: &AgentRef) -> AgentRef {
        agent
            .name_in(&self.cluster)
            .map_or_else(|| agent.clone(), Into::into)
    }

    /// Returns the streams with their ids, oldest first, in pages of at most [`PAGE_SIZE`]. Streams that open after
    /// this call are left out, so that the iteration ends even on a busy proxy.
    pub(crate) fn pages(&self) -> impl Iterator<Item = Vec<(u64, Arc<OpenStream>)>> {
        let mut after = 0;
        let until = self.last.load(Ordering::Relaxed);
        std::iter::from_fn(move || {
            let page: Vec<_> = self
                .open()
                .range((Bound::Excluded(after), Bound::Included(until)))
                .take(PAGE_SIZE)
                .map(|(id, stream)| (*id, stream.clone()))
                .collect();
            after = page.last()?.0;
            Some(page)
        })
    }

    /// The bytes per second to and from the target.
    pub(crate) fn rates(&self, stream: &OpenStream) -> [u64; 2] {
        self.ledger.rates(&stream.usage.lock().settled)
    }

    /// Counts the bytes of open streams as they flow, and logs the long ones. Never completes.
    pub(crate) async fn sample(self: Arc<Self>) {
        loop {
            // An idle proxy waits here, and takes no samples.
            self.ledger.active().await;
            tokio::time::sleep(traffic::INTERVAL).await;
            for page in self.pages() {
                let now = Instant::now();
                for (_, stream) in page {
                    if let Some(totals) = stream.totals() {
                        self.settle(&stream, &totals, false);
                        self.log_open(&stream, now);
                    }
                }
                tokio::task::yield_now().await;
            }
            self.ledger.end_sample();
        }
    }

    /// Adds the bytes since the last call to the ledger. With `is_closed`, also counts the end and frees the slot.
    fn settle(&self, stream: &OpenStream, totals: &StreamTotals, is_closed: bool) {
        let usage = &mut *stream.usage.lock();
        let accounts = stream.accounts(usage.site.as_deref());
        self.ledger
            .settle(accounts, &mut usage.settled, totals, is_closed);
        if is_closed {
            usage.slot = None;
            usage.is_closed = true;
        }
    }

    /// Writes a line about a long stream to the access log if one is due. Streams from a peer and pooled HTTP
    /// connections are left out: the peer logs the former, and the requests of the latter have their own lines.
    fn log_open(&self, stream: &OpenStream, now: Instant) {
        let request = &stream.request;
        let age = now - stream.since;
        let is_logged_elsewhere = matches!(
            request.entry,
            DialEntry::Peer
                | DialEntry::Ingress {
                    is_pooled: true,
                    ..
                }
        );
        if is_logged_elsewhere || !stream.lines.take_due(age) {
            return;
        }
        let (listen, site) = request.ingress_and_site();
        let line = OpenLine {
            agent: FullName(&request.agent, &self.cluster),
            target: &request.dial_target(),
            principal: &request.principal,
            attributes: &request.attributes,
            claimed: request.claimed.as_deref(),
            client: request.client_address(),
            listen,
            site,
            is_resumed: request.resume().is_some(),
            probe_by: request.probe_by(),
            claimed_probe_by: request.claimed_probe_by(),
            age,
            trace: request.trace,
        };
        line.write();
    }
}

/// Keeps a stream in [`Streams`] until dropped.
#[derive(Debug)]
pub(crate) struct StreamGuard {
    streams: Arc<Streams>,
    id: u64,
    stream: Arc<OpenStream>,
    /// Makes a drain of this proxy wait for the stream. A drain does not wait for UDP flows in this way.
    _work: Option<Work>,
}

impl StreamGuard {
    /// Counts the last bytes and the end of the stream. Call it once.
    pub(crate) fn close(&self, totals: &StreamTotals) {
        self.streams.settle(&self.stream, totals, true);
    }

    pub(crate) fn cluster(&self) -> &Cluster {
        &self.streams.cluster
    }
}

impl Deref for StreamGuard {
    type Target = OpenStream;

    fn deref(&self) -> &OpenStream {
        &self.stream
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        let removed = self.streams.open().remove(&self.id);
        debug_assert!(removed.is_some(), "only its guard removes a stream");
    }
}
