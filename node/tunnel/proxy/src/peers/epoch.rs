//! Handles reports that peers know another start of this proxy, or consider this one dead.
//!
//! The *epoch* numbers the starts of a proxy, and peers reject a start whose epoch is lower than one that they remember
//! (see [`mesh_proto::epoch`]). If the clock was wrong or the stored epoch was lost, an earlier start can have a higher
//! epoch than the running one, which must then raise its own. If the other start is still running, this proxy is
//! *superseded* instead: it takes no part in the mesh until that start has ended.
//!
//! [`super::connection`] receives the reports on the control stream, and calls this file.

use std::cmp::Ordering;
use std::time::Duration;

use mesh_proto::epoch::{self, LaterStart, Receiver};
use mesh_proto::wire::TakenForDead;

use super::Peers;
use crate::directory::route_tables::RouteKind;
use crate::log_target;

/// How long after its last connection another process of this proxy's name is assumed to be running.
const DUPLICATE_TIMEOUT: Duration = Duration::from_secs(60);

impl Peers {
    /// Handles a peer's report that it has marked this proxy dead, or that it knows a later start of this proxy's name.
    ///
    /// If the reported start is another one and no longer counts, this proxy raises its epoch above it. Otherwise the
    /// membership handles the report. A higher epoch supersedes this proxy. A false report of its death is refuted with
    /// a higher *revision*, the counter of the announcements within one start.
    pub(super) fn taken_for_dead(&self, taken: &TakenForDead) {
        let membership = &self.membership;
        let own = membership.own();
        let started = self.start_time();
        let later = LaterStart {
            epoch: taken.epoch,
            state: taken.state(),
        };

        let new_epoch = match taken.epoch.cmp(&own.epoch) {
            // The report is about an earlier start, which this one already outranks.
            Ordering::Less => None,
            // This start has never announced that revision, so another start got the same epoch. That can happen within
            // one second, because epochs derive from the Unix time. Continue above the shared epoch.
            Ordering::Equal if taken.revision > own.revision => {
                Some(epoch::at_start(Some(own.epoch), started))
            }
            // The report is about this start, which the peer considers dead.
            Ordering::Equal => None,
            // The report is about a start with a higher epoch. `replaced_by` returns an epoch above it if that start
            // has ended. Until a peer has accepted this proxy, it also does so if the clock shows that the higher epoch
            // belongs to an earlier start.
            Ordering::Greater => later.replaced_by(Receiver {
                is_accepted: membership.is_accepted(),
                started,
            }),
        };
        match new_epoch {
            Some(epoch) => self.raise_epoch(epoch),
            None => membership.taken_for_dead(taken.epoch, taken.revision),
        }
    }

    /// Rejoins the mesh because a peer does not know the start that superseded this proxy, whose epoch is `later`.
    ///
    /// Peers remember a start for a while after its end, so that one must have ended long ago. This proxy stays
    /// superseded only if it was connected to that process itself within [`DUPLICATE_TIMEOUT`].
    pub(super) fn unknown_to_peer(&self, later: u64) {
        if self
            .membership
            .met_ago()
            .is_none_or(|ago| ago > DUPLICATE_TIMEOUT)
        {
            self.raise_epoch(epoch::at_start(Some(later), self.start_time()));
        }
    }

    /// The start time of this proxy in Unix seconds, by the current clock.
    fn start_time(&self) -> u64 {
        let now = self.env.clock.unix_seconds();
        now.saturating_sub(self.lifecycle.started.elapsed().as_secs())
    }

    /// Continues with a higher epoch. Connections to peers end and are opened again.
    fn raise_epoch(&self, epoch: u64) {
        tracing::warn!(
            target: log_target::PEERS,
            own_epoch = self.membership.start().epoch,
            epoch,
            "another start of this proxy had this epoch or a higher one: continuing above it; if it was an earlier start, check the clock of this host"
        );
        // Routes carry the epoch too, and peers compare it with that of the connection.
        for kind in RouteKind::ALL {
            self.directory.routes(kind).begin_epoch(epoch);
        }
        self.membership.resume(epoch);
    }
}
