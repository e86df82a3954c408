//! Remembers the services that each agent has announced last, also after it has gone offline.
//!
//! An agent announces its services only to the proxies that it is connected to, and routes do not carry them. A proxy
//! that serves `/discovery` therefore copies the changes of its peers' tables (`report/whole_mesh/discovery.rs`).
//! `agents.json` stores the table across restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use mesh_proto::name::NodeName;
use mesh_proto::wire::Service;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

/// The limit of the table, by [`size`]. It is enough for 50,000 agents with 20 services each.
const TABLE_BYTES_MAX: usize = 16 << 20;

/// A page ends with the entry that reaches this size.
const PAGE_BYTES: usize = 256 << 10;

/// The bytes of an entry in JSON, apart from the names.
const ENTRY_OVERHEAD_BYTES: usize = 40;

/// An announcement that is further in the future comes from a wrong clock, and would block all later ones.
const CLOCK_SKEW_SECS_MAX: i64 = 60;

/// The services of an agent at one time. Of two announcements, the greater one replaces the other.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Announcement {
    /// When a proxy received it, in Unix seconds.
    time: i64,
    /// Sorted, and separated by commas.
    pub(crate) names: Box<str>,
}

pub(crate) type Announcements = BTreeMap<NodeName, Announcement>;

/// The changes of a table that follow a version, as a peer receives them.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ServicesPage {
    pub(crate) agents: Announcements,
    /// The version with which to request the next page.
    pub(crate) version: u64,
    pub(crate) has_more: bool,
}

/// The last announcement of each agent.
///
/// An agent without an entry has unknown services, which differs from having none. A full table takes no further
/// entries, and drops one that it cannot update.
#[derive(Debug, Default)]
pub(crate) struct KnownServices(Mutex<Table>);

#[derive(Debug, Default)]
struct Table {
    /// Each announcement with the version of the table that added it.
    by_agent: BTreeMap<NodeName, (u64, Announcement)>,
    by_version: BTreeMap<u64, NodeName>,
    /// Counts the changes since the start of the process.
    version: u64,
    bytes: usize,
}

impl KnownServices {
    /// Records the services of an agent at this proxy. Returns whether they differ from the known ones.
    pub(crate) fn announce(&self, agent: NodeName, services: &[Service], now: i64) -> bool {
        let names: BTreeSet<&str> = services
            .iter()
            .map(|service| service.name.as_str())
            .collect();
        let names: Box<str> = names.into_iter().collect::<Vec<_>>().join(",").into();

        let mut table = self.0.lock();
        // Other services must replace the known ones at all peers, even within the same second.
        let time = match table.get(&agent) {
            Some(known) if known.names != names => now.max(known.time.saturating_add(1)),
            Some(_) | None => now,
        };
        table.merge(agent, Announcement { time, names })
    }

    /// Adds the announcements of the file or of a peer. Returns whether the services of an agent have changed.
    pub(crate) fn import(&self, announcements: Announcements, now: i64) -> bool {
        let mut has_changed = false;
        for (agent, mut announcement) in announcements {
            if announcement.time > now.saturating_add(CLOCK_SKEW_SECS_MAX) {
                announcement.time = now;
            }
            has_changed |= self.0.lock().merge(agent, announcement);
        }
        has_changed
    }

    pub(crate) fn of(&self, agent: &NodeName) -> Option<Announcement> {
        self.0.lock().get(agent).cloned()
    }

    /// Returns the oldest changes after `version`. The first page follows version 0.
    pub(crate) fn changes_after(&self, version: u64) -> ServicesPage {
        let table = self.0.lock();
        let mut page = ServicesPage {
            agents: Announcements::new(),
            version,
            has_more: false,
        };
        let mut bytes = 0;
        let following = (Bound::Excluded(version), Bound::Unbounded);
        for (version, agent) in table.by_version.range(following) {
            if bytes >= PAGE_BYTES {
                page.has_more = true;
                break;
            }
            if let Some(announcement) = table.get(agent) {
                bytes += size(agent, announcement);
                page.agents.insert(agent.clone(), announcement.clone());
            }
            page.version = *version;
        }
        page
    }

    /// Removes the announcements from before `time` whose agents are not in `kept`.
    pub(crate) fn prune(&self, kept: &BTreeSet<NodeName>, time: i64) {
        let mut table = self.0.lock();
        let unused: Vec<NodeName> = table
            .by_agent
            .iter()
            .filter(|(agent, (_, announcement))| announcement.time < time && !kept.contains(*agent))
            .map(|(agent, _)| agent.clone())
            .collect();
        for agent in unused {
            table.remove(&agent);
        }
    }
}

impl Table {
    fn get(&self, agent: &NodeName) -> Option<&Announcement> {
        let (_, announcement) = self.by_agent.get(agent)?;
        Some(announcement)
    }

    /// Stores `new` unless the known announcement is as recent. Returns whether the services have changed.
    fn merge(&mut self, agent: NodeName, new: Announcement) -> bool {
        if self.get(&agent).is_some_and(|known| *known >= new) {
            return false;
        }
        let old = self.remove(&agent);
        let bytes = self.bytes + size(&agent, &new);
        if bytes > TABLE_BYTES_MAX {
            return old.is_some();
        }

        let has_changed = old.is_none_or(|old| old.names != new.names);
        self.bytes = bytes;
        self.version += 1;
        self.by_version.insert(self.version, agent.clone());
        self.by_agent.insert(agent, (self.version, new));
        debug_assert_eq!(self.by_agent.len(), self.by_version.len());
        has_changed
    }

    fn remove(&mut self, agent: &NodeName) -> Option<Announcement> {
        let (version, announcement) = self.by_agent.remove(agent)?;
        self.by_version.remove(&version);
        self.bytes -= size(agent, &announcement);
        Some(announcement)
    }
}

fn size(agent: &NodeName, announcement: &Announcement) -> usize {
    agent.as_str().len() + announcement.names.len() + ENTRY_OVERHEAD_BYTES
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    peer_services,
    [r#"{"agents":{"a1":{"time":9999,"names":"db,web"}},"version":1,"has_more":false}"#],
    |json: &[u8]| {
        let Ok(page) = serde_json::from_slice::<ServicesPage>(json) else {
            return;
        };
        let known = KnownServices::default();
        known.import(page.agents.clone(), 0);
        assert!(!known.import(page.agents, 0));
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    fn announcement(agent: &str, time: i64, names: &str) -> Announcements {
        let names = names.into();
        [(agent.parse().unwrap(), Announcement { time, names })].into()
    }

    fn names(known: &KnownServices, agent: &str) -> Option<String> {
        Some(known.of(&agent.parse().unwrap())?.names.into())
    }

    #[test]
    fn the_latest_announcement_wins_whatever_the_clocks_show() {
        let known = KnownServices::default();
        assert!(known.import(announcement("a1", 100, "web"), 100));
        assert!(!known.import(announcement("a1", 99, "older"), 100));
        assert!(known.announce("a1".parse().unwrap(), &[], 100));
        assert!(!known.import(announcement("a1", 100, "web"), 100));
        assert_eq!(names(&known, "a1").as_deref(), Some(""));

        assert!(known.import(announcement("a1", i64::MAX, "future"), 200));
        assert!(known.import(announcement("a1", 201, "db"), 201));
    }

    #[test]
    fn a_peer_reads_a_large_fleet_once_and_then_only_its_changes() {
        let owner = KnownServices::default();
        for number in 0..10_000 {
            owner.import(announcement(&format!("shop-{number}"), 1, "node,ssh"), 1);
        }
        let copy = KnownServices::default();
        let mut version = 0;
        for expected in [true, true, false] {
            let page = owner.changes_after(version);
            assert_eq!(page.has_more, expected);
            version = page.version;
            copy.import(page.agents, 1);
        }
        assert_eq!(copy.0.lock().by_agent.len(), 10_000);

        assert!(owner.changes_after(version).agents.is_empty());
        let change = announcement("shop-7", 2, "ssh");
        owner.import(change.clone(), 2);
        assert_eq!(owner.changes_after(version).agents, change);
    }

    #[test]
    fn a_full_table_keeps_no_outdated_services_and_pruning_makes_room() {
        let known = KnownServices::default();
        let half = "x".repeat(TABLE_BYTES_MAX / 2);
        known.import(announcement("large", 1, &half), 1);
        known.import(announcement("a1", 1, "web"), 1);
        known.import(announcement("a1", 2, &half), 2);
        assert_eq!(names(&known, "a1"), None);

        known.import(announcement("kept", 1, "web"), 2);
        known.import(announcement("recent", 2, "web"), 2);
        known.prune(&["kept".parse().unwrap()].into(), 2);
        known.import(announcement("a1", 2, &half), 2);
        let found = ["a1", "kept", "recent", "large"].map(|agent| names(&known, agent).is_some());
        assert_eq!(found, [true, true, true, false]);
    }
}
