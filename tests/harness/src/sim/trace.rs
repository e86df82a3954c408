//! Records the result of each packet, and computes a hash of all records.

use std::collections::{BTreeMap, VecDeque};
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

/// The number of last records that are kept for the report of a failure.
const RECENT: usize = 64;

/// The transport protocol of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Transport {
    /// A datagram.
    Udp,
    /// A segment of a TCP connection.
    Tcp,
}

/// The result of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Action {
    /// It was sent.
    Sent,
    /// It was delivered to a socket.
    Delivered,
    /// The link lost it.
    Lost,
    /// It was larger than the link allows.
    TooBig,
    /// The link's queue was full.
    QueueFull,
    /// The link is cut.
    Cut,
    /// No host has this address.
    NoRoute,
    /// The NAT has no mapping for it.
    NatClosed,
    /// The balancer has no healthy backend.
    NoBackend,
    /// The sender is frozen, or the receiver is frozen and its buffer is full.
    Frozen,
    /// The receiving host is down.
    Down,
    /// No socket is bound to this port.
    NoSocket,
    /// The socket's receive buffer was full.
    BufferFull,
}

/// The record of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Record {
    /// The virtual time since the start of the scenario, in nanoseconds.
    pub at: u64,
    /// The source address at the sender.
    pub from: SocketAddr,
    /// The destination address at the sender.
    pub to: SocketAddr,
    /// The size of the payload.
    pub bytes: usize,
    /// The transport protocol.
    pub transport: Transport,
    /// The result.
    pub action: Action,
}

impl fmt::Display for Record {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = Duration::from_nanos(self.at).as_secs_f64();
        write!(
            f,
            "{at:>10.3}s {:?} {} -> {} {} bytes: {:?}",
            self.transport, self.from, self.to, self.bytes, self.action
        )
    }
}

/// A hash of all records so far, their number for each result, and the last ones.
///
/// Records with the same virtual time, which advances in steps of a millisecond, are hashed in sorted order. The
/// reason is that tokio wakes the tasks that watch the same value in a random order, which differs in each run.
#[derive(Debug)]
pub(super) struct Trace {
    hash: u64,
    instant: Vec<Record>,
    counts: BTreeMap<(Transport, Action), u64>,
    recent: VecDeque<Record>,
}

impl Default for Trace {
    fn default() -> Self {
        Self {
            hash: 0xcbf2_9ce4_8422_2325,
            instant: Vec::new(),
            counts: BTreeMap::new(),
            recent: VecDeque::new(),
        }
    }
}

impl Trace {
    pub(super) fn push(&mut self, record: Record) {
        if self
            .instant
            .first()
            .is_some_and(|first| first.at != record.at)
        {
            self.hash = fold(self.hash, &mut self.instant);
            self.instant.clear();
        }
        self.instant.push(record);
        *self
            .counts
            .entry((record.transport, record.action))
            .or_default() += 1;
        if self.recent.len() == RECENT {
            self.recent.pop_front();
        }
        self.recent.push_back(record);
    }

    pub(super) fn hash(&self) -> u64 {
        fold(self.hash, &mut self.instant.clone())
    }

    pub(super) fn count(&self, transport: Transport, action: Action) -> u64 {
        self.counts.get(&(transport, action)).copied().unwrap_or(0)
    }

    pub(super) fn counts(&self) -> BTreeMap<(Transport, Action), u64> {
        self.counts.clone()
    }

    pub(super) fn recent(&self) -> Vec<Record> {
        self.recent.iter().copied().collect()
    }
}

fn fold(mut hash: u64, records: &mut [Record]) -> u64 {
    records.sort_unstable();
    let mut add = |bytes: &[u8]| {
        for byte in bytes {
            hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
        }
    };
    for record in records {
        add(&record.at.to_le_bytes());
        for address in [record.from, record.to] {
            match address.ip() {
                std::net::IpAddr::V4(ip) => add(&ip.octets()),
                std::net::IpAddr::V6(ip) => add(&ip.octets()),
            }
            add(&address.port().to_le_bytes());
        }
        add(&(record.bytes as u64).to_le_bytes());
        add(&[record.transport as u8, record.action as u8]);
    }
    hash
}
