//! Serves a connection between two proxies, from the end of the hellos until it closes.
//!
//! Both sides run [`Peers::serve_link`], whichever has opened the connection. It registers the connection as a *link*,
//! and divides the work:
//!
//! | work | where |
//! |---|---|
//! | receive the control stream and gossip datagrams, and accept streams | the calling task |
//! | send on the control stream | one task, in [`super::updates`] |
//! | read the peer's routes | one task for each kind of route, in [`super::routes`] |
//! | serve the peer's requests | one task for each stream, in [`super::streams`] |
//!
//! Of several links to one peer, the *best* one gets new streams, and the others are *superfluous* ([`crate::peers`]
//! has the ranking). This file closes a superfluous link when it is idle.
//!
//! A *start* is one run of a proxy. Its number is the *epoch*, and a later start has a higher one. A link connects two
//! particular starts, and ends when either has a successor. If a second process takes the name of a running proxy, the
//! first one is *superseded*: it leaves the mesh until the later start has ended (see [`mesh_proto::membership`]).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use mesh_io::tasks::Tasks;
use mesh_link::connect::{FrameStream, HandshakeCertificates};
use mesh_link::quic::frames::FrameReader;
use mesh_link::quic::{RecvStream, SendStream, WriteError};
use mesh_proto::membership::PeerAdmission;
use mesh_proto::name::NodeName;
use mesh_proto::wire::peer_update::PeerUpdate;
use mesh_proto::wire::{PeerChanged, PeerFrame, TakenForDead};
use tokio::sync::watch;
use tokio::time::Instant;

use super::Peers;
use super::hello::{PeerError, PeerHandshake};
use super::lists::ReceivedParts;
use crate::clients::trusted;
use crate::directory::members::Start;
use crate::directory::peer_links::{LinkGuard, PeerLink};
use crate::directory::route_tables;
use crate::log_target;

/// How long a superfluous connection is kept at least, so that both sides have seen the other one.
const SUPERFLUOUS_GRACE: Duration = Duration::from_secs(2);

/// How long the tasks of a connection may continue after its end.
const END_GRACE: Duration = Duration::from_secs(1);

/// How long a superseded proxy waits for a peer to report the later start. A peer that does not report it has
/// forgotten it.
const REPORT_TIMEOUT: Duration = Duration::from_secs(3);

/// The `(epoch, revision)` of the `TakenForDead` frame to send to the peer, if any. The frame has two uses:
///
/// - With the peer's own epoch and the revision of its profile, it means "you are listed as dead".
/// - With a higher epoch and the revision 0, it means "a later start has your name".
///
/// The receiving task sets the value, and the sending task sends it.
pub(super) type DeadReport = Option<(u64, u32)>;

impl Peers {
    /// Registers the connection as a link, and serves it until it ends. Returns why it ended. The caller must then call
    /// [`Self::close`], because the early returns leave the connection open.
    ///
    /// `outgoing_certificates` is `Some` if this proxy has opened the connection. It holds the certificates of the
    /// handshake, because this proxy must then replace the connection after a renewal.
    pub(super) async fn serve_link(
        self: &Arc<Self>,
        hellos: PeerHandshake,
        outgoing_certificates: Option<HandshakeCertificates>,
    ) -> PeerError {
        let PeerHandshake {
            ref connection,
            mut control,
            peer,
            sent_profile,
            sent_digests,
            reported,
        } = hellos;
        // This proxy is superseded by the start with the epoch `later`.
        if let Some(later) = self.membership.start().waits_for() {
            return self.query_later_start(later, control).await;
        }

        let name = peer.name.clone();
        let epoch = peer.epoch;

        // Access rules are compared only within one group (a deployment) and generation (a rollout), because those of
        // other deployments and other rollouts may differ on purpose.
        let compares_access =
            (&peer.group, peer.generation) == (&sent_profile.group, sent_profile.generation);

        let dead = watch::Sender::new(None);
        // Subscribed before the first change, because a new receiver counts the current value as seen.
        let dead_changes = dead.subscribe();
        if let Err(error) =
            self.check_admission(name.clone(), self.membership.connected(peer), &dead)
        {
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
            outgoing_certificates,
            reported.lists,
            reported.config,
        );
        // If the peer has renewed its certificate since the handshake, this marks an outgoing connection for
        // replacement.
        guard.link.check_reported(Some(reported.certificate));
        tracing::info!(target: log_target::PEERS, peer = %name, epoch, remote = %connection.remote_address(), "connected to a peer");
        // The list of denied identities may have changed since the hello. Later changes find this connection among the
        // links.
        trusted::enforce_denial(&self.settings, connection);

        let FrameStream { send, recv, reader } = control;
        let mut tasks = Tasks::new("stream of a peer");

        // Sending has a task of its own, because receiving must not wait for a peer that reads nothing.
        let own_epoch = sent_profile.epoch;
        tasks.spawn(self.clone().send_updates(
            guard.link.clone(),
            send,
            sent_profile,
            sent_digests,
            compares_access,
            dead_changes,
        ));
        tasks.spawn(self.clone().merge_denials(guard.link.clone()));
        for kind in route_tables::RouteKind::ALL {
            tasks.spawn(self.clone().follow_routes(guard.link.clone(), kind));
        }

        let receiving = self.receive_all(&guard, own_epoch, recv, reader, &dead, &mut tasks);
        let error = receiving.await;

        guard.link.connection.count_packets(&self.env.node_metrics);
        // `remove` returns `true` for the last link to the peer. Only the end of that one is a reason to suspect that
        // the peer has died.
        if guard.remove() {
            self.membership.closed(&name);
        }
        tracing::info!(target: log_target::PEERS, peer = %name, epoch, %error, "disconnected from a peer");

        // Close first: the streams of the tasks end with the connection.
        self.close(connection, &error);
        tasks.shutdown(END_GRACE).await;
        error
    }

    /// Waits for the peer to report whether the start with the epoch `later`, which has superseded this proxy, is still
    /// running. The connection has no other use, because a superseded proxy takes no part in the mesh.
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
            // The peer knows that start, or an even later one. Its report shows whether that start has ended.
            Ok(Some(report)) if report.epoch >= later => self.taken_for_dead(&report),
            // The stream has failed, which proves nothing. A later connection asks again.
            Ok(None) => {}
            // The peer knows only an earlier start, or has reported none in time.
            Ok(Some(_)) | Err(_) => self.unknown_to_peer(later),
        }
        PeerError::Superseded
    }

    /// Reports a later start of the peer's name to the peer, and waits until the peer has read the report.
    async fn report_later_start(&self, name: &NodeName, send: &mut SendStream, epoch: u64) {
        let report = PeerFrame::TakenForDead(TakenForDead::later_start(
            epoch,
            self.membership.state(name),
        ));
        let sending = async {
            send.write_all(&self.env.hooks.encode(&report).unwrap_or_default())
                .await?;
            let _ = send.finish();
            Ok::<_, WriteError>(send.stopped().await)
        };
        // A peer that does not read the report gets no more time.
        let _ = tokio::time::timeout(END_GRACE, sending).await;
    }

    /// Returns an error if the membership has rejected the peer's profile. A peer that is listed as dead stays
    /// connected, and is notified through `dead`, so that it can rejoin.
    fn check_admission(
        &self,
        name: NodeName,
        admission: PeerAdmission,
        dead: &watch::Sender<DeadReport>,
    ) -> Result<(), PeerError> {
        match admission {
            // The profile is accepted.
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
        let mut starts = self.membership.starts();
        let mut links = self.links.changes();

        // When the grace period before closing this link began.
        let mut superfluous_since: Option<Instant> = None;
        let mut is_silent = false;
        let mut parts = ReceivedParts::default();
        loop {
            links.mark_unchanged();
            let best = self.links.best(&link.name);
            if let Some(later) = best.filter(|best| best.epoch > link.epoch) {
                // A later start of the peer is connected too, so notify this earlier one. The later start may have died
                // unnoticed, so close this link only if the other one is still there after the grace period. Then close
                // it even if it has open streams.
                let report = (later.epoch, 0);
                let is_new_report =
                    dead.send_if_modified(|dead| dead.replace(report) != Some(report));
                if is_new_report {
                    tracing::trace!(target: log_target::PEERS, peer = %link.name, epoch = link.epoch, later_epoch = later.epoch, "a connection to a later start of the peer replaces this one");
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
                if superfluous_since.is_some() {
                    tracing::trace!(target: log_target::PEERS, peer = %link.name, dialled_here = link.outgoing_certificates.is_some(), "keeping a connection that was superfluous");
                }
                superfluous_since = None;
            } else if self.links.closes(link) {
                // Of the two proxies, only the one with the lower name closes a superfluous link.
                if superfluous_since.is_none() {
                    tracing::trace!(target: log_target::PEERS, peer = %link.name, dialled_here = link.outgoing_certificates.is_some(), is_silent, "another connection to the peer ranks higher; closing this one when it is idle");
                }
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
                        if let Err(error) = self.receive_changed(link, &mut parts, changed, dead) {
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
                    // A silent link ranks lower, so another link may be the best one now.
                    self.links.silence_changed();
                }
                () = links.changed() => {}
                () = tasks.reap() => {}
                // No other branch wakes the loop at the end of the grace period, so poll.
                () = tokio::time::sleep(SUPERFLUOUS_GRACE), if superfluous_since.is_some() => {}
            }
        }
    }

    /// Applies the changes that the peer reports. An error ends the connection.
    fn receive_changed(
        &self,
        link: &PeerLink,
        parts: &mut ReceivedParts,
        changed: PeerChanged,
        dead: &watch::Sender<DeadReport>,
    ) -> Result<(), PeerError> {
        for update in PeerUpdate::all_of(&changed) {
            self.apply_update(link, parts, update);
        }
        let profile = changed.profile;
        if profile.name != link.name || profile.epoch != link.epoch {
            return Err(PeerError::Protocol("it sent the profile of another proxy"));
        }
        let admission = self.membership.profile_changed(profile);
        self.check_admission(link.name.clone(), admission, dead)
    }

    /// Passes a gossip datagram to the membership. An invalid one is counted, and does not end the connection.
    fn gossip(&self, link: &PeerLink, datagram: &Bytes) {
        // Gossip arrives often enough to keep the packet counters current.
        link.connection.count_packets(&self.env.node_metrics);
        if let Err(error) = self.membership.receive(&link.name, datagram) {
            self.env.metrics.gossip_refused.inc();
            tracing::debug!(target: log_target::PEERS, peer = %link.name, %error, "rejected a gossip packet");
        }
    }
}

/// Completes when the connections that this proxy opened with `own_epoch` must end: it is superseded, or has raised its
/// epoch.
async fn epoch_ended(starts: &mut watch::Receiver<Start>, own_epoch: u64) -> PeerError {
    let has_ended = |start: &Start| start.is_superseded() || start.epoch != own_epoch;
    match starts.wait_for(has_ended).await {
        Ok(start) if start.is_superseded() => PeerError::Superseded,
        Ok(_) | Err(_) => PeerError::OldEpoch,
    }
}
