//! The open streams of dials at this proxy, for the reports of the admin API.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::{Bound, Deref};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use mesh_core::link::quic::stall::StreamClient;
use mesh_core::observe::metrics::{StreamMeter, StreamTotals};
use mesh_proto::name::NodeName;
use mesh_proto::principal::Principal;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::router::DialRequest;
use super::source::source_of;

/// The connection that carries a stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum StreamPath {
    /// The connection of the agent, or of another cluster's proxy, with this id.
    Agent(u64),
    /// The connection to this peer.
    Peer(NodeName),
    /// A socket of this proxy.
    Direct,
}

/// A successful dial whose stream is open.
#[derive(Debug)]
pub(super) struct OpenStream {
    pub(super) request: DialRequest,
    pub(super) path: StreamPath,
    pub(super) since: Instant,
    meter: Weak<StreamMeter>,
}

impl OpenStream {
    /// The transferred bytes; `None` if the stream has just ended.
    pub(super) fn totals(&self) -> Option<StreamTotals> {
        self.meter.upgrade().map(|meter| meter.totals())
    }
}

impl StreamClient for OpenStream {
    fn name(&self) -> String {
        client_name(&self.request.principal, self.request.client)
    }
}

/// Returns the name under which the stalled streams of a client count together.
pub(super) fn client_name(principal: &Principal, address: Option<IpAddr>) -> String {
    match address.map(source_of) {
        Some(IpAddr::V6(network)) => format!("{principal} from {network}/64"),
        Some(address) => format!("{principal} from {address}"),
        None => principal.to_string(),
    }
}

/// All open streams, by an increasing id.
#[derive(Debug, Default)]
pub(super) struct Streams {
    open: Mutex<BTreeMap<u64, Arc<OpenStream>>>,
    last: AtomicU64,
}

impl Streams {
    fn open(&self) -> MutexGuard<'_, BTreeMap<u64, Arc<OpenStream>>> {
        self.open.lock()
    }

    /// Adds the stream of a successful dial until the guard is dropped.
    pub(super) fn add(
        self: &Arc<Self>,
        request: &DialRequest,
        path: StreamPath,
        meter: &Arc<StreamMeter>,
    ) -> StreamGuard {
        let id = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        let stream = Arc::new(OpenStream {
            request: request.clone(),
            path,
            since: Instant::now(),
            meter: Arc::downgrade(meter),
        });
        meter.set_client(&stream);
        self.open().insert(id, stream.clone());
        StreamGuard {
            streams: self.clone(),
            id,
            stream,
        }
    }

    /// The id of the newest stream.
    pub(super) fn last(&self) -> u64 {
        self.last.load(Ordering::Relaxed)
    }

    /// The next streams after the id `after`, oldest first. The lock delays dials, so that `streams_max` should be
    /// small.
    pub(super) fn page(&self, after: u64, streams_max: usize) -> Vec<(u64, Arc<OpenStream>)> {
        self.open()
            .range((Bound::Excluded(after), Bound::Unbounded))
            .take(streams_max)
            .map(|(id, stream)| (*id, stream.clone()))
            .collect()
    }
}

/// Keeps a stream in [`Streams`] until dropped.
#[derive(Debug)]
pub(super) struct StreamGuard {
    streams: Arc<Streams>,
    id: u64,
    stream: Arc<OpenStream>,
}

impl Deref for StreamGuard {
    type Target = OpenStream;

    fn deref(&self) -> &OpenStream {
        &self.stream
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        self.streams.open().remove(&self.id);
    }
}
