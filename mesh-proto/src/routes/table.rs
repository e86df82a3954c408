//! The rows of all peers in one table, ordered by agent and optimized for memory.
//!
//! A *row* states that a proxy, its *owner*, has a connection to one *instance* (one process) of an agent.
//! [`PeerRoutes`](super::PeerRoutes) checks the frames of the peers, and stores their rows here.
//!
//! If each agent is connected to each proxy, the number of rows is that of agents times that of proxies. The table
//! therefore stores the name of an agent once, each of its instances once (usually there is one), and each row only as
//! the id of its owner in a list. There is no index by owner, because it would take more memory than the rows.

use std::collections::BTreeMap;
use std::mem;
use std::ops::Bound;

use crate::name::AgentName;
use crate::wire::Row;

/// The id of an owner in the table.
pub(super) type OwnerId = u16;

/// A set of rows, stored as agent, then instance, then owners. An agent or instance is removed with its last row.
#[derive(Debug, Default)]
pub(super) struct Table {
    agents: BTreeMap<AgentName, Instances>,
    /// The number of rows, which is the total length of all lists of owners.
    rows: usize,
}

/// The instances of one agent in ascending order, each with its owners. Never empty in the table. A boxed slice has no
/// spare capacity.
#[derive(Debug, Default)]
struct Instances(Box<[InstanceOwners]>);

/// One instance of an agent, and the proxies that have a connection to it.
#[derive(Debug)]
struct InstanceOwners {
    instance: [u8; 16],
    /// In ascending order. Never empty in the table.
    owners: Box<[OwnerId]>,
}

impl Table {
    /// The number of rows of all owners.
    pub(super) fn len(&self) -> usize {
        self.rows
    }

    pub(super) fn agents_len(&self) -> usize {
        self.agents.len()
    }

    pub(super) fn contains(&self, owner: OwnerId, row: &Row) -> bool {
        self.agents
            .get(&row.agent)
            .is_some_and(|instances| instances.contains(owner, &row.instance))
    }

    /// Returns whether the row is new.
    pub(super) fn insert(&mut self, owner: OwnerId, row: Row) -> bool {
        let instances = self.agents.entry(row.agent).or_default();
        let new = instances.insert(owner, row.instance);
        self.rows += usize::from(new);
        self.assert_invariants();
        new
    }

    /// Returns whether the row existed.
    pub(super) fn remove(&mut self, owner: OwnerId, row: &Row) -> bool {
        let Some(instances) = self.agents.get_mut(&row.agent) else {
            return false;
        };
        let removed = instances.remove_if(owner, |instance| *instance == row.instance);
        if instances.0.is_empty() {
            self.agents.remove(&row.agent);
        }
        self.rows -= removed;
        self.assert_invariants();
        removed > 0
    }

    /// Removes the owner's rows in the range `after < row <= until`, except those in `keep`. Returns how many it has
    /// removed.
    ///
    /// A bound of `None` leaves that side open. `keep` must be in ascending order. Iterates over all agents in the
    /// range.
    pub(super) fn sweep(
        &mut self,
        owner: OwnerId,
        after: Option<&Row>,
        until: Option<&Row>,
        keep: &[Row],
    ) -> usize {
        // The agent of `after` is included, because its later instances are in the range.
        let range = (
            after.map_or(Bound::Unbounded, |row| Bound::Included(&row.agent)),
            until.map_or(Bound::Unbounded, |row| Bound::Included(&row.agent)),
        );
        let after = after.map(key);
        let until = until.map(key);
        let mut keep = keep.iter().map(key).peekable();

        let mut swept = 0;
        let emptied = self.agents.extract_if(range, |agent, instances| {
            swept += instances.remove_if(owner, |instance| {
                let row = (agent.as_str(), instance);
                if after.is_some_and(|after| row <= after) || until.is_some_and(|until| row > until)
                {
                    return false;
                }
                // The rows are visited in ascending order, so one pass over `keep` is enough.
                while keep.next_if(|kept| *kept < row).is_some() {}
                keep.peek() != Some(&row)
            });
            instances.0.is_empty()
        });
        // `extract_if` is lazy: the rows, and the agents that lose their last row, are removed only here.
        emptied.for_each(drop);
        self.rows -= swept;
        self.assert_invariants();
        swept
    }

    /// The owners that hold the agent, without duplicates.
    pub(super) fn holders(&self, agent: &str) -> impl Iterator<Item = OwnerId> {
        let instances = self
            .agents
            .get(agent)
            .map_or(&[][..], |instances| &instances.0);
        instances.iter().enumerate().flat_map(move |(at, entry)| {
            // An owner that holds several instances is returned only for the first of them.
            let before = instances.get(..at).unwrap_or_default();
            entry
                .owners
                .iter()
                .copied()
                .filter(move |owner| !before.iter().any(|entry| entry.has(*owner)))
        })
    }

    /// The instances of the agent and their owners, ordered by instance.
    pub(super) fn instances(&self, agent: &str) -> impl Iterator<Item = (OwnerId, &[u8; 16])> {
        let instances = self
            .agents
            .get(agent)
            .map_or(&[][..], |instances| &instances.0);
        instances
            .iter()
            .flat_map(|entry| entry.owners.iter().map(|owner| (*owner, &entry.instance)))
    }

    /// Agents that only this owner holds, ordered by name. Iterates over all agents.
    pub(super) fn only_at(&self, owner: OwnerId) -> impl Iterator<Item = &AgentName> {
        self.agents
            .iter()
            .filter(move |(_, instances)| instances.0.iter().all(|entry| *entry.owners == [owner]))
            .map(|(agent, _)| agent)
    }

    pub(super) fn agents_with_prefix(&self, prefix: &str) -> impl Iterator<Item = &AgentName> {
        self.agents
            .range::<str, _>((Bound::Included(prefix), Bound::Unbounded))
            .map(|(agent, _)| agent)
            .take_while(move |agent| agent.as_str().starts_with(prefix))
    }

    /// Agents after `after`, ordered by name.
    pub(super) fn agents(&self, after: Option<&AgentName>) -> impl Iterator<Item = &AgentName> {
        let range = (
            after.map_or(Bound::Unbounded, Bound::Excluded),
            Bound::Unbounded,
        );
        self.agents
            .range::<AgentName, _>(range)
            .map(|(agent, _)| agent)
    }

    fn assert_invariants(&self) {
        debug_assert!(self.agents.len() <= self.rows, "an agent has no row");
        debug_assert!(
            self.rows == 0 || !self.agents.is_empty(),
            "rows are counted in an empty table"
        );
    }
}

impl Instances {
    fn contains(&self, owner: OwnerId, instance: &[u8; 16]) -> bool {
        self.0
            .iter()
            .any(|entry| entry.instance == *instance && entry.has(owner))
    }

    /// Returns whether the row is new.
    fn insert(&mut self, owner: OwnerId, instance: [u8; 16]) -> bool {
        match self
            .0
            .binary_search_by_key(&&instance, |entry| &entry.instance)
        {
            Ok(at) => self.0.get_mut(at).is_some_and(|entry| entry.insert(owner)),
            Err(at) => {
                let owners: Box<[OwnerId]> = Box::new([owner]);
                insert_at(&mut self.0, at, InstanceOwners { instance, owners });
                true
            }
        }
    }

    /// Removes the owner from its instances for which `should_remove` returns `true`. Calls it in ascending
    /// order. Returns the number of removed rows.
    fn remove_if(
        &mut self,
        owner: OwnerId,
        mut should_remove: impl FnMut(&[u8; 16]) -> bool,
    ) -> usize {
        let mut removed = 0;
        let mut emptied = false;
        for entry in &mut self.0 {
            if let Ok(at) = entry.owners.binary_search(&owner)
                && should_remove(&entry.instance)
            {
                let mut owners = mem::take(&mut entry.owners).into_vec();
                owners.remove(at);
                entry.owners = owners.into_boxed_slice();
                removed += 1;
                emptied |= entry.owners.is_empty();
            }
        }
        if emptied {
            let mut instances = mem::take(&mut self.0).into_vec();
            instances.retain(|entry| !entry.owners.is_empty());
            self.0 = instances.into_boxed_slice();
        }
        removed
    }
}

impl InstanceOwners {
    fn has(&self, owner: OwnerId) -> bool {
        self.owners.binary_search(&owner).is_ok()
    }

    /// Returns whether the owner is new.
    fn insert(&mut self, owner: OwnerId) -> bool {
        match self.owners.binary_search(&owner) {
            Ok(_) => false,
            Err(at) => {
                insert_at(&mut self.owners, at, owner);
                true
            }
        }
    }
}

/// Inserts an entry by reallocating. The lists are short, and spare capacity in all of them would cost more.
fn insert_at<T>(list: &mut Box<[T]>, at: usize, entry: T) {
    let mut longer = mem::take(list).into_vec();
    longer.reserve_exact(1);
    longer.insert(at, entry);
    *list = longer.into_boxed_slice();
}

/// The sort key of a row.
fn key(row: &Row) -> (&str, &[u8; 16]) {
    (row.agent.as_str(), &row.instance)
}
