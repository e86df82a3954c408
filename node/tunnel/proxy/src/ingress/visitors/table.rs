//! The connections of each address, and the choice of the one that gives way.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mesh_io::http::connection::ConnectionState;
use mesh_io::slots::ApplicationId;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::ingress::capacity::ConnectionSlots;

/// A connection without a request is idle only after this time, because it may be that of a node or of a CA.
const OPENING_TIME: Duration = Duration::from_secs(2);

/// The most connections of an address that are searched for an idle one.
const SEARCHED_CONNECTIONS_MAX: usize = 4096;

/// The least time between two counts of the open requests, which visit all connections.
const COUNT_INTERVAL: Duration = Duration::from_secs(1);

/// What a connection carries.
#[derive(Debug)]
pub enum Usage {
    Http(Arc<ConnectionState>, Arc<ConnectionSlots>),
    /// One stream to this target.
    Passthrough(ApplicationId),
}

/// A connection, as others see it.
#[derive(Debug, Default)]
pub(super) struct Occupant {
    pub(super) usage: OnceLock<Usage>,
    pub(super) displaced: Notify,
}

impl Occupant {
    fn is_idle(&self, age: Duration) -> bool {
        match self.usage.get() {
            Some(Usage::Passthrough(_)) => false,
            Some(Usage::Http(state, _)) if state.requests() > 0 => {
                state.idle_since().is_some() && !(state.is_http1() && state.is_answering())
            }
            Some(Usage::Http(..)) | None => age >= OPENING_TIME,
        }
    }
}

/// Orders the connections of each source by their age.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    pub(super) source: IpAddr,
    number: u64,
}

/// The open requests of one source to one target.
#[derive(Debug, Default)]
struct HeldRequests {
    count: usize,
    /// Each connection with its part of `count`, the oldest last.
    connections: Vec<(Position, usize)>,
}

/// It has entries only for open connections, so `connections_max` bounds it.
#[derive(Debug, Default)]
pub(super) struct OccupantTable {
    occupants: BTreeMap<Position, (Instant, Arc<Occupant>)>,
    counts: BTreeMap<IpAddr, usize>,
    ranking: BTreeSet<(Reverse<usize>, IpAddr)>,
    last_number: u64,
    /// For each target: the number of all open requests, and those of the source with the most.
    requests: BTreeMap<ApplicationId, (usize, HeldRequests)>,
    counted_at: Option<Instant>,
}

impl OccupantTable {
    pub(super) fn insert(&mut self, source: IpAddr, occupant: Arc<Occupant>) -> Position {
        self.last_number += 1;
        let position = Position {
            source,
            number: self.last_number,
        };
        self.occupants.insert(position, (Instant::now(), occupant));
        self.change_count(source, 1);
        position
    }

    pub(super) fn remove(&mut self, position: Position) -> Option<Arc<Occupant>> {
        let (_, occupant) = self.occupants.remove(&position)?;
        self.change_count(position.source, -1);
        Some(occupant)
    }

    fn change_count(&mut self, source: IpAddr, change: isize) {
        let before = self.counts.remove(&source).unwrap_or(0);
        self.ranking.remove(&(Reverse(before), source));
        let count = before.saturating_add_signed(change);
        if count > 0 {
            self.counts.insert(source, count);
            self.ranking.insert((Reverse(count), source));
        }
    }

    /// Returns the source that has over half of the connections, unless `visitor` would then have more than it.
    pub(super) fn dominant(&self, capacity: usize, visitor: Option<IpAddr>) -> Option<IpAddr> {
        let &(Reverse(count), source) = self.ranking.first()?;
        let own = visitor
            .and_then(|visitor| self.counts.get(&visitor))
            .unwrap_or(&0);
        (count > capacity.max(self.occupants.len()) / 2 && count > own + 1).then_some(source)
    }

    /// Ends an idle connection of the dominant source, or else its oldest. Returns that source.
    pub(super) fn displace_connection(
        &mut self,
        capacity: usize,
        visitor: IpAddr,
    ) -> Option<IpAddr> {
        let (source, now) = (self.dominant(capacity, Some(visitor))?, Instant::now());
        let [first, last] = [0, u64::MAX].map(|number| Position { source, number });
        let mut held = self
            .occupants
            .range(first..=last)
            .take(SEARCHED_CONNECTIONS_MAX);
        let oldest = held.clone().next();
        let (position, _) = held
            .find(|(_, (since, occupant))| occupant.is_idle(now - *since))
            .or(oldest)?;
        self.displace(*position)
    }

    /// Ends the oldest connection to `target` of a source whose requests are over half of all, and of `capacity`.
    /// Returns that source.
    pub(super) fn displace_requests(
        &mut self,
        target: ApplicationId,
        capacity: usize,
        visitor: IpAddr,
    ) -> Option<IpAddr> {
        if self
            .counted_at
            .is_none_or(|at| at.elapsed() >= COUNT_INTERVAL)
        {
            self.count_requests();
        }
        loop {
            let (total, held) = self.requests.get_mut(&target)?;
            let is_dominant = held.count > capacity.max(*total) / 2;
            let (position, count) = held
                .connections
                .pop_if(|(it, _)| is_dominant && it.source != visitor)?;
            held.count -= count;
            if let Some(source) = self.displace(position) {
                return Some(source);
            }
        }
    }

    fn displace(&mut self, position: Position) -> Option<IpAddr> {
        self.remove(position)?.displaced.notify_one();
        Some(position.source)
    }

    fn count_requests(&mut self) {
        let mut all: BTreeMap<_, HeldRequests> = BTreeMap::new();
        for (position, (_, occupant)) in self.occupants.iter().rev() {
            let mut add = |target, count| {
                if count > 0 {
                    let held = all.entry((target, position.source)).or_default();
                    held.count += count;
                    held.connections.push((*position, count));
                }
            };
            match occupant.usage.get() {
                Some(Usage::Http(_, slots)) => slots.for_each(add),
                Some(Usage::Passthrough(target)) => add(*target, 1),
                None => {}
            }
        }
        (self.requests, self.counted_at) = (BTreeMap::new(), Some(Instant::now()));
        for ((target, _), held) in all {
            let (total, most) = self.requests.entry(target).or_default();
            *total += held.count;
            if held.count > most.count {
                *most = held;
            }
        }
    }
}
