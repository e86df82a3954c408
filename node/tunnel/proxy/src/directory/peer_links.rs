//! The registry of the connections to peers, the other proxies of the cluster. Such a connection is called a *link*.
//!
//! The task that serves a link (`peers/connection.rs`) adds it to [`PeerLinks`], and the peer's reports are stored in
//! its [`PeerLink`]. The router and the gossip driver look up the link to a peer here.
//!
//! Two proxies need only one link, but can have several: both may connect at once, or one may restart. The open link
//! that ranks highest is used, and the others are *superfluous*. The criteria are, in this order:
//!
//! 1. the later start of the peer, that is, the higher [epoch](mesh_proto::membership);
//! 2. a link that is not [silent](mesh_proto::silence);
//! 3. UDP rather than a WebSocket;
//! 4. the link that the proxy with the lower name has opened;
//! 5. the newer link.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use mesh_api::admin_api::PeerFailure;
use mesh_config::secret::Digest;
use mesh_config::snapshot::SnapshotReport;
use mesh_config::{AccessSummary, DenyList};
use mesh_io::changes::{Changes, Watcher};
use mesh_io::live::Live;
use mesh_link::connect::{Fingerprint, HandshakeCertificates};
use mesh_link::connections::{ConnectionMap, TrackedConnection};
use mesh_link::observe::metrics::gauge_value;
use mesh_link::quic::{Connection, SendDatagramError};
use mesh_proto::name::{AgentName, NodeName};
use mesh_proto::transport_selection::PacketTransport;
use mesh_proto::wire::denials::DenialStatus;
use parking_lot::{Mutex, MutexGuard};
use prometheus::IntGauge;
use tokio::time::Instant;

use super::clones::CloneList;
use super::failing_services::FailingServices;
use super::round_trips::RoundTrips;
use super::silent_agents::SilentAgents;
use crate::log_target;

/// How long the last packet of an ended connection is remembered. Gossip declares its peer down much sooner.
const LAST_PACKET_AGE_MAX: Duration = Duration::from_secs(2 * 3600);

/// The maximum number of peers and addresses whose last failure is remembered.
const FAILURES_MAX: usize = 256;

/// What a connection has delivered of the peer's deny list. `peers/denials.rs` keeps it current.
#[derive(Debug)]
pub(crate) struct PeerDenials {
    /// `None` for version 0.6.0, which sends `lines` instead.
    pub(crate) status: Live<Option<DenialStatus>>,
    pub(crate) lines: Live<DenyList>,
    /// Since when the peer's list has differed from that of this proxy.
    pub(crate) differs_since: Mutex<Option<Instant>>,
    /// Whether this proxy has merged the peer's list at least once.
    is_merged: AtomicBool,
}

impl PeerDenials {
    pub(crate) fn takes_only_lines(&self) -> bool {
        self.status.now().is_none()
    }
}

/// What the hello of a peer reports of its deny list and its shared config.
#[derive(Clone, Copy)]
pub(crate) struct AnnouncedLists {
    pub(crate) denial_status: Option<DenialStatus>,
    /// The lines of a deny list follow the hello.
    pub(crate) has_deny_lines: bool,
    /// The peer will send a [`SnapshotReport`].
    pub(crate) shares_config: bool,
}

/// A connection to a peer that has sent its hello, and all that the peer has reported on it.
///
/// The reports belong to the connection: a new link to the same peer starts without them. The access
/// summary and the snapshot report are set through [`PeerLinks`], which notifies the tasks that watch them.
#[derive(Debug)]
pub struct PeerLink {
    /// The peer, as its certificate names it.
    pub name: NodeName,
    /// The epoch of the peer at the other end.
    pub epoch: u64,
    pub(crate) connection: TrackedConnection,
    pub(crate) since: Instant,
    pub(crate) silent_agents: SilentAgents,
    pub(crate) failing_services: Mutex<FailingServices>,
    pub(crate) round_trips: RoundTrips,
    pub(crate) clones: CloneList,
    /// The certificates of the handshake, if this proxy has opened the connection.
    pub(crate) outgoing_certificates: Option<HandshakeCertificates>,
    pub(crate) denials: PeerDenials,
    /// The digests of the peer's grants and of its sites, in this order.
    config_digests: Mutex<[Digest; 2]>,
    /// The summary of the peer's access rules. `None` until the first one has arrived.
    access: Mutex<Option<Arc<AccessSummary>>>,
    /// The peer's report of its last snapshot of the shared config: see `peers/snapshots.rs`. `None` while a report
    /// that the hello has announced has not arrived.
    snapshot_report: Mutex<Option<Arc<SnapshotReport>>>,
    /// Whether the proxy with the lower name has opened the connection. Both sides compute the same value, so they
    /// choose the same of two otherwise equal connections without further messages.
    by_lower_name: bool,
    /// Increases with each new link. Of links that are equal otherwise, the newest is kept.
    number: u64,
}

impl PeerLink {
    /// Compares the certificate that the peer reports with that of the handshake, if this proxy has opened the
    /// connection. A difference causes a new handshake.
    pub(crate) fn check_reported(&self, certificate: Option<Fingerprint>) {
        if let Some(certificates) = &self.outgoing_certificates {
            certificates.check_reported(certificate);
        }
    }

    pub(crate) fn access(&self) -> Option<Arc<AccessSummary>> {
        self.access.lock().clone()
    }

    pub(crate) fn snapshot_report(&self) -> Option<Arc<SnapshotReport>> {
        self.snapshot_report.lock().clone()
    }

    /// Records the digests of the peer's grants and sites. A frame without them reports no change.
    pub(crate) fn record_config_digests(&self, digests: Option<[Digest; 2]>) {
        if let Some(digests) = digests {
            *self.config_digests.lock() = digests;
        }
    }

    /// Returns the parts of the config for which the peer reports other digests than `own`, which are this proxy's
    /// digests of its grants and sites.
    pub(crate) fn config_differences(&self, own: [Digest; 2]) -> Vec<String> {
        let [grants, sites] = *self.config_digests.lock();
        let [own_grants, own_sites] = own;
        [
            ("grants", grants != own_grants),
            ("sites", sites != own_sites),
        ]
        .into_iter()
        .filter(|(_, differs)| *differs)
        .map(|(part, _)| part.to_owned())
        .collect()
    }

    /// Whether the peer is silent, or reports that `agent` is.
    pub(crate) fn is_silent_for(&self, agent: &AgentName) -> bool {
        self.connection.is_silent() || self.silent_agents.contains(agent)
    }

    pub(crate) fn is_udp(&self) -> bool {
        self.connection.transport() == PacketTransport::Udp
    }
}

/// All connections to peers, and the last failure to reach each peer.
///
/// A link is listed from [`Self::join`] until its [`LinkGuard`] is dropped. The registry only ranks the links: the task
/// of a superfluous link closes it, with the help of [`Self::is_superfluous`] and [`Self::closes`].
#[derive(Debug)]
pub(crate) struct PeerLinks {
    /// The name of this proxy.
    own: NodeName,
    by_name: Mutex<ConnectionMap<NodeName, PeerLink>>,
    next_number: AtomicU64,
    /// The last failure by peer name or by configured address.
    failures: Mutex<BTreeMap<String, (String, Instant)>>,
    /// When the last packet arrived on the ended connections to each peer.
    last_packets: Mutex<BTreeMap<NodeName, Instant>>,
    /// Changes when a connection joins, ends, falls silent or answers again, or its peer sends another list.
    version: Changes,
    /// Peers with a connection.
    connected: IntGauge,
}

impl PeerLinks {
    /// Creates an empty registry. `connected` is the gauge of peers with a connection.
    pub(crate) fn new(own: NodeName, connected: IntGauge) -> Self {
        Self {
            own,
            by_name: Mutex::default(),
            next_number: AtomicU64::new(1),
            failures: Mutex::default(),
            last_packets: Mutex::default(),
            version: Changes::default(),
            connected,
        }
    }

    /// Notifies of each connection that joins or ends, and of the arrival of the peers' lists.
    pub(crate) fn changes(&self) -> Watcher {
        self.version.watch()
    }

    fn lock(&self) -> MutexGuard<'_, ConnectionMap<NodeName, PeerLink>> {
        self.by_name.lock()
    }

    /// Adds a connection until the guard is dropped. `outgoing_certificates` is set if this proxy has opened it.
    pub(crate) fn join<'a>(
        &'a self,
        name: NodeName,
        epoch: u64,
        connection: Connection,
        outgoing_certificates: Option<HandshakeCertificates>,
        lists: AnnouncedLists,
        config_digests: [Digest; 2],
    ) -> LinkGuard<'a> {
        let link = Arc::new(PeerLink {
            // True if the proxy that has opened the connection, this one or the peer, has the lower name.
            by_lower_name: outgoing_certificates.is_some() == (self.own < name),
            outgoing_certificates,
            denials: PeerDenials {
                status: Live::new(lists.denial_status),
                lines: Live::new(DenyList::default()),
                differs_since: Mutex::default(),
                is_merged: AtomicBool::new(lists.denial_status.is_none() && !lists.has_deny_lines),
            },
            access: Mutex::default(),
            // A peer that will send no report gets an empty one, because `None` means that a report is awaited.
            snapshot_report: Mutex::new((!lists.shares_config).then(Arc::default)),
            config_digests: Mutex::new(config_digests),
            name,
            epoch,
            connection: TrackedConnection::new(connection),
            since: Instant::now(),
            silent_agents: SilentAgents::new(),
            failing_services: Mutex::default(),
            round_trips: RoundTrips::new(),
            clones: CloneList::default(),
            number: self.next_number.fetch_add(1, Ordering::Relaxed),
        });

        let mut by_name = self.lock();
        by_name.insert(link.name.clone(), link.clone());
        self.connected.set(gauge_value(by_name.name_count()));
        drop(by_name);
        self.version.notify();
        LinkGuard { links: self, link }
    }

    /// Records that the deny list of a peer is in force here.
    pub(crate) fn set_denials_merged(&self, link: &PeerLink) {
        if !link.denials.is_merged.swap(true, Ordering::AcqRel) {
            self.version.notify();
        }
    }

    /// Whether a peer is connected, and its deny list has been in force here since then.
    pub(crate) fn has_merged_denials(&self, peer: &NodeName) -> bool {
        let by_name = self.lock();
        let mut links = by_name.get(peer).iter();
        links.any(|link| link.denials.is_merged.load(Ordering::Acquire))
    }

    pub(crate) fn set_access(&self, link: &PeerLink, summary: Arc<AccessSummary>) {
        *link.access.lock() = Some(summary);
        self.version.notify();
    }

    pub(crate) fn set_snapshot_report(&self, link: &PeerLink, report: SnapshotReport) {
        *link.snapshot_report.lock() = Some(Arc::new(report));
        self.version.notify();
    }

    /// Records that a peer could not be reached, by its name or configured address.
    pub(crate) fn failed(&self, peer_or_address: &str, why: String) {
        let mut failures = self.failures.lock();
        if failures.len() >= FAILURES_MAX && !failures.contains_key(peer_or_address) {
            // Drops the first entry by name, whatever its age. This only bounds the memory.
            failures.pop_first();
        }
        failures.insert(peer_or_address.to_owned(), (why, Instant::now()));
        debug_assert!(failures.len() <= FAILURES_MAX);
    }

    /// Removes the failure of a peer or address that has been reached, or is no longer tried.
    pub(crate) fn clear_failure(&self, peer_or_address: &str) {
        let mut failures = self.failures.lock();
        failures.remove(peer_or_address);
    }

    /// The last failure of a peer or configured address.
    pub(crate) fn failure(&self, peer_or_address: &str) -> Option<PeerFailure> {
        let failures = self.failures.lock();
        failures.get(peer_or_address).map(failure)
    }

    /// All recorded failures.
    pub(crate) fn failures(&self) -> Vec<(String, PeerFailure)> {
        let failures = self.failures.lock();
        failures
            .iter()
            .map(|(peer_or_address, last)| (peer_or_address.clone(), failure(last)))
            .collect()
    }

    /// The connection to use for a peer.
    pub(crate) fn best(&self, name: &NodeName) -> Option<Arc<PeerLink>> {
        best(self.lock().get(name))
    }

    /// The time since the last packet from a peer. Zero if this proxy knows of none.
    pub(crate) fn quiet_for(&self, name: &NodeName) -> Duration {
        let links = self.of(name);
        let on_ended = self.last_packets.lock().get(name).map(Instant::elapsed);
        let on_listed = links.iter().map(|link| link.connection.quiet_for());
        on_listed.chain(on_ended).min().unwrap_or_default()
    }

    /// Keeps the result of [`Self::quiet_for`] when a connection to the peer is removed.
    fn record_last_packet(&self, name: &NodeName) {
        let arrived = Instant::now().checked_sub(self.quiet_for(name));
        let mut last_packets = self.last_packets.lock();
        last_packets.retain(|_, arrived| arrived.elapsed() < LAST_PACKET_AGE_MAX);
        last_packets.extend(arrived.map(|arrived| (name.clone(), arrived)));
    }

    /// Like [`Self::best`], unless that connection is silent.
    pub(crate) fn answering(&self, name: &NodeName) -> Option<Arc<PeerLink>> {
        self.best(name).filter(|link| !link.connection.is_silent())
    }

    /// Records that a connection has fallen silent, or answers again.
    pub(crate) fn silence_changed(&self) {
        self.version.notify();
    }

    /// The connection to use for each peer, in the order of their names.
    pub(crate) fn all(&self) -> Vec<Arc<PeerLink>> {
        let by_name = self.lock();
        let names = by_name.names();
        names.filter_map(|name| best(by_name.get(name))).collect()
    }

    /// The shortest round trip measured on the link to each connected peer, in the order of their names.
    pub(crate) fn round_trips(&self) -> Vec<(NodeName, Duration)> {
        let links = self.all().into_iter();
        links
            .map(|link| (link.name.clone(), link.connection.min_rtt()))
            .collect()
    }

    /// All connections to a peer, oldest first.
    pub(crate) fn of(&self, name: &NodeName) -> Vec<Arc<PeerLink>> {
        self.lock().get(name).to_vec()
    }

    /// All connections, including superfluous ones.
    pub(crate) fn including_superfluous(&self) -> Vec<Arc<PeerLink>> {
        self.lock().all()
    }

    /// Whether another connection to the peer is used instead of this one.
    pub(crate) fn is_superfluous(&self, link: &PeerLink) -> bool {
        self.best(&link.name)
            .is_some_and(|best| best.number != link.number)
    }

    /// Whether this proxy, and not the peer, closes a superfluous connection between the same two starts. Only the
    /// proxy with the lower name does, so that the two never close one link each.
    pub(crate) fn closes(&self, link: &PeerLink) -> bool {
        self.own < link.name
    }

    /// Sends a gossip packet. Drops it if there is no connection, because gossip tolerates loss.
    pub(crate) fn send_datagram(&self, to: &NodeName, datagram: Vec<u8>) {
        let Some(link) = self.best(to) else {
            return;
        };
        match link.connection.send_datagram(Bytes::from(datagram)) {
            Ok(()) => {}
            // The task that serves the connection handles its end.
            Err(SendDatagramError::ConnectionLost(_)) => {}
            Err(
                error @ (SendDatagramError::TooLarge
                | SendDatagramError::UnsupportedByPeer
                | SendDatagramError::Disabled),
            ) => {
                tracing::debug!(target: log_target::PEERS, peer = %to, %error, "could not send a gossip packet");
            }
        }
    }
}

fn failure((what, at): &(String, Instant)) -> PeerFailure {
    PeerFailure {
        what: what.clone(),
        ago_seconds: at.elapsed().as_secs_f64(),
    }
}

/// Chooses the open link that ranks highest, by the criteria at the top of this file.
fn best(links: &[Arc<PeerLink>]) -> Option<Arc<PeerLink>> {
    links
        .iter()
        .filter(|link| link.connection.is_open())
        .max_by_key(|link| {
            (
                link.epoch,
                !link.connection.is_silent(),
                link.is_udp(),
                link.by_lower_name,
                link.number,
            )
        })
        .cloned()
}

/// Keeps a connection in [`PeerLinks`] until dropped.
#[derive(Debug)]
pub(crate) struct LinkGuard<'a> {
    links: &'a PeerLinks,
    pub(crate) link: Arc<PeerLink>,
}

impl LinkGuard<'_> {
    /// Removes the connection. Returns `true` if it was the last one to the peer.
    pub(crate) fn remove(self) -> bool {
        let links = self.links;
        let name = self.link.name.clone();
        drop(self);
        links.lock().get(&name).is_empty()
    }
}

impl Drop for LinkGuard<'_> {
    fn drop(&mut self) {
        self.links.record_last_packet(&self.link.name);
        let mut by_name = self.links.lock();
        by_name.remove(&self.link.name, &self.link);
        self.links.connected.set(gauge_value(by_name.name_count()));
        drop(by_name);
        self.links.version.notify();
    }
}
