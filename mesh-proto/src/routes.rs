//! Routes: which proxy holds which agent. Each proxy writes its own rows and keeps copies of its peers'.
//!
//! A user may reach a proxy to which the agent is not connected. That proxy must know to which peer it can forward the
//! user's request for a stream. This module replicates that knowledge without I/O;
//! `node/tunnel/proxy/src/directory/route_tables.rs` drives it.
//!
//! A **row** means "proxy P has a connection to instance I of agent A", where an instance is one process of the agent.
//! P is the row's **owner**, and only P writes it ([`OwnRoutes`]). Each peer is a **reader**: it receives P's rows on
//! one stream, and keeps its **copy** of them in a table ([`PeerRoutes`]).
//!
//! # States
//!
//! Each change of an owner's rows produces a new **state**. States are numbered by a sequence that starts
//! at 0 when the owner starts; the **epoch** identifies each start of an owner. The owner sends a reader either
//!
//! - a **snapshot**: all rows of one state, in ascending order, in frames of bounded size. Changes to the
//!   rows during the transfer do not affect the snapshot, because the owner reverts them with its log of
//!   changes. The snapshot is therefore exactly the state that its first frame names, and its number of rows
//!   can be checked;
//! - or a **delta** from the reader's state to a later one. It contains only the difference: a row that was
//!   added and removed in between is not part of it.
//!
//! The log is bounded. A reader whose state is no longer covered, even in the middle of a snapshot, receives
//! a new snapshot.
//!
//! # Consistency
//!
//! A **complete** copy equals one state of its owner, row for row.
//!
//! A snapshot overwrites the copy in place, in ascending order. If the rows up to agent `m` have arrived, those are
//! new, and the rows after `m` are still the old ones. A row that is in both states is therefore never missing, and no
//! second copy is needed. Each frame changes only its own range of rows.
//!
//! The last frame completes the copy, which is then acknowledged. Until then [`PeerRoutes::have`] returns `None`, so if
//! the stream ends, the next one starts with a snapshot again.
//!
//! A rejected frame changes nothing, unless the documentation of the error states otherwise. Close the stream
//! after any error, and open the next one with the current result of [`PeerRoutes::have`].
//!
//! # Heads
//!
//! A [`Head`] names the current state of an owner, and proxies exchange their heads by gossip. If a reader's copy
//! [is behind](PeerRoutes::is_behind) a head for longer than the stream should need to deliver the changes, the
//! reader reopens its stream. The count of rows detects a copy that has the right sequence but the wrong rows.

mod error;
mod own;
mod peers;
mod table;

#[cfg(test)]
mod tests;

pub use error::RoutesError;
pub use own::{Cursor, OwnRoutes};
pub use peers::PeerRoutes;

use crate::name::LABEL_BYTES_MAX;
use crate::wire::{CONTROL_BYTES_MAX, MEMBERS_MAX, RoutesPosition, Row};

/// Limits of routes.
#[derive(Debug, Clone)]
pub struct Limits {
    /// How many changes of the own rows are logged. A reader that is further behind gets a snapshot, as does
    /// one during whose snapshot more changes than this occur.
    pub log_rows_max: usize,
    /// The maximum body of a frame that this node creates, in bytes. Clamped to the range from the length of
    /// one row to [`CONTROL_BYTES_MAX`].
    pub frame_bytes_max: usize,
    /// The maximum number of owners whose rows are copied.
    pub owners_max: usize,
    /// The maximum number of rows per owner.
    pub rows_per_owner_max: usize,
    /// The maximum number of rows of all owners together.
    pub rows_max: usize,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            log_rows_max: 65_536,
            // A quarter of the largest frame that a reader accepts: larger frames would cause longer pauses
            // without a higher throughput.
            frame_bytes_max: CONTROL_BYTES_MAX / 4,
            owners_max: MEMBERS_MAX,
            rows_per_owner_max: 2_000_000,
            rows_max: 2_000_000,
        }
    }
}

/// A state of an owner's rows, or of a complete copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Head {
    /// The epoch of the owner's start.
    pub epoch: u64,
    /// The number of changes since the start.
    pub sequence: u64,
    /// The number of rows.
    pub count: u64,
}

impl Head {
    /// The state without its number of rows.
    #[must_use]
    pub const fn position(self) -> RoutesPosition {
        RoutesPosition {
            epoch: self.epoch,
            sequence: self.sequence,
        }
    }
}

/// The maximum size of a frame's body without its rows: three u64 of nine bytes, two counts of three, a
/// bool, and an empty list of extensions.
const ENVELOPE_BYTES_MAX: usize = 35;

/// The smallest limit for a body, which has room for the row of an agent. A frame always has at least one row,
/// whatever its length: even with the longest name of a cluster it is far below [`CONTROL_BYTES_MAX`].
const FRAME_BYTES_MIN: usize = ENVELOPE_BYTES_MAX + 1 + LABEL_BYTES_MAX + INSTANCE_BYTES;

/// The length of the id of an instance.
const INSTANCE_BYTES: usize = 16;

/// The size of a row on the wire. The length of a name is below 251, and so is encoded as one byte.
fn row_bytes(row: &Row) -> usize {
    1 + row.agent.as_str().len() + INSTANCE_BYTES
}
