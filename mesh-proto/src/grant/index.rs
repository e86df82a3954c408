//! Finds the grants whose patterns match a name, without visiting the others.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::pattern::Names;

/// The positions of grants, by their patterns. The members of a set are stored once, however many grants name it.
#[derive(Debug, Clone, Default)]
pub(super) struct GrantIndex {
    by_glob: GlobIndex,
    /// The numbers of the sets, by their members.
    sets_by_member: GlobIndex,
    /// The numbers of the sets, by their addresses. The grants keep the sets alive.
    sets_by_address: BTreeMap<usize, usize>,
    /// By the number of a set.
    by_set: BTreeMap<usize, Vec<usize>>,
}

impl GrantIndex {
    pub(super) fn insert(&mut self, names: &Names, position: usize) {
        let set = match names {
            Names::Glob(_) => return self.by_glob.insert(names.as_str(), position),
            Names::Set(set) => set,
        };
        let next = self.by_set.len();
        let address = Arc::as_ptr(set).addr();
        let number = *self.sets_by_address.entry(address).or_insert(next);
        if number == next {
            for member in set.members() {
                self.sets_by_member.insert(member, number);
            }
        }
        self.by_set.entry(number).or_default().push(position);
    }

    pub(super) fn insert_for_all(&mut self, position: usize) {
        self.by_glob.insert("*", position);
    }

    /// Returns the positions of each pattern and each set that matches `name`. No list is empty.
    pub(super) fn matching(&self, name: &str) -> impl Iterator<Item = &[usize]> {
        let sets = self.sets_by_member.matching(name).flatten();
        let of_sets = sets.filter_map(|number| self.by_set.get(number).map(Vec::as_slice));
        self.by_glob.matching(name).chain(of_sets)
    }
}

/// Positions, by patterns with at most one star.
#[derive(Debug, Clone, Default)]
pub(super) struct GlobIndex {
    exact: BTreeMap<String, Vec<usize>>,
    /// By the text before the star, and the text after it.
    starred: BTreeMap<String, BTreeMap<String, Vec<usize>>>,
    /// The lengths of these two texts, in bytes.
    lengths: BTreeSet<(usize, usize)>,
}

impl GlobIndex {
    pub(super) fn insert(&mut self, pattern: &str, position: usize) {
        let positions = match pattern.split_once('*') {
            None => self.exact.entry(pattern.to_owned()),
            Some((start, end)) => {
                self.lengths.insert((start.len(), end.len()));
                let ends = self.starred.entry(start.to_owned()).or_default();
                ends.entry(end.to_owned())
            }
        };
        positions.or_default().push(position);
    }

    /// Returns the positions of each pattern that matches `name`.
    pub(super) fn matching(&self, name: &str) -> impl Iterator<Item = &[usize]> {
        let starred = self.lengths.iter().filter_map(move |&(start, end)| {
            let (start, rest) = name.split_at_checked(start)?;
            let end = rest.get(rest.len().checked_sub(end)?..)?;
            self.starred.get(start)?.get(end)
        });
        let exact = self.exact.get(name);
        exact.into_iter().chain(starred).map(Vec::as_slice)
    }
}
