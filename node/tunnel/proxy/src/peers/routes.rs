//! Exchanges routes with peers, so that each proxy knows to which peer it can forward a dial.
//!
//! [`mesh_proto::routes`] has the state machines, and defines the terms. In short, a *row* states that a proxy, its
//! *owner*, has a connection to an agent. Each peer is a *reader* that keeps a *copy* of the owner's rows. It receives
//! a *snapshot* of all rows if necessary, and then *deltas*. A *head* names the owner's current state.
//!
//! This file does the I/O, on one stream for each direction and [`RouteKind`]. The kinds are the routes to agents, and
//! those to other clusters.
//!
//! | function | role | caller |
//! |---|---|---|
//! | [`Peers::follow_routes`] | reader: opens the stream, applies frames, and confirms them | `peers/connection.rs` |
//! | [`Peers::serve_routes`] | owner: sends frames, and records the confirmations | `peers/streams.rs` |
//! | [`Peers::announce_routes`] | owner: gossips the head, so that readers notice a stale copy | `start/tasks.rs` |
//!
//! Two proxies can have several connections for a while. Routes use only the *best* one, and stop on one that has
//! become *superfluous* (see [`crate::peers`]).

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use mesh_io::tasks::sleep_until;
use mesh_link::connect::FrameStream;
use mesh_link::quic::frames::{FrameError, FrameReader};
use mesh_link::quic::{RecvStream, SendStream, WriteError};
use mesh_proto::name::AgentName;
use mesh_proto::routes::Head;
use mesh_proto::wire::{Answer, OpenRoutes, RoutesFrame, RoutesHead, RoutesReaderFrame, WireError};
use tokio::time::Instant;

use super::Peers;
use crate::directory::absent::DisconnectCause;
use crate::directory::peer_links::PeerLink;
use crate::directory::route_tables::{RouteKind, RouteReader, RouteTable};
use crate::log_target;

/// How long changes of the own routes are collected before gossip announces them. Peers receive each change at
/// once on their streams; gossip only lets them detect a missed one.
const HEAD_INTERVAL: Duration = Duration::from_secs(1);

/// How long the copy of a peer's routes may be behind the state in gossip before it is read again.
const LAG_MAX: Duration = Duration::from_secs(3);

/// The wait before a failed stream of routes is opened again.
const RETRY: Duration = Duration::from_millis(500);

/// The minimum interval between snapshots of a peer's routes. Each costs a pass over all routes, however small it
/// is, and a correct peer rarely needs another one.
const SNAPSHOT_INTERVAL: Duration = Duration::from_millis(500);

/// Why a stream of routes could not be opened, or failed.
#[derive(Debug, thiserror::Error)]
enum RoutesError {
    #[error("it refused: {0}")]
    Refused(String),
    #[error("its routes do not match the copy: {0}")]
    Mismatch(#[from] mesh_proto::routes::RoutesError),
    #[error("gossip announced routes that it has not sent")]
    Behind,
    #[error("it sent a route to {0}, which is of the wrong kind")]
    WrongKind(AgentName),
    #[error(transparent)]
    Frame(#[from] FrameError),
    #[error(transparent)]
    Write(#[from] WriteError),
    #[error(transparent)]
    Encode(#[from] WireError),
}

impl Peers {
    /// Announces the head of the own routes to agents by gossip. Never completes. The routes to clusters are few, and
    /// have no head in gossip.
    pub(crate) async fn announce_routes(self: Arc<Self>) {
        let mut changes = self.directory.agent_routes.changes.watch();
        loop {
            changes.mark_unchanged();
            let head = self.directory.agent_routes.own().head();
            self.membership.set_head(RoutesHead {
                epoch: head.epoch,
                sequence: head.sequence,
                count: u32::try_from(head.count).unwrap_or(u32::MAX),
            });
            tokio::time::sleep(HEAD_INTERVAL).await;
            changes.changed().await;
        }
    }

    /// Keeps the copy of a peer's routes current until the connection closes. Reads only while `link` is the best
    /// connection to that peer, and opens the stream again after a failure.
    pub(super) async fn follow_routes(self: Arc<Self>, link: Arc<PeerLink>, kind: RouteKind) {
        let routing = self.directory.routes(kind).clone();
        if kind == RouteKind::Clusters {
            // Most proxies trust no other cluster, and need no such stream.
            let mut trust = self.settings.trust.changes();
            while !self.settings.trust.contains_any() {
                tokio::select! {
                    biased;
                    _ = link.connection.closed() => return,
                    () = trust.changed() => {}
                }
            }
        }

        let mut links = self.links.changes();
        loop {
            links.mark_unchanged();
            if link.connection.close_reason().is_some() {
                return;
            }

            // Wait until this connection is the one in use.
            let is_best = self
                .links
                .best(&link.name)
                .is_some_and(|best| Arc::ptr_eq(&best, &link));
            if !is_best {
                tokio::select! {
                    biased;
                    _ = link.connection.closed() => return,
                    () = links.changed() => continue,
                }
            }

            // A replaced connection stays open for its streams, and must not apply the same changes again.
            let replaced = async {
                while !self.links.is_superfluous(&link) {
                    links.changed().await;
                }
                tracing::trace!(target: log_target::PEERS, peer = %link.name, ?kind, dialled_here = link.outgoing_certificates.is_some(), "no longer reading routes on a replaced connection");
            };
            let error = tokio::select! {
                biased;
                _ = link.connection.closed() => return,
                () = replaced => continue,
                Err(error) = self.read_routes(&routing, &link) => error,
            };

            if matches!(
                error,
                RoutesError::Mismatch(_) | RoutesError::Behind | RoutesError::WrongKind(_)
            ) {
                // The copy may be wrong. Without it, the next stream begins with a snapshot.
                routing.forget(&link.name);
            }
            tracing::debug!(target: log_target::PEERS, peer = %link.name, %error, "reading a peer's routes again");
            tokio::time::sleep(RETRY).await;
        }
    }

    /// Opens one stream of routes, and applies its frames until it fails.
    ///
    /// The request names the state of the copy, if that is complete and from the peer's current start. The peer then
    /// continues with deltas if it can, and sends a snapshot otherwise.
    async fn read_routes(
        &self,
        routing: &RouteTable,
        link: &PeerLink,
    ) -> Result<Infallible, RoutesError> {
        let have = routing
            .copy_head(&link.name)
            .filter(|head| head.epoch == link.epoch)
            .map(Head::position);
        tracing::trace!(target: log_target::PEERS, peer = %link.name, kind = ?routing.kind, ?have, "requesting the routes of a peer");
        let open = routing.kind.open(OpenRoutes {
            have,
            ext: Vec::new(),
        });
        let open = self.env.hooks.encode(&open)?;
        let (mut stream, answer) = FrameStream::request(&link.connection, &open).await?;
        if let Answer::Refused(refused) = answer {
            return Err(RoutesError::Refused(refused.message));
        }
        stream.reader.skip_without_limit();

        // Signals that gossip has delivered a new head.
        let mut announcements = routing.announcements.watch();

        // When gossip announced a head that the copy had not reached. The head is checked again after `LAG_MAX`.
        let mut behind_since: Option<Instant> = None;
        let mut snapshots = SnapshotLimiter::default();
        loop {
            let give_up = behind_since.map(|since| since + LAG_MAX);
            let frame = tokio::select! {
                biased;
                frame = stream.next::<RoutesFrame>() => frame?,
                () = announcements.changed(), if behind_since.is_none() && routing.kind == RouteKind::Agents => {
                    let head = self.membership.head(&link.name);
                    if head.is_some_and(|head| routing.is_behind(&link.name, head)) {
                        behind_since = Some(Instant::now());
                    }
                    continue;
                }
                () = sleep_until(give_up) => {
                    behind_since = None;
                    match self.membership.head(&link.name) {
                        Some(head) if routing.is_behind(&link.name, head) => {
                            return Err(RoutesError::Behind);
                        }
                        Some(_) | None => continue,
                    }
                }
            };

            if let RoutesFrame::Snapshot(snapshot) = &frame {
                tracing::trace!(target: log_target::PEERS, peer = %link.name, kind = ?routing.kind, sequence = snapshot.sequence, rows = snapshot.count, "the peer sends a snapshot of its routes instead of deltas");
                snapshots.next().await;
            }
            if let RoutesFrame::Delta(delta) = &frame {
                tracing::trace!(target: log_target::PEERS, peer = %link.name, kind = ?routing.kind, from = delta.from, to = delta.to, "the peer sends a delta of its routes");
            }
            if let Some(wrong_kind) = routing.kind.wrong_kind(&frame) {
                return Err(RoutesError::WrongKind(wrong_kind));
            }

            let is_delta = matches!(frame, RoutesFrame::Delta(_));
            let (added_agents, removed_agents) = match &frame {
                RoutesFrame::Delta(delta) => (names(&delta.added), names(&delta.removed)),
                RoutesFrame::Rows(rows) => (names(&rows.rows), Vec::new()),
                RoutesFrame::Snapshot(_) => Default::default(),
            };
            // `applied` is the confirmation for the peer. It is `None` while the copy is incomplete, during a snapshot.
            let applied = routing.copies_mut().apply(&link.name, frame)?;
            if !added_agents.is_empty() {
                // The file of offline agents also stores the agents at peers, and must be written again.
                self.directory.absent.changes.notify();
            }
            for agent in added_agents {
                self.directory.changes.notify(&agent);
                self.directory.update_presence(&agent);
            }

            // Notify the holders of idle streams to these agents, because such streams must not delay the exit of an
            // agent that leaves.
            for agent in removed_agents {
                self.directory.changes.notify(&agent);
                self.directory.lost_at_peer(
                    &agent,
                    &link.name,
                    DisconnectCause::AtPeer,
                    Duration::ZERO,
                );
            }

            if let Some(applied) = applied {
                if !is_delta {
                    self.directory.update_all_presence();
                }
                // A starting proxy waits for complete copies before it is ready.
                routing.copied.notify();
                let frame = RoutesReaderFrame::Applied(applied);
                stream
                    .send
                    .write_all(&self.env.hooks.encode(&frame)?)
                    .await?;
            }
        }
    }

    /// Sends the own routes to a peer while its stream is open. The caller has already accepted the stream.
    pub(super) async fn serve_routes(
        &self,
        link: &PeerLink,
        kind: RouteKind,
        open: OpenRoutes,
        (send, recv): (SendStream, RecvStream),
    ) {
        let routing = self.directory.routes(kind);
        // The cursor tracks what this reader has, beginning with the state of its copy in `open.have`.
        let cursor = routing.own().cursor(open.have);
        let reader = RouteReader::new(routing, cursor);
        let Err(error) = tokio::select! {
            biased;
            result = read_confirmations(&reader, recv) => result,
            result = self.send_rows(&reader, send) => result,
        };
        tracing::debug!(target: log_target::PEERS, peer = %link.name, %error, "a peer stopped reading the routes of this proxy");
    }

    /// Sends the frames that `reader` lacks, and then those of each change, until the stream fails.
    async fn send_rows(
        &self,
        reader: &RouteReader<'_>,
        mut send: SendStream,
    ) -> Result<Infallible, RoutesError> {
        let routing = reader.routing;
        let mut changes = routing.changes.watch();
        loop {
            changes.mark_unchanged();
            loop {
                // Not in the condition of the loop, because the lock would be held across the await.
                let frame = routing.own().next_for(&mut reader.cursor());
                let Some(frame) = frame else {
                    break;
                };
                send.write_all(&self.env.hooks.encode(&frame)?).await?;
            }
            changes.changed().await;
        }
    }
}

fn names(rows: &[mesh_proto::wire::Row]) -> Vec<AgentName> {
    rows.iter().map(|row| row.agent.clone()).collect()
}

/// Limits the rate of snapshots. Nothing is read from the peer during the wait.
#[derive(Debug, Default)]
struct SnapshotLimiter {
    next: Option<Instant>,
}

impl SnapshotLimiter {
    /// Waits until the next snapshot may begin.
    async fn next(&mut self) {
        if let Some(next) = self.next {
            tokio::time::sleep_until(next).await;
        }
        self.next = Some(Instant::now() + SNAPSHOT_INTERVAL);
    }
}

/// Records each state that the reader confirms to have applied, until the stream fails. The registration of an agent
/// waits for these confirmations, so that the agent is then reachable through every proxy.
async fn read_confirmations(
    reader: &RouteReader<'_>,
    mut recv: RecvStream,
) -> Result<Infallible, RoutesError> {
    let mut frames = FrameReader::default();
    frames.skip_without_limit();
    loop {
        let RoutesReaderFrame::Applied(applied) = frames.next(&mut recv).await?;
        reader.cursor().applied(&applied)?;
        reader.confirm(applied.sequence);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn repeated_snapshots_are_delayed() {
        let start = Instant::now();
        let mut snapshots = SnapshotLimiter::default();
        snapshots.next().await;
        assert_eq!(start.elapsed(), Duration::ZERO);
        for number in 1..=20 {
            snapshots.next().await;
            assert_eq!(start.elapsed(), SNAPSHOT_INTERVAL * number);
        }
        tokio::time::sleep(Duration::from_secs(60)).await;
        let quiet = Instant::now();
        snapshots.next().await;
        assert_eq!(quiet.elapsed(), Duration::ZERO);
    }
}
