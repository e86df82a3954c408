//! Raises the epoch of this proxy above that of an earlier start.

use std::cmp::Ordering;
use std::time::Duration;

use mesh_proto::epoch::{self, LaterStart, Receiver};
use mesh_proto::wire::TakenForDead;

use super::Peers;
use crate::directory::route_tables::RouteKind;

const LOG_TARGET: &str = "node::proxy::epoch";

/// How long after its last connection another process of this proxy's name is assumed to be running.
const DUPLICATE_TIMEOUT: Duration = Duration::from_secs(60);

impl Peers {
    /// A peer marked this proxy dead, or reports a later start of its name: this proxy renews itself,
    /// replaces the later start, or takes no part in the mesh while that one runs.
    pub(super) fn taken_for_dead(&self, taken: &TakenForDead) {
        let membership = &self.membership;
        let own = membership.own();
        let started = self.start_time();
        let later = LaterStart {
            epoch: taken.epoch,
            state: taken.state(),
        };
        let above = match taken.epoch.cmp(&own.epoch) {
            Ordering::Less => None,
            // Only another start in the same second announces a revision that this one has not had.
            Ordering::Equal if taken.revision > own.revision => {
                Some(epoch::at_start(Some(own.epoch), started))
            }
            Ordering::Equal => None,
            Ordering::Greater => later.replaced_by(Receiver {
                is_accepted: membership.is_accepted(),
                started,
                now: self.env.clock.unix_seconds(),
            }),
        };
        match above {
            Some(epoch) => self.resume(epoch),
            None => membership.taken_for_dead(taken.epoch, taken.revision),
        }
    }

    /// Handles a peer that does not know the later start by which this proxy was superseded. That start ended long
    /// ago, unless this proxy was connected to it recently.
    pub(super) fn unknown_to_peer(&self, later: u64) {
        if self
            .membership
            .met_ago()
            .is_none_or(|ago| ago > DUPLICATE_TIMEOUT)
        {
            self.resume(epoch::at_start(Some(later), self.start_time()));
        }
    }

    /// The start time of this proxy in Unix seconds, by the current clock.
    fn start_time(&self) -> u64 {
        let now = self.env.clock.unix_seconds();
        now.saturating_sub(self.lifecycle.started.elapsed().as_secs())
    }

    /// Continues with a higher epoch. Connections to peers end and are opened again.
    fn resume(&self, epoch: u64) {
        tracing::warn!(
            target: LOG_TARGET,
            own_epoch = self.membership.start().epoch,
            epoch,
            "another start of this proxy had this epoch or a higher one: continuing above it; if it was an earlier start, check the clock of this host"
        );
        for kind in RouteKind::ALL {
            self.directory.routes(kind).begin_epoch(epoch);
        }
        self.membership.resume(epoch);
    }
}
