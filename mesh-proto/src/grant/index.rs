//! Finds the grants whose patterns match a name, without visiting the others.

use std::collections::{BTreeMap, BTreeSet};

/// The positions of grants, by patterns with at most one star.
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
