//! The errors for frames of [routes](super).
//!
//! A proxy, the *owner*, sends the list of its agents (its *rows*) to each peer, the *reader*: first all rows in a
//! *snapshot*, then each change in a *delta*. The reader's *copy* is *complete* when it equals one state of the owner.
//!
//! A [`RoutesPosition`] identifies such a state by its *epoch*, which numbers the starts of the owner, and its
//! *sequence*, which counts the changes since that start. Each error describes its effect on the copy.

use crate::name::AgentName;
use crate::wire::RoutesPosition;

/// Why a frame of routes was rejected. After any error, close the stream and open the next one with the
/// result of [`have`](super::PeerRoutes::have). The next stream may fail in the same way, so wait longer
/// after each failure.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RoutesError {
    /// The frame belongs to an earlier start of the owner. Nothing changed.
    #[error("received routes of epoch {came}, but epoch {known} is already known")]
    OldEpoch {
        /// The known epoch.
        known: u64,
        /// The epoch of the frame.
        came: u64,
    },
    /// The delta does not start at the state of the copy, or the copy is incomplete. Nothing changed: a
    /// complete copy remains complete.
    #[error("received a delta from {from}, but {}", describe_copy(*.have))]
    Gap {
        /// The state of the copy, if it is complete.
        have: Option<RoutesPosition>,
        /// The state at which the delta starts.
        from: RoutesPosition,
    },
    /// The delta does not lead to a later state. Nothing changed.
    #[error("received a delta from sequence {from} to {to}, which is not later")]
    NotForward {
        /// The sequence at which it starts.
        from: u64,
        /// The sequence at which it ends.
        to: u64,
    },
    /// Rows arrived without a snapshot. Nothing changed.
    #[error("received rows before the start of a snapshot")]
    NoSnapshot,
    /// The rows are not in ascending order, or a row is duplicated. A snapshot is aborted; a delta changed
    /// nothing.
    #[error("the rows are not in ascending order at agent {agent}")]
    Order {
        /// The agent of the row that is not greater than the one before it.
        agent: AgentName,
    },
    /// The snapshot does not have the announced number of rows. It is aborted.
    #[error("a snapshot announced {announced} rows, but has at least {came}")]
    Count {
        /// The announced number.
        announced: u64,
        /// The number of rows received when the mismatch was detected.
        came: u64,
    },
    /// The delta adds a row that exists. The rows are unchanged, but the copy no longer counts as complete.
    #[error("a delta adds a row of agent {agent} that already exists")]
    RowHeld {
        /// The agent.
        agent: AgentName,
    },
    /// The delta removes a row that does not exist. The rows are unchanged, but the copy no longer counts as
    /// complete.
    #[error("a delta removes a row of agent {agent} that does not exist")]
    RowUnknown {
        /// The agent.
        agent: AgentName,
    },
    /// The limit of owners has been reached. Nothing changed.
    #[error("the routes of {owners_max} proxies are already copied, which is the limit")]
    TooManyOwners {
        /// The limit.
        owners_max: usize,
    },
    /// The owner has too many rows. Nothing changed.
    #[error("the owner has {rows} rows; the limit is {rows_per_owner_max}")]
    TooManyOfOwner {
        /// The number of its rows, as counted or announced.
        rows: u64,
        /// The limit.
        rows_per_owner_max: usize,
    },
    /// The limit of rows of all owners has been reached. A snapshot is aborted where it is; a delta changed
    /// nothing.
    #[error("the routes of all proxies would exceed the limit of {rows_max} rows")]
    TooMany {
        /// The limit.
        rows_max: usize,
    },
    /// The reader acknowledged a state that it was not sent. Nothing changed. This is the only error that occurs at the
    /// owner.
    #[error("the reader acknowledged {applied}, but {}", describe_sent(*.told))]
    NotTold {
        /// The last complete state that was sent.
        told: Option<RoutesPosition>,
        /// The acknowledged state.
        applied: RoutesPosition,
    },
}

fn describe_copy(have: Option<RoutesPosition>) -> String {
    have.map_or_else(
        || "the copy is incomplete".to_owned(),
        |have| format!("the copy is at {have}"),
    )
}

fn describe_sent(sent: Option<RoutesPosition>) -> String {
    sent.map_or_else(
        || "no complete state was sent yet".to_owned(),
        |sent| format!("the last state sent is {sent}"),
    )
}
