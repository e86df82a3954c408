//! Routes between proxies: an owner sends which agents it holds, and a reader acknowledges.
//!
//! On a stream opened with [`Open::Routes`](super::Open::Routes), the owner sends a snapshot if the reader
//! needs one, then deltas until the stream ends. The reader acknowledges each complete state. For the meaning
//! of the frames, see [`routes`](crate::routes).

use std::fmt;

use serde::{Deserialize, Serialize};

use super::frame::{Ext, Frame, FrameHeader, WireError};
use super::limits::{CONTROL_BYTES_MAX, ROUTES_ROWS_MAX};
use super::{codec, ext, list, tags};
use crate::name::AgentName;

const ROUTES_SNAPSHOT: u16 = 0x0501;
const ROUTES_ROWS: u16 = 0x0502;
const ROUTES_DELTA: u16 = 0x0503;
const ROUTES_APPLIED: u16 = 0x0581;

/// States that the owner holds an instance of an agent. Rows are ordered by name, then by instance.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Row {
    /// The agent.
    pub agent: AgentName,
    /// The instance, from the agent's hello.
    pub instance: [u8; 16],
}

impl list::Entry for Row {
    const PLURAL: &str = "rows";
    const COUNT_MAX: usize = ROUTES_ROWS_MAX;
}

/// Identifies a state of one owner's rows. Later states are greater.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct RoutesPosition {
    /// The epoch of the owner's start.
    pub epoch: u64,
    /// The number of changes since the start.
    pub sequence: u64,
}

impl fmt::Display for RoutesPosition {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { epoch, sequence } = self;
        write!(formatter, "epoch {epoch}, sequence {sequence}")
    }
}

/// Requests a proxy's routes.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenRoutes {
    /// The state of the reader's copy, if it is complete.
    pub have: Option<RoutesPosition>,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

/// Asks whether a proxy holds an agent itself. Answered with `Opened`, or refused with `no_agent`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenFind {
    /// The agent.
    pub agent: AgentName,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

impl OpenFind {
    /// Asks the proxy to count only a connection on which the agent answers a probe now, and only one of `instance`.
    #[must_use]
    pub fn checking_path(mut self, instance: Option<[u8; 16]>) -> Self {
        ext::set(
            &mut self.ext,
            tags::open_find::CHECK_PATH,
            instance.as_slice().as_flattened(),
        );
        self
    }

    /// The process that must answer, if it matters.
    #[must_use]
    pub fn instance(&self) -> Option<[u8; 16]> {
        ext::get_array(&self.ext, tags::open_find::CHECK_PATH)
    }

    /// Whether the agent must answer a probe.
    #[must_use]
    pub fn checks_path(&self) -> bool {
        ext::get(&self.ext, tags::open_find::CHECK_PATH).is_some()
    }
}

/// A frame from the owner of the rows to a reader.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RoutesFrame {
    /// All rows of one state follow.
    Snapshot(RoutesSnapshot),
    /// A part of the snapshot.
    Rows(RoutesRows),
    /// The difference between two states.
    Delta(RoutesDelta),
}

/// Starts a snapshot. [`RoutesRows`] follow, of which the last one is marked.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutesSnapshot {
    /// The owner's epoch.
    pub epoch: u64,
    /// The state of the snapshot.
    pub sequence: u64,
    /// The number of rows of that state.
    pub count: u64,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

/// The next rows of a snapshot.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutesRows {
    /// Rows in ascending order, greater than all previous ones: at most [`ROUTES_ROWS_MAX`].
    #[serde(with = "list")]
    pub rows: Vec<Row>,
    /// Whether these are the last rows of the snapshot.
    pub last: bool,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

/// The difference between a state and a later one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutesDelta {
    /// The owner's epoch.
    pub epoch: u64,
    /// The reader's current state.
    pub from: u64,
    /// The state after this delta.
    pub to: u64,
    /// Rows that only `to` has, in ascending order: at most [`ROUTES_ROWS_MAX`].
    #[serde(with = "list")]
    pub added: Vec<Row>,
    /// Rows that only `from` has, in ascending order: at most [`ROUTES_ROWS_MAX`].
    #[serde(with = "list")]
    pub removed: Vec<Row>,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

impl Frame for RoutesFrame {
    const BODY_BYTES_MAX: usize = CONTROL_BYTES_MAX;

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        match self {
            Self::Snapshot(body) => codec::encode_frame::<Self>(ROUTES_SNAPSHOT, body, out),
            Self::Rows(body) => codec::encode_frame::<Self>(ROUTES_ROWS, body, out),
            Self::Delta(body) => codec::encode_frame::<Self>(ROUTES_DELTA, body, out),
        }
    }

    fn decode(header: FrameHeader, body: &[u8]) -> Result<Option<Self>, WireError> {
        match header.kind {
            ROUTES_SNAPSHOT => codec::decode_frame(header, body, Self::Snapshot),
            ROUTES_ROWS => codec::decode_frame(header, body, Self::Rows),
            ROUTES_DELTA => codec::decode_frame(header, body, Self::Delta),
            _ => codec::unknown(header, body),
        }
    }
}

/// A frame from a reader to the owner of the rows.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RoutesReaderFrame {
    /// The reader's lookups use this state.
    Applied(RoutesApplied),
}

/// Acknowledges that the reader's copy is complete at this state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutesApplied {
    /// The owner's epoch.
    pub epoch: u64,
    /// The state.
    pub sequence: u64,
    /// Entries of later versions.
    #[serde(with = "ext")]
    pub ext: Ext,
}

impl Frame for RoutesReaderFrame {
    const BODY_BYTES_MAX: usize = CONTROL_BYTES_MAX;

    fn encode(&self, out: &mut Vec<u8>) -> Result<(), WireError> {
        match self {
            Self::Applied(body) => codec::encode_frame::<Self>(ROUTES_APPLIED, body, out),
        }
    }

    fn decode(header: FrameHeader, body: &[u8]) -> Result<Option<Self>, WireError> {
        match header.kind {
            ROUTES_APPLIED => codec::decode_frame(header, body, Self::Applied),
            _ => codec::unknown(header, body),
        }
    }
}
