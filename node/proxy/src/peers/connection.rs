//! Serves an open connection between two proxies: the control stream, gossip and requests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mesh_core::link::connect::{FrameStream, HandshakeCertificates};
use mesh_core::link::quic::frames::FrameReader;
use mesh_core::link::quic::{RecvStream, SendStream, WriteError};
use mesh_io::tasks::Tasks;
use mesh_proto::membership::PeerAdmission;
use mesh_proto::name::{AgentName, NodeName};
use mesh_proto::wire::{PeerChanged, PeerFrame, Profile, TakenForDead};
use tokio::sync::watch;
use tokio::time::Instant;

use super::Peers;
use super::hello::{OwnDigests, PeerError, PeerHandshake};
use super::lists::ListSender;
use crate::clients::trusted;
use crate::directory::clones::{CloneChanges, CloneReporter};
use crate::directory::failing_services::HealthReporter;
use crate::directory::members::Start;
use crate::directory::peer_links::{LinkGuard, PeerLink};
use crate::directory::round_trips::RoundTripReporter;
use crate::directory::route_tables;
use crate::directory::silent_agents::SilenceReporter;

const LOG_TARGET: &str = "node::proxy::peers::converse";

/// How long a superfluous connection is kept at least, so that both sides have seen the other one.
const SUPERFLUOUS_GRACE: Duration = Duration::from_secs(2);

/// How long the tasks of a connection may continue after its end.
const END_GRACE: Duration = Duration::from_secs(1);

/// How long a superseded proxy waits for a peer to report the later start. A peer that does not report it has
/// forgotten it.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The most agents in one report of round trips, so that it fits into a frame.
const ROUND_TRIPS_PER_FRAME: usize = 128;

/// The epoch and revision of the peer that this proxy considers dead, and must report to the peer.
type DeadReport = Option<(u64, u32)>;

impl Peers {
    /// Registers the peer among the links while the connection is open. Returns why it ended.
    ///
    /// `dialled` is set if this proxy has dialled the connection, and must therefore replace it.
    pub(super) async fn serve_link(
        self: &Arc<Self>,
        hellos: PeerHandshake,
        dialled: Option<HandshakeCertificates>,
    ) -> PeerError {
        let PeerHandshake {
            ref connection,
            mut control,
            peer,
            sent_profile,
            sent_digests,
            reported,
        } = hellos;
        if let Some(later) = self.mesh.start().waits_for() {
            return self.query_later_start(later, control).await;
        }
        let (name, epoch) = (peer.name.clone(), peer.epoch);
        // Other deployments and other rollouts may differ on purpose.
        let is_compared = reported.lists.compares_access
            && (&peer.group, peer.generation) == (&sent_profile.group, sent_profile.generation);
        let dead = watch::Sender::new(None);
        // Subscribed before the first change, because a new receiver counts the current value as seen.
        let dead_changes = dead.subscribe();
        if let Err(error) = self.check_admission(name.clone(), self.mesh.connected(peer), &dead) {
            if let PeerError::Older { epoch, .. } = &error {
                self.report_later_start(&name, &mut control.send, *epoch)
                    .await;
            }
            return error;
        }
        let guard = self.links.join(
            name.clone(),
            epoch,
            connection.clone(),
            dialled,
            reported.lists,
        );
        guard.link.check_reported(reported.certificate);
        guard.link.record_config_digests(reported.config);
        guard.link.record_sso(reported.accepts_sso);
        tracing::info!(target: LOG_TARGET, peer = %name, epoch, remote = %connection.remote_address(), "connected to a peer");
        // The list of denied identities may have changed since the hello. Later changes find this connection among the
        // links.
        trusted::enforce_denial(&self.settings, connection);
        let FrameStream { send, recv, reader } = control;
        let mut tasks = Tasks::new("stream of a peer");
        // A task of its own, because reading must not wait for a peer that reads nothing.
        let own_epoch = sent_profile.epoch;
        tasks.spawn(self.clone().send_changes(
            guard.link.clone(),
            send,
            sent_profile,
            sent_digests,
            is_compared,
            dead_changes,
        ));
        for kind in route_tables::RouteKind::ALL {
            tasks.spawn(self.clone().follow_routes(guard.link.clone(), kind));
        }
        let receiving = self.receive_all(&guard, own_epoch, recv, reader, &dead, &mut tasks);
        let error = receiving.await;
        guard.link.connection.count_packets(&self.env.node_metrics);
        if guard.remove() {
            self.mesh.closed(&name);
        }
        tracing::info!(target: LOG_TARGET, peer = %name, epoch, %error, "disconnected from a peer");
        // Their streams end with the connection.
        self.close(connection, &error);
        tasks.shutdown(END_GRACE).await;
        error
    }

    /// Asks the peer whether the `later` start is still running. A superseded proxy takes no part in the mesh.
    async fn query_later_start(&self, later: u64, mut control: FrameStream) -> PeerError {
        let report = async {
            loop {
                match control.next().await {
                    Ok(PeerFrame::TakenForDead(report)) => return Some(report),
                    Ok(PeerFrame::Changed(_) | PeerFrame::Hello(_)) => {}
                    Err(_) => return None,
                }
            }
        };
        match tokio::time::timeout(REPORT_TIMEOUT, report).await {
            Ok(Some(report)) if report.epoch >= later => self.taken_for_dead(&report),
            Ok(None) => {}
            Ok(Some(_)) | Err(_) => self.unknown_to_peer(later),
        }
        PeerError::Superseded
    }

    /// Reports a later start of the peer's name to the peer, and waits until the peer has read the report.
    async fn report_later_start(&self, name: &NodeName, send: &mut SendStream, epoch: u64) {
        let report =
            PeerFrame::TakenForDead(TakenForDead::later_start(epoch, self.mesh.state(name)));
        let sending = async {
            send.write_all(&self.env.hooks.encode(&report).unwrap_or_default())
                .await?;
            let _ = send.finish();
            Ok::<_, WriteError>(send.stopped().await)
        };
        // A peer that does not read the report gets no more time.
        let _ = tokio::time::timeout(END_GRACE, sending).await;
    }

    fn check_admission(
        &self,
        name: NodeName,
        admission: PeerAdmission,
        dead: &watch::Sender<DeadReport>,
    ) -> Result<(), PeerError> {
        match admission {
            PeerAdmission::Taken => Ok(()),
            PeerAdmission::Dead { epoch, revision } => {
                dead.send_replace(Some((epoch, revision)));
                Ok(())
            }
            PeerAdmission::Older { epoch } => Err(PeerError::Older { name, epoch }),
            PeerAdmission::Full => Err(PeerError::Full),
            PeerAdmission::Invalid(error) => Err(PeerError::Profile(error)),
            PeerAdmission::SameName => Err(PeerError::SameName(self.settings.name.clone())),
        }
    }

    /// Sends the peer the changes of this proxy's profile, digests and lists. Ends with the connection.
    async fn send_changes(
        self: Arc<Self>,
        link: Arc<PeerLink>,
        mut send: SendStream,
        mut sent_profile: Profile,
        mut sent_digests: OwnDigests,
        is_compared: bool,
        mut dead: watch::Receiver<DeadReport>,
    ) {
        let mut changes = self.mesh.changes();
        let mut config_changes = self.settings.changes();
        let mut reconfigured = self.directory.changes.subscribe_reconfigured();
        let mut agents: Option<Vec<AgentName>> = None;
        let (mut reporter, mut silences) = (SilenceReporter::new(&self.directory), Vec::new());
        let mut health = HealthReporter::new(&self.directory.connections);
        let mut failing = health.changes_of(&[]);
        let mut distances = RoundTripReporter::new(&self.directory.connections, &link.round_trips);
        let (mut round_trips, mut wants_round_trips) = (Vec::<(AgentName, u16)>::new(), false);
        let (mut clones, mut cloned) = (
            CloneReporter::new(&self.directory.clones),
            CloneChanges::new(),
        );
        let mut is_config_new = true;
        let mut lists = ListSender::after_hello(sent_digests);
        let mut relayed_version = None;
        let mut snapshot_changes = self.snapshots.report.changes();
        let mut adopted_changes = self.settings.adoption.denials.changes();
        let mut access_changes = self.history.summary.changes();
        loop {
            changes.mark_unchanged();
            let own = self.mesh.own();
            if own.epoch != sent_profile.epoch {
                // This proxy has a new epoch, and ends the connection.
                break;
            }
            let mut bytes = Vec::new();
            if let Some(agents) = agents.take() {
                failing.extend(health.changes_of(&agents));
                sent_profile = own.clone();
                let changed = PeerFrame::Changed(PeerChanged::reconfigured(own.clone(), &agents));
                bytes.extend(self.env.hooks.encode(&changed).unwrap_or_default());
            }
            for (agent, services) in std::mem::take(&mut failing) {
                let changed =
                    PeerFrame::Changed(PeerChanged::of_failing(own.clone(), &agent, &services));
                bytes.extend(self.env.hooks.encode(&changed).unwrap_or_default());
            }
            for (agent, is_silent) in std::mem::take(&mut silences) {
                let changed =
                    PeerFrame::Changed(PeerChanged::of_silence(own.clone(), &agent, is_silent));
                bytes.extend(self.env.hooks.encode(&changed).unwrap_or_default());
            }
            let mut reports = Vec::new();
            if std::mem::take(&mut is_config_new)
                && self.settings.config().prefers_near_agents() != wants_round_trips
            {
                wants_round_trips = !wants_round_trips;
                reports.push(PeerChanged::wanting_round_trips(
                    own.clone(),
                    wants_round_trips,
                ));
            }
            for part in std::mem::take(&mut round_trips).chunks(ROUND_TRIPS_PER_FRAME) {
                reports.push(PeerChanged::of_round_trips(own.clone(), part));
            }
            for (agent, addresses) in std::mem::take(&mut cloned) {
                reports.push(PeerChanged::of_clones(own.clone(), &agent, &addresses));
            }
            for report in reports.into_iter().map(PeerFrame::Changed) {
                bytes.extend(self.env.hooks.encode(&report).unwrap_or_default());
            }
            // Read first and sent later, so that the peer has the denials of the reported snapshot.
            let snapshot = self.snapshots.report.now();
            // Comparing the entries themselves would take too long for each turn of this loop.
            let version = self.settings.config.version() + self.settings.adoption.denials.version();
            let may_differ = relayed_version.replace(version) != Some(version);
            // Also read first and sent later, so that the peer has the deny list to which an entry may have moved.
            let relayed = may_differ
                .then(|| self.entries_to_relay(&link.name))
                .flatten();
            let mut parts = lists.deny_frames(&self.settings.config().deny, &own);
            if let Some(entries) = relayed {
                parts.extend(lists.relayed_frames(entries, &own));
            }
            parts.extend(lists.snapshot_frame(&snapshot, &own));
            if is_compared {
                parts.extend(lists.access_frames(&self.history.summary.now(), &own));
            }
            for part in parts {
                bytes.extend(self.env.hooks.encode(&part).unwrap_or_default());
            }
            let digests = self.own_digests();
            if let Some(certificates) = &link.dialled {
                certificates.check_own(digests.certificate);
            }
            if own != sent_profile || digests != sent_digests {
                (sent_profile, sent_digests) = (own.clone(), digests);
                let changed = PeerChanged {
                    profile: own,
                    ext: Vec::new(),
                };
                let changed = changed.with_certificate(digests.certificate);
                let changed = changed.with_deny_list(digests.deny_list);
                let changed = PeerFrame::Changed(changed.with_config_digests(digests.config));
                bytes.extend(self.env.hooks.encode(&changed).unwrap_or_default());
            }
            if dead.has_changed().unwrap_or(false)
                && let Some((epoch, revision)) = *dead.borrow_and_update()
            {
                let report = PeerFrame::TakenForDead(if epoch > link.epoch {
                    TakenForDead::later_start(epoch, self.mesh.state(&link.name))
                } else {
                    TakenForDead {
                        epoch,
                        revision,
                        ext: Vec::new(),
                    }
                });
                bytes.extend(self.env.hooks.encode(&report).unwrap_or_default());
            }
            if !bytes.is_empty() && send.write_all(&bytes).await.is_err() {
                // The reading side reports the cause.
                break;
            }
            tokio::select! {
                biased;
                _ = link.connection.closed() => break,
                () = changes.changed() => {}
                () = config_changes.changed() => is_config_new = true,
                () = adopted_changes.changed() => {}
                () = access_changes.changed() => {}
                () = snapshot_changes.changed() => {}
                changed = dead.changed() => if changed.is_err() { break },
                changed = reporter.next() => silences = changed,
                changed = health.next() => failing = changed,
                changed = distances.next() => round_trips = changed,
                changed = clones.next() => cloned = changed,
                agent = reconfigured.recv() => agents = Some(match agent {
                    Ok(agent) => vec![agent],
                    // Too many changes: an empty list means any agent.
                    Err(_) => Vec::new(),
                }),
            }
        }
    }

    /// Receives frames, gossip and streams until the connection ends. Returns why it ended.
    async fn receive_all(
        self: &Arc<Self>,
        guard: &LinkGuard<'_>,
        own_epoch: u64,
        mut recv: RecvStream,
        mut reader: FrameReader,
        dead: &watch::Sender<DeadReport>,
        tasks: &mut Tasks,
    ) -> PeerError {
        let link = &guard.link;
        let connection = &link.connection;
        let mut starts = self.mesh.starts();
        let mut links = self.links.changes();
        let mut superfluous_since: Option<Instant> = None;
        let mut is_silent = false;
        // The parts of each list that have arrived so far.
        let mut deny_entries = BTreeSet::new();
        let mut relayed_entries = BTreeSet::new();
        let mut access = String::new();
        loop {
            links.mark_unchanged();
            let best = self.links.best(&link.name);
            if let Some(later) = best.filter(|best| best.epoch > link.epoch) {
                // This connection leads to an earlier start of the peer, unless the later one has died without notice.
                let update = (later.epoch, 0);
                let is_changed = dead.send_if_modified(|dead| dead.replace(update) != Some(update));
                if is_changed {
                    superfluous_since = Some(Instant::now());
                } else if superfluous_since
                    .is_some_and(|since| since.elapsed() >= SUPERFLUOUS_GRACE)
                {
                    return PeerError::Older {
                        name: link.name.clone(),
                        epoch: later.epoch,
                    };
                }
            } else if !self.links.is_superfluous(link) {
                superfluous_since = None;
            } else if self.links.closes(link) {
                let since = *superfluous_since.get_or_insert_with(Instant::now);
                if since.elapsed() >= SUPERFLUOUS_GRACE && connection.streams.is_empty() {
                    return PeerError::Superfluous;
                }
            }
            tokio::select! {
                biased;
                () = self.lifecycle.cut.cancelled() => return PeerError::Left,
                error = epoch_ended(&mut starts, own_epoch) => return error,
                frame = reader.next::<PeerFrame>(&mut recv) => match frame {
                    Ok(PeerFrame::Changed(changed)) => {
                        if let Some(part) = changed.deny_part() {
                            self.receive_deny_part(link, &mut deny_entries, part);
                        }
                        if let Some(part) = changed.relayed_part() {
                            self.receive_relayed_part(link, &mut relayed_entries, part);
                        }
                        if let Some(part) = changed.access_part() {
                            self.receive_access_part(link, &mut access, part);
                        }
                        if let Err(error) = self.receive_changed(link, changed, dead) {
                            return error;
                        }
                    }
                    Ok(PeerFrame::TakenForDead(report)) => {
                        self.taken_for_dead(&report);
                    }
                    Ok(PeerFrame::Hello(_)) => return PeerError::Protocol("it sent a second hello"),
                    Err(error) => return PeerError::from(error).or_close_reason(connection),
                },
                datagram = connection.read_datagram() => match datagram {
                    Ok(datagram) => self.gossip(link, &datagram),
                    Err(error) => return error.into(),
                },
                stream = connection.accept_bi() => match stream {
                    Ok((send, recv)) => tasks.spawn_until(&self.lifecycle.cut, self.clone().serve_stream(link.clone(), send, recv)),
                    Err(error) => return error.into(),
                },
                () = connection.until_silence_is(!is_silent) => {
                    is_silent = !is_silent;
                    self.links.silence_changed();
                }
                () = links.changed() => {}
                () = tasks.reap() => {}
                () = tokio::time::sleep(SUPERFLUOUS_GRACE), if superfluous_since.is_some() => {}
            }
        }
    }

    /// Applies the changes that the peer reports. An error ends the connection.
    fn receive_changed(
        &self,
        link: &PeerLink,
        changed: PeerChanged,
        dead: &watch::Sender<DeadReport>,
    ) -> Result<(), PeerError> {
        link.check_reported(changed.certificate());
        link.record_config_digests(changed.config_digests());
        if let Some(digest) = changed.deny_list() {
            self.links.set_deny_digest(link, digest);
        }
        if let Some(json) = changed.snapshot_report() {
            self.links
                .set_snapshot_report(link, serde_json::from_slice(json).unwrap_or_default());
        }
        if let Some((agent, is_silent)) = changed.silence() {
            link.silent_agents.set(&agent, is_silent);
        }
        if let Some((agent, services)) = changed.failing() {
            link.failing_services.lock().set(agent, services);
        }
        if let Some(is_wanted) = changed.wants_round_trips() {
            link.round_trips.set_wanted(is_wanted);
        }
        for (agent, ms) in changed.round_trips() {
            link.round_trips.set(agent, ms);
        }
        if let Some((agent, addresses)) = changed.clones() {
            let is_cloned = !addresses.is_empty();
            link.clones.set(agent.clone(), addresses);
            if is_cloned {
                self.directory.suspect_clones(&agent);
            }
        }
        match changed.reconfigured_agents() {
            Some(agents) if agents.is_empty() => self.directory.changes.notify_all(),
            Some(agents) => {
                for agent in &agents {
                    self.directory.changes.notify(agent);
                }
            }
            None => {}
        }
        let profile = changed.profile;
        if profile.name != link.name || profile.epoch != link.epoch {
            return Err(PeerError::Protocol("it sent the profile of another proxy"));
        }
        let admission = self.mesh.profile_changed(profile);
        self.check_admission(link.name.clone(), admission, dead)
    }

    fn gossip(&self, link: &PeerLink, datagram: &Bytes) {
        // Gossip arrives often enough to keep the packet counters current.
        link.connection.count_packets(&self.env.node_metrics);
        if let Err(error) = self.mesh.receive(&link.name, datagram) {
            self.env.metrics.gossip_refused.inc();
            tracing::debug!(target: LOG_TARGET, peer = %link.name, %error, "rejected a gossip packet");
        }
    }
}

/// Completes when the connections of this proxy's epoch must end.
async fn epoch_ended(starts: &mut watch::Receiver<Start>, own_epoch: u64) -> PeerError {
    let has_ended = |start: &Start| start.is_superseded() || start.epoch != own_epoch;
    match starts.wait_for(has_ended).await {
        Ok(start) if start.is_superseded() => PeerError::Superseded,
        Ok(_) | Err(_) => PeerError::OldEpoch,
    }
}
