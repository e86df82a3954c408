//! This proxy's own rows, and the frames that send them to readers.
//!
//! A *row* states that this proxy has a connection to one instance of an agent. Each change of the rows produces a new
//! *state*, with the next sequence number. A *reader* is a peer that keeps a copy. It gets a *delta* with the changes
//! since its state if the log still has them, and otherwise a *snapshot* of all rows. [The parent module](super)
//! describes the protocol.
//!
//! No frames are queued for a reader. Each has a [`Cursor`], and its next frame is built from the rows and the log when
//! it is requested, so a slow reader needs no buffer.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use super::{ENVELOPE_BYTES_MAX, FRAME_BYTES_MIN, Head, Limits, RoutesError, row_bytes};
use crate::name::AgentName;
use crate::wire::{
    CONTROL_BYTES_MAX, Ext, ROUTES_ROWS_MAX, RoutesApplied, RoutesDelta, RoutesFrame,
    RoutesPosition, RoutesRows, RoutesSnapshot, Row,
};

/// The rows of this proxy, which only this proxy writes. There are at most as many as connections, whose number
/// is limited elsewhere.
///
/// Call [`add`](Self::add) and [`remove`](Self::remove) for each connection of an agent. For each reader, create a
/// [`cursor`](Self::cursor), and call [`next_for`](Self::next_for) until it returns `None`, and again after each
/// change.
///
/// Each addition or removal of a row raises the sequence by one, and is logged. The log holds the newest changes
/// without a gap, so each state that it covers can be reconstructed.
#[derive(Debug)]
pub struct OwnRoutes {
    epoch: u64,
    sequence: u64,
    log_rows_max: usize,
    /// How many bytes of a frame are available for rows.
    frame_rows_bytes_max: usize,
    /// The number of connections of each row.
    rows: BTreeMap<Row, usize>,
    /// The last changes. The newest one produced `sequence`.
    log: VecDeque<Change>,
}

/// The addition or removal of a row. The changes of one row alternate.
#[derive(Debug)]
struct Change {
    row: Row,
    added: bool,
}

/// The progress of one reader: the states that were sent and acknowledged.
#[derive(Debug)]
pub struct Cursor {
    progress: Progress,
    /// The last complete state that was sent.
    sent: Option<RoutesPosition>,
    /// The latest state that the reader has acknowledged.
    applied: Option<RoutesPosition>,
}

/// What was sent to a reader, which determines its next frame.
#[derive(Debug)]
enum Progress {
    /// The next frame starts a snapshot.
    Nothing,
    /// The snapshot of this sequence was sent up to this row; `None` before the first row.
    Snapshot { sequence: u64, after: Option<Row> },
    /// This sequence was sent completely.
    Complete { sequence: u64 },
}

impl OwnRoutes {
    /// Creates an empty set of rows. The *epoch* numbers the starts of this proxy, and must be higher than those of all
    /// earlier starts.
    #[must_use]
    pub fn new(epoch: u64, limits: &Limits) -> Self {
        let frame_bytes = limits
            .frame_bytes_max
            .clamp(FRAME_BYTES_MIN, CONTROL_BYTES_MAX);
        Self {
            epoch,
            sequence: 0,
            log_rows_max: limits.log_rows_max,
            frame_rows_bytes_max: frame_bytes - ENVELOPE_BYTES_MAX,
            rows: BTreeMap::new(),
            log: VecDeque::new(),
        }
    }

    /// Assigns the rows to this epoch if it is higher than the current one. The rows and the sequence stay. Readers
    /// must reopen their streams, because their copies belong to the old epoch.
    pub fn begin_epoch(&mut self, epoch: u64) {
        self.epoch = self.epoch.max(epoch);
    }

    /// Adds a connection of an agent's instance. Returns the sequence of the state that has the row.
    pub fn add(&mut self, agent: AgentName, instance: [u8; 16]) -> u64 {
        match self.rows.entry(Row { agent, instance }) {
            Entry::Occupied(mut connections) => *connections.get_mut() += 1,
            Entry::Vacant(row) => {
                let change = Change {
                    row: row.key().clone(),
                    added: true,
                };
                row.insert(1);
                self.log_change(change);
            }
        }
        self.sequence
    }

    /// Removes a connection, and the row with its last one. Does nothing if there is none. Returns the
    /// current sequence.
    pub fn remove(&mut self, agent: &AgentName, instance: &[u8; 16]) -> u64 {
        let row = Row {
            agent: agent.clone(),
            instance: *instance,
        };
        if let Entry::Occupied(mut connections) = self.rows.entry(row) {
            *connections.get_mut() -= 1;
            if *connections.get() == 0 {
                let (row, _) = connections.remove_entry();
                self.log_change(Change { row, added: false });
            }
        }
        self.sequence
    }

    fn log_change(&mut self, change: Change) {
        self.sequence += 1;
        self.log.push_back(change);
        if self.log.len() > self.log_rows_max {
            self.log.pop_front();
        }
        self.assert_invariants();
    }

    fn assert_invariants(&self) {
        debug_assert!(self.log.len() <= self.log_rows_max);
        debug_assert!(self.log.len() as u64 <= self.sequence);
        // An existing row accounts for one change, and a removed row for two.
        debug_assert!(
            self.sequence
                .checked_sub(self.rows.len() as u64)
                .is_some_and(|rest| rest.is_multiple_of(2)),
            "the sequence does not count each change of the rows once"
        );
    }

    /// The current state of the rows, which is published by gossip.
    #[must_use]
    pub fn head(&self) -> Head {
        Head {
            epoch: self.epoch,
            sequence: self.sequence,
            count: self.rows.len() as u64,
        }
    }

    /// The rows after `after` in ascending order, at most `rows_max`. For status pages.
    pub fn rows(&self, after: Option<&Row>, rows_max: usize) -> impl Iterator<Item = &Row> {
        self.rows_after(after).take(rows_max)
    }

    fn rows_after(&self, after: Option<&Row>) -> impl Iterator<Item = &Row> {
        let after = after.map_or(Bound::Unbounded, Bound::Excluded);
        self.rows
            .range::<Row, _>((after, Bound::Unbounded))
            .map(|(row, _)| row)
    }

    /// Creates the cursor of a reader that has the state `have`. If that state belongs to another epoch or is
    /// no longer covered by the log, the reader gets a snapshot.
    #[must_use]
    pub fn cursor(&self, have: Option<RoutesPosition>) -> Cursor {
        let have = have
            .filter(|have| have.epoch == self.epoch && self.changes_since(have.sequence).is_some());
        Cursor {
            progress: have.map_or(Progress::Nothing, |have| Progress::Complete {
                sequence: have.sequence,
            }),
            sent: have,
            applied: have,
        }
    }

    /// The next frame for the reader, of bounded size; `None` if it was sent everything. The cursor must
    /// belong to these routes.
    pub fn next_for(&self, cursor: &mut Cursor) -> Option<RoutesFrame> {
        let frame = match &cursor.progress {
            Progress::Complete { sequence } if *sequence == self.sequence => return None,
            Progress::Complete { sequence } => self.delta(*sequence),
            Progress::Snapshot { sequence, after } => self.chunk(*sequence, after.as_ref()),
            Progress::Nothing => None,
        };
        // The log does not cover the reader's state, or no snapshot has started.
        let frame = frame.unwrap_or_else(|| {
            RoutesFrame::Snapshot(RoutesSnapshot {
                epoch: self.epoch,
                sequence: self.sequence,
                count: self.rows.len() as u64,
                ext: Ext::new(),
            })
        });
        cursor.record_sent(self.epoch, &frame);
        Some(frame)
    }

    /// Builds a delta from the state at `from`, with as many of the following changes as fit into a frame. Returns
    /// `None` if the log no longer covers `from`.
    fn delta(&self, from: u64) -> Option<RoutesFrame> {
        let mut to = from;
        let mut bytes = 0;
        // The changes of a row alternate, so two of them cancel out.
        let mut changed: BTreeMap<&Row, bool> = BTreeMap::new();
        for change in self.changes_since(from)? {
            let size = row_bytes(&change.row);
            if changed.remove(&change.row).is_some() {
                bytes -= size;
            } else {
                // The first row is always included, whatever its size, so that each delta makes progress.
                let is_full = bytes > 0 && bytes + size > self.frame_rows_bytes_max;
                if is_full || changed.len() == ROUTES_ROWS_MAX {
                    break;
                }
                changed.insert(&change.row, change.added);
                bytes += size;
            }
            to += 1;
        }
        debug_assert!(
            from < to && to <= self.sequence,
            "a delta leads to a later state that exists"
        );

        let rows = |added: bool| {
            changed
                .iter()
                .filter(move |(_, was_added)| **was_added == added)
                .map(|(row, _)| (*row).clone())
                .collect()
        };
        Some(RoutesFrame::Delta(RoutesDelta {
            epoch: self.epoch,
            from,
            to,
            added: rows(true),
            removed: rows(false),
            ext: Ext::new(),
        }))
    }

    /// The next frame of the snapshot of the state at `sequence`, with the rows after `after`. `None` if the log no
    /// longer covers that state.
    ///
    /// The rows may have changed since the snapshot began, so the logged changes are undone for this frame.
    fn chunk(&self, sequence: u64, after: Option<&Row>) -> Option<RoutesFrame> {
        // Rows that have changed since, and whether they existed before their first change.
        let mut existed: BTreeMap<&Row, bool> = BTreeMap::new();
        for change in self.changes_since(sequence)? {
            if after.is_none_or(|after| change.row > *after) {
                existed.entry(&change.row).or_insert(!change.added);
            }
        }

        let mut unchanged = self
            .rows_after(after)
            .filter(|row| existed.is_empty() || !existed.contains_key(row))
            .peekable();
        let mut changed = existed
            .iter()
            .filter(|(_, existed)| **existed)
            .map(|(row, _)| *row)
            .peekable();

        let mut rows = Vec::new();
        let mut bytes = 0;
        // `last` is whether this frame ends the snapshot: it does if the rows run out before the frame is full.
        let last = loop {
            // Merge the unchanged rows and the changed ones that existed, in ascending order.
            let earlier = changed.next_if(|past| unchanged.peek().is_none_or(|now| past < now));
            let Some(row) = earlier.or_else(|| unchanged.next()) else {
                break true;
            };
            bytes += row_bytes(row);
            let is_full = !rows.is_empty() && bytes > self.frame_rows_bytes_max;
            if is_full || rows.len() == ROUTES_ROWS_MAX {
                break false;
            }
            rows.push(row.clone());
        };
        Some(RoutesFrame::Rows(RoutesRows {
            rows,
            last,
            ext: Ext::new(),
        }))
    }

    /// The changes after the state at `sequence`; `None` if the log does not have all of them, or if that
    /// state does not exist yet.
    fn changes_since(&self, sequence: u64) -> Option<impl Iterator<Item = &Change>> {
        let behind = usize::try_from(self.sequence.checked_sub(sequence)?).ok()?;
        let first = self.log.len().checked_sub(behind)?;
        Some(self.log.range(first..))
    }
}

impl Cursor {
    /// Handles an acknowledgement.
    ///
    /// # Errors
    /// Returns [`RoutesError::NotTold`] if that state was not sent.
    pub fn applied(&mut self, applied: &RoutesApplied) -> Result<(), RoutesError> {
        let applied = RoutesPosition {
            epoch: applied.epoch,
            sequence: applied.sequence,
        };
        let sent = self
            .sent
            .filter(|sent| sent.epoch == applied.epoch && sent.sequence >= applied.sequence);
        if sent.is_none() {
            return Err(RoutesError::NotTold {
                told: self.sent,
                applied,
            });
        }
        self.applied = self.applied.max(Some(applied));
        Ok(())
    }

    /// Whether the reader has acknowledged the state with this sequence, as returned by [`OwnRoutes::add`].
    #[must_use]
    pub fn has_applied(&self, sequence: u64) -> bool {
        self.applied
            .is_some_and(|applied| applied.sequence >= sequence)
    }

    /// Records a frame that is about to be sent.
    fn record_sent(&mut self, epoch: u64, frame: &RoutesFrame) {
        // The sequence of the state that the reader has after this frame; `None` while a snapshot is unfinished.
        let complete = match frame {
            RoutesFrame::Snapshot(snapshot) => {
                let sequence = snapshot.sequence;
                let after = None;
                self.progress = Progress::Snapshot { sequence, after };
                None
            }
            RoutesFrame::Rows(rows) => match &mut self.progress {
                Progress::Snapshot { sequence, .. } if rows.last => Some(*sequence),
                Progress::Snapshot { after, .. } => {
                    *after = rows.rows.last().cloned();
                    None
                }
                Progress::Nothing | Progress::Complete { .. } => None,
            },
            RoutesFrame::Delta(delta) => Some(delta.to),
        };
        if let Some(sequence) = complete {
            self.progress = Progress::Complete { sequence };
            self.sent = Some(RoutesPosition { epoch, sequence });
        }
    }
}
