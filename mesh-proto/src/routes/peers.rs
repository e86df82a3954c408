//! Copies of the peers' routes, in which a proxy looks up the peers that hold an agent.
//!
//! Each peer is the *owner* of its *rows*, one for each connected instance of an agent. It sends them in a *snapshot*
//! of several frames, and then sends each change as a *delta*. This file checks those frames, and applies them to one
//! [`Table`] for all owners. [The parent module](super) describes the protocol.
//!
//! The *sequence* counts the changes of an owner's rows since its start. A [`Head`] identifies one version of the rows
//! by the owner's epoch, the sequence and the number of rows.

use std::collections::BTreeMap;

use super::table::{OwnerId, Table};
use super::{Head, Limits, RoutesError};
use crate::name::{AgentName, NodeName};
use crate::wire::{
    Ext, RoutesApplied, RoutesDelta, RoutesFrame, RoutesPosition, RoutesRows, RoutesSnapshot, Row,
};

/// Copies of the peers' routes, in one table by agent.
///
/// Open the stream of an owner with the result of [`have`](Self::have), and pass each of its frames to
/// [`apply`](Self::apply). Call [`forget`](Self::forget) when the owner is no longer a member. Lookups also return the
/// rows of a copy that is incomplete.
///
/// The numbers of owners and of rows never exceed the [`Limits`] `owners_max` and `rows_max`, and each row in the table
/// is counted for exactly one owner.
#[derive(Debug)]
pub struct PeerRoutes {
    limits: Limits,
    copies: BTreeMap<NodeName, Replica>,
    /// The owner of each id. The id of a removed owner is reused.
    owners: Vec<Option<NodeName>>,
    table: Table,
}

/// The state of the copy of one owner's rows. The rows themselves are in the table.
#[derive(Debug)]
struct Replica {
    id: OwnerId,
    /// The highest epoch received. The epoch numbers the starts of the owner.
    epoch: u64,
    /// The number of the owner's rows in the table.
    rows: usize,
    state: State,
}

#[derive(Debug)]
enum State {
    /// The rows may match no version of the owner's rows, as after an aborted snapshot. A snapshot is needed.
    Incomplete,
    /// A snapshot is being received.
    Reading {
        sequence: u64,
        /// The number of rows that the first frame has announced.
        announced: u64,
        /// The number of rows received so far.
        received: u64,
        /// The last row received, which all further rows must follow.
        after: Option<Row>,
    },
    /// The rows are those of this sequence.
    Complete { sequence: u64 },
}

impl PeerRoutes {
    /// Creates an empty table.
    #[must_use]
    pub fn new(limits: Limits) -> Self {
        Self {
            limits,
            copies: BTreeMap::new(),
            owners: Vec::new(),
            table: Table::default(),
        }
    }

    /// Applies a frame from the stream of `owner`. Only one stream per owner may be open. Returns the
    /// acknowledgement to send if the copy is now complete.
    ///
    /// # Errors
    /// Returns an error if the frame is rejected. [`RoutesError`] documents what each error changes.
    pub fn apply(
        &mut self,
        owner: &NodeName,
        frame: RoutesFrame,
    ) -> Result<Option<RoutesApplied>, RoutesError> {
        let result = match frame {
            RoutesFrame::Snapshot(snapshot) => self.begin_snapshot(owner, &snapshot),
            RoutesFrame::Rows(rows) => self.apply_rows(owner, rows),
            RoutesFrame::Delta(delta) => self.apply_delta(owner, delta),
        };
        self.assert_invariants(owner);
        result?;

        Ok(self.have(owner).map(|head| RoutesApplied {
            epoch: head.epoch,
            sequence: head.sequence,
            ext: Ext::new(),
        }))
    }

    /// Handles the first frame of a snapshot. The owner's old rows stay until the following frames replace them.
    fn begin_snapshot(
        &mut self,
        owner: &NodeName,
        snapshot: &RoutesSnapshot,
    ) -> Result<(), RoutesError> {
        let rows_per_owner_max = self.limits.rows_per_owner_max;
        if snapshot.count > rows_per_owner_max as u64 {
            return Err(RoutesError::TooManyOfOwner {
                rows: snapshot.count,
                rows_per_owner_max,
            });
        }

        let copy = match self.copies.get_mut(owner) {
            Some(copy) => copy,
            None => {
                let id = self.new_id(owner)?;
                self.copies.entry(owner.clone()).or_insert(Replica {
                    id,
                    epoch: snapshot.epoch,
                    rows: 0,
                    state: State::Incomplete,
                })
            }
        };

        copy.check_epoch(snapshot.epoch)?;
        copy.epoch = snapshot.epoch;
        copy.state = State::Reading {
            sequence: snapshot.sequence,
            announced: snapshot.count,
            received: 0,
            after: None,
        };
        Ok(())
    }

    /// Assigns the lowest free id to a new owner.
    fn new_id(&mut self, owner: &NodeName) -> Result<OwnerId, RoutesError> {
        let too_many = RoutesError::TooManyOwners {
            owners_max: self.limits.owners_max,
        };
        if self.copies.len() >= self.limits.owners_max {
            return Err(too_many);
        }
        let free = self.owners.iter().position(Option::is_none);
        let at = free.unwrap_or(self.owners.len());
        let id = OwnerId::try_from(at).map_err(|_| too_many)?;
        match self.owners.get_mut(at) {
            Some(slot) => *slot = Some(owner.clone()),
            None => self.owners.push(Some(owner.clone())),
        }
        Ok(id)
    }

    /// Applies one frame of a snapshot, which replaces the owner's rows in the range that the frame covers.
    fn apply_rows(&mut self, owner: &NodeName, chunk: RoutesRows) -> Result<(), RoutesError> {
        let copy = self.copies.get_mut(owner).ok_or(RoutesError::NoSnapshot)?;
        let State::Reading {
            sequence,
            announced,
            received,
            after,
        } = &mut copy.state
        else {
            return Err(RoutesError::NoSnapshot);
        };
        let sequence = *sequence;
        let announced = *announced;
        let received = received.saturating_add(chunk.rows.len() as u64);
        let after = after.take();
        // Any error from here on aborts the snapshot.
        copy.state = State::Incomplete;
        check_order(after.as_ref(), &chunk.rows)?;
        if received > announced || (chunk.last && received != announced) {
            return Err(RoutesError::Count {
                announced,
                came: received,
            });
        }

        let end = chunk.rows.last().cloned();
        // Remove the owner's rows in the range of this chunk that the snapshot does not have, and after the last chunk
        // all following ones. An empty chunk that is not the last covers no range.
        if copy.rows > 0 && (chunk.last || end.is_some()) {
            let until = if chunk.last { None } else { end.as_ref() };
            copy.rows -= self
                .table
                .sweep(copy.id, after.as_ref(), until, &chunk.rows);
        }
        for row in chunk.rows {
            if self.table.len() >= self.limits.rows_max && !self.table.contains(copy.id, &row) {
                return Err(RoutesError::TooMany {
                    rows_max: self.limits.rows_max,
                });
            }
            copy.rows += usize::from(self.table.insert(copy.id, row));
        }

        if chunk.last {
            debug_assert_eq!(
                copy.rows as u64, announced,
                "a complete copy has exactly the rows of its snapshot"
            );
            copy.state = State::Complete { sequence };
            return Ok(());
        }
        copy.state = State::Reading {
            sequence,
            announced,
            received,
            after: end.or(after),
        };
        Ok(())
    }

    /// Applies a delta to a complete copy. All checks come first, so that a rejected delta changes no row.
    fn apply_delta(&mut self, owner: &NodeName, delta: RoutesDelta) -> Result<(), RoutesError> {
        let from = RoutesPosition {
            epoch: delta.epoch,
            sequence: delta.from,
        };
        let copy = self
            .copies
            .get_mut(owner)
            .ok_or(RoutesError::Gap { have: None, from })?;
        copy.check_epoch(delta.epoch)?;
        let have = copy.head().map(Head::position);
        if have != Some(from) {
            return Err(RoutesError::Gap { have, from });
        }
        if delta.to <= delta.from {
            return Err(RoutesError::NotForward {
                from: delta.from,
                to: delta.to,
            });
        }
        check_order(None, &delta.added)?;
        check_order(None, &delta.removed)?;

        // A delta that does not fit the rows shows that the copy differs from the owner's state. The copy then counts
        // as incomplete, so that the next stream starts with a snapshot.
        let exists = |row: &&Row| self.table.contains(copy.id, row);
        if let Some(row) = delta.added.iter().find(exists) {
            copy.state = State::Incomplete;
            let agent = row.agent.clone();
            return Err(RoutesError::RowHeld { agent });
        }
        if let Some(row) = delta.removed.iter().find(|row| !exists(row)) {
            copy.state = State::Incomplete;
            let agent = row.agent.clone();
            return Err(RoutesError::RowUnknown { agent });
        }

        // All rows of `removed` exist, so this cannot be negative.
        let after_delta = |rows: usize| rows - delta.removed.len() + delta.added.len();
        let rows_per_owner_max = self.limits.rows_per_owner_max;
        let rows = after_delta(copy.rows);
        if rows > rows_per_owner_max {
            return Err(RoutesError::TooManyOfOwner {
                rows: rows as u64,
                rows_per_owner_max,
            });
        }
        let rows_max = self.limits.rows_max;
        if after_delta(self.table.len()) > rows_max {
            return Err(RoutesError::TooMany { rows_max });
        }

        for row in &delta.removed {
            let existed = self.table.remove(copy.id, row);
            debug_assert!(existed);
        }
        for row in delta.added {
            let is_new = self.table.insert(copy.id, row);
            debug_assert!(is_new);
        }
        copy.rows = rows;
        copy.state = State::Complete { sequence: delta.to };
        Ok(())
    }

    /// The proxies that hold the agent, without duplicates.
    pub fn holders(&self, agent: &AgentName) -> impl Iterator<Item = &NodeName> {
        self.table
            .holders(agent.as_str())
            .filter_map(|id| self.owner(id))
    }

    /// The instances of the agent and the proxies that hold them, ordered by instance. Several instances are
    /// clones, or a restarted agent.
    pub fn instances(&self, agent: &AgentName) -> impl Iterator<Item = (&NodeName, &[u8; 16])> {
        self.table
            .instances(agent.as_str())
            .filter_map(|(id, instance)| Some((self.owner(id)?, instance)))
    }

    /// Agents that only this owner holds, and that are unreachable without it. Iterates over all agents.
    pub fn only_at(&self, owner: &NodeName) -> impl Iterator<Item = &AgentName> {
        let copy = self.copies.get(owner).filter(|copy| copy.rows > 0);
        copy.into_iter()
            .flat_map(|copy| self.table.only_at(copy.id))
    }

    fn owner(&self, id: OwnerId) -> Option<&NodeName> {
        self.owners.get(usize::from(id))?.as_ref()
    }

    /// The state of the owner's copy, if it is complete.
    #[must_use]
    pub fn have(&self, owner: &NodeName) -> Option<Head> {
        self.copies.get(owner)?.head()
    }

    /// Whether the copy is older than a head received by gossip: it is incomplete, of an earlier state, or of the
    /// same state with another number of rows. Returns `false` if the copy is newer than the head.
    #[must_use]
    pub fn is_behind(&self, owner: &NodeName, head: Head) -> bool {
        let Some(copy) = self.copies.get(owner) else {
            return true;
        };
        match copy.head() {
            Some(have) => {
                have.position() < head.position()
                    || (have.position() == head.position() && have.count != head.count)
            }
            // An incomplete copy is behind every head, except one of an earlier start of the owner.
            None => head.epoch >= copy.epoch,
        }
    }

    /// Removes all rows of an owner that is no longer a member. Iterates over all agents.
    pub fn forget(&mut self, owner: &NodeName) {
        let Some(copy) = self.copies.remove(owner) else {
            return;
        };
        if copy.rows > 0 {
            let swept = self.table.sweep(copy.id, None, None, &[]);
            debug_assert_eq!(swept, copy.rows);
        }
        if let Some(slot) = self.owners.get_mut(usize::from(copy.id)) {
            *slot = None;
        }
        debug_assert_eq!(
            self.copies.values().map(|other| other.rows).sum::<usize>(),
            self.table.len(),
            "each row is counted for exactly one owner"
        );
    }

    /// The number of rows of all owners.
    #[must_use]
    pub fn len(&self) -> usize {
        self.table.len()
    }

    /// Whether there are no rows.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The number of agents.
    #[must_use]
    pub fn agents_len(&self) -> usize {
        self.table.agents_len()
    }

    /// The agents after `after`, ordered by name, at most `agents_max`. For status pages.
    pub fn agents(
        &self,
        after: Option<&AgentName>,
        agents_max: usize,
    ) -> impl Iterator<Item = &AgentName> {
        self.table.agents(after).take(agents_max)
    }

    /// The agents whose names begin with `prefix`, ordered by name. Does not iterate over the others.
    pub fn agents_with_prefix(&self, prefix: &str) -> impl Iterator<Item = &AgentName> {
        self.table.agents_with_prefix(prefix)
    }

    /// The owners, ordered by name, with the number of their rows, and the state of the copy if it is complete.
    pub fn owners(&self) -> impl Iterator<Item = (&NodeName, usize, Option<Head>)> {
        self.copies
            .iter()
            .map(|(owner, copy)| (owner, copy.rows, copy.head()))
    }

    /// Checks the limits, and the copy of `owner`. It runs for each frame, so it does not iterate over owners or rows.
    fn assert_invariants(&self, owner: &NodeName) {
        debug_assert!(self.copies.len() <= self.limits.owners_max);
        debug_assert!(self.table.len() <= self.limits.rows_max);
        debug_assert!(
            self.copies
                .get(owner)
                .is_none_or(|copy| self.owner(copy.id) == Some(owner)),
            "the id of a copy belongs to another owner"
        );
        debug_assert!(
            self.copies
                .get(owner)
                .is_none_or(|copy| copy.rows <= self.table.len()),
            "a copy counts more rows than the table has"
        );
    }
}

impl Replica {
    /// Rejects a frame whose epoch, `came`, is that of an earlier start of the owner.
    fn check_epoch(&self, came: u64) -> Result<(), RoutesError> {
        if came < self.epoch {
            let known = self.epoch;
            return Err(RoutesError::OldEpoch { known, came });
        }
        Ok(())
    }

    /// The state of the owner that this copy equals; `None` unless the copy is complete.
    fn head(&self) -> Option<Head> {
        match self.state {
            State::Complete { sequence } => Some(Head {
                epoch: self.epoch,
                sequence,
                count: self.rows as u64,
            }),
            State::Incomplete | State::Reading { .. } => None,
        }
    }
}

/// Checks that the rows are in strictly ascending order and greater than `after`.
fn check_order(after: Option<&Row>, rows: &[Row]) -> Result<(), RoutesError> {
    // Pairs each row with its predecessor. Without `after`, the first row has none, and is skipped.
    let before = after.into_iter().chain(rows);
    let next = rows.iter().skip(usize::from(after.is_none()));
    for (before, row) in before.zip(next) {
        if row <= before {
            let agent = row.agent.clone();
            return Err(RoutesError::Order { agent });
        }
    }
    Ok(())
}
