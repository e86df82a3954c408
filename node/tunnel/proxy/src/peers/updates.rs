//! Sends [updates](PeerUpdate) to a peer on the control stream, and applies those of the peer.
//!
//! The hello describes a proxy only as it was when the connection began. [`super::connection`] therefore runs
//! [`Peers::send_updates`] in a task for each connection, and calls [`Peers::apply_update`] for each update that
//! arrives. Updates have two origins:
//!
//! - [`OwnStateReporter`] follows the proxy itself: its profile, its certificate, its config and its
//!   [lists](super::lists).
//! - [`AgentReporters`] follows the agents that are connected to it.
//!
//! The same task notifies the peer if this proxy considers it dead, or knows a proxy of the same name with a higher
//! *epoch*. The epoch numbers the starts of a proxy, so the peer is then an outdated process.

use std::sync::Arc;

use mesh_io::changes::Watcher;
use mesh_link::quic::SendStream;
use mesh_proto::wire::peer_update::PeerUpdate;
use mesh_proto::wire::{PeerFrame, Profile, TakenForDead};
use tokio::sync::watch;

use super::Peers;
use super::connection::DeadReport;
use super::hello::OwnDigests;
use super::lists::{ListSender, ReceivedParts};
use super::reporters::AgentReporters;
use crate::directory::peer_links::PeerLink;

/// Follows this proxy's own state, and remembers what one peer has of it.
///
/// Call [`Self::updates`], send the result in order, wait for [`Self::changed`], and repeat. Changes that occur
/// meanwhile are combined, so nothing queues up for a slow peer.
struct OwnStateReporter<'a> {
    peers: &'a Peers,
    link: &'a PeerLink,
    /// Whether the two proxies compare their access rules.
    compares_access: bool,
    /// This proxy's description of itself, as last sent.
    sent_profile: Profile,
    /// The hashes of this proxy's certificate, deny list and config, as last sent.
    sent_digests: OwnDigests,
    lists: ListSender,
    /// Whether the peer was asked to report the round-trip times to its agents.
    wants_round_trips: bool,
    /// The version of the config at the last call of [`Self::updates`].
    config_version: Option<u64>,
    /// Signals changes of the membership, which include those of this proxy's own profile.
    members: Watcher,
    config: Watcher,
    denials: Watcher,
    access: Watcher,
    /// Signals changes of this proxy's report about the [shared config](super::snapshots).
    snapshot: Watcher,
}

impl OwnStateReporter<'_> {
    /// Completes when [`Self::updates`] may have something new. Cancel safe.
    async fn changed(&mut self) {
        tokio::select! {
            biased;
            () = self.members.changed() => {}
            () = self.config.changed() => {}
            () = self.denials.changed() => {}
            () = self.access.changed() => {}
            () = self.snapshot.changed() => {}
        }
    }

    /// Returns what the peer lacks, in the order in which it must arrive. `profile` is the current one.
    fn updates(&mut self, profile: &Profile) -> Vec<PeerUpdate> {
        let peers = self.peers;
        let mut updates = Vec::new();

        // Compare versions, because comparing the sites themselves would take too long for each call.
        let is_config_new = is_new(&mut self.config_version, peers.settings.config.version());
        // This proxy needs the round-trip times only while a site or a port has `prefer = "near"`.
        if is_config_new && peers.settings.config().prefers_near_agents() != self.wants_round_trips
        {
            self.wants_round_trips = !self.wants_round_trips;
            updates.push(PeerUpdate::WantsRoundTrips(self.wants_round_trips));
        }

        // The report about the shared config is read before the deny list and sent after it, so that a follower knows
        // of the denials before it receives the grants of the same reload.
        let snapshot = peers.snapshots.report.now();
        let digests = peers.own_digests();
        if self.link.denials.takes_only_lines() {
            updates.extend(self.lists.deny_parts(&peers.settings.config().deny));
        } else if digests.denials != self.sent_digests.denials {
            updates.push(PeerUpdate::Denials(digests.denials));
        }
        self.sent_digests.denials = digests.denials;
        updates.extend(self.lists.snapshot_report(&snapshot));
        if self.compares_access {
            updates.extend(
                self.lists
                    .access_parts(&peers.settings.access_summary.now()),
            );
        }

        // A new certificate needs a new handshake, which is up to the proxy that has opened the connection. Only that
        // proxy has `outgoing_certificates`.
        if let Some(certificates) = &self.link.outgoing_certificates {
            // If this proxy has a new certificate, this marks the connection for replacement.
            certificates.check_own(digests.certificate);
        }

        // Each frame carries the profile, so this update is also sent if only the profile has changed.
        if *profile != self.sent_profile || digests != self.sent_digests {
            self.sent_profile = profile.clone();
            self.sent_digests = digests;
            updates.push(PeerUpdate::Digests {
                certificate: Some(digests.certificate),
                config: Some(digests.config),
            });
        }
        updates
    }
}

/// Records `version` as seen, and returns whether it differs from the one seen before.
fn is_new(seen: &mut Option<u64>, version: u64) -> bool {
    seen.replace(version) != Some(version)
}

impl Peers {
    /// Sends the peer each change since the hello, which had `sent_profile` and `sent_digests`. Ends with the
    /// connection.
    ///
    /// With `compares_access`, the changes include the summary of the access rules. The receiving task sets `dead` when
    /// the peer must be notified that it is considered dead, or that its name has a later start.
    pub(super) async fn send_updates(
        self: Arc<Self>,
        link: Arc<PeerLink>,
        mut send: SendStream,
        sent_profile: Profile,
        sent_digests: OwnDigests,
        compares_access: bool,
        mut dead: watch::Receiver<DeadReport>,
    ) {
        let epoch = sent_profile.epoch;
        let mut own = OwnStateReporter {
            peers: &self,
            link: &link,
            compares_access,
            sent_profile,
            sent_digests,
            lists: ListSender::after_hello(sent_digests),
            wants_round_trips: false,
            config_version: None,
            members: self.membership.changes(),
            config: self.settings.changes(),
            denials: self.settings.denials.status.changes(),
            access: self.settings.access_summary.changes(),
            snapshot: self.snapshots.report.changes(),
        };

        let (mut agents, mut updates) = AgentReporters::new(&self.directory, &link);
        let mut dead_report: DeadReport = None;
        loop {
            own.members.mark_unchanged();
            let profile = self.membership.own();
            if profile.epoch != epoch {
                // This proxy has a new epoch, and ends the connection.
                break;
            }

            updates.extend(own.updates(&profile));
            let frames = updates
                .drain(..)
                .map(|update| PeerFrame::Changed(update.into_frame(profile.clone())))
                .chain(self.dead_frame(&link, dead_report.take()));
            let mut bytes = Vec::new();
            for frame in frames {
                bytes.extend(self.env.hooks.encode(&frame).unwrap_or_default());
            }
            if !bytes.is_empty() && send.write_all(&bytes).await.is_err() {
                // The reading side reports the cause.
                break;
            }
            tokio::select! {
                biased;
                _ = link.connection.closed() => break,
                () = own.changed() => {}
                changed = dead.changed() => match changed {
                    Ok(()) => dead_report = *dead.borrow_and_update(),
                    Err(_) => break,
                },
                next = agents.next() => updates = next,
            }
        }
    }

    /// Returns the frame that notifies the peer that it is considered dead, or that its name has a later start.
    fn dead_frame(&self, link: &PeerLink, report: DeadReport) -> Option<PeerFrame> {
        let (epoch, revision) = report?;
        // An epoch above that of the link means that a newer process uses the peer's name.
        Some(PeerFrame::TakenForDead(if epoch > link.epoch {
            TakenForDead::later_start(epoch, self.membership.state(&link.name))
        } else {
            TakenForDead {
                epoch,
                revision,
                ext: Vec::new(),
            }
        }))
    }

    /// Records an update from the peer, mostly in its `link`, where the router and the reports read it. `parts`
    /// collects the lists that are still arriving.
    pub(super) fn apply_update(
        &self,
        link: &PeerLink,
        parts: &mut ReceivedParts,
        update: PeerUpdate,
    ) {
        match update {
            PeerUpdate::ListPart {
                list,
                lines,
                has_more,
            } => self.receive_part(link, parts, list, (&lines, has_more)),
            PeerUpdate::Digests {
                certificate,
                config,
            } => {
                link.check_reported(certificate);
                link.record_config_digests(config);
            }
            PeerUpdate::Denials(status) => drop(link.denials.status.replace(Some(status))),
            PeerUpdate::SnapshotReport(json) => {
                // An invalid report counts as that of a proxy that shares no config.
                let report = serde_json::from_slice(&json).unwrap_or_default();
                self.links.set_snapshot_report(link, report);
            }
            PeerUpdate::Silence { agent, is_silent } => link.silent_agents.set(&agent, is_silent),
            PeerUpdate::Failing { agent, services } => {
                link.failing_services.lock().set(agent, services);
            }
            PeerUpdate::WantsRoundTrips(is_wanted) => link.round_trips.set_wanted(is_wanted),
            PeerUpdate::RoundTrips(agents) => {
                for (agent, ms) in agents {
                    link.round_trips.set(agent, ms);
                }
            }
            PeerUpdate::Clones { agent, processes } => {
                let is_cloned = !processes.is_empty();
                link.clones.set(agent.clone(), processes);
                if is_cloned {
                    // Several processes use the agent's identity, so its connections here check for such clones at
                    // once.
                    self.directory.suspect_clones(&agent);
                }
            }
            // The config of these agents has changed, so earlier answers to dials may be outdated. An empty list means
            // that any agent may have changed.
            PeerUpdate::Reconfigured(agents) if agents.is_empty() => {
                self.directory.changes.notify_all();
            }
            PeerUpdate::Reconfigured(agents) => {
                for agent in &agents {
                    self.directory.changes.notify(agent);
                }
            }
        }
    }
}
