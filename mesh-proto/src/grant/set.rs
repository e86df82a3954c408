//! Named sets of patterns, which many grants share.

use std::collections::BTreeSet;
use std::fmt;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use super::index::GlobIndex;

/// A named set of patterns for names. No operation but its creation visits all members, so that no cost is the
/// product of grants and members.
pub(super) struct NameSet {
    /// The name, with `@` before it.
    reference: String,
    members: Vec<String>,
    index: GlobIndex,
    /// A hash of the name and the members, which a reload compares for each grant.
    fingerprint: [u64; 2],
}

impl NameSet {
    pub(super) fn new<'a>(name: &str, members: impl IntoIterator<Item = &'a str>) -> Self {
        let members: BTreeSet<&str> = members.into_iter().collect();
        let mut index = GlobIndex::default();
        for (position, member) in members.iter().enumerate() {
            index.insert(member, position);
        }
        let fingerprint = [0u8, 1].map(|half| {
            let mut hasher = DefaultHasher::new();
            (half, name, &members).hash(&mut hasher);
            hasher.finish()
        });
        Self {
            reference: format!("@{name}"),
            members: members.into_iter().map(str::to_owned).collect(),
            index,
            fingerprint,
        }
    }

    pub(super) fn reference(&self) -> &str {
        &self.reference
    }

    pub(super) fn members(&self) -> &[String] {
        &self.members
    }

    /// Returns the members that match `name` if their star matches any text.
    pub(super) fn matching<'a>(&'a self, name: &str) -> impl Iterator<Item = &'a str> {
        let positions = self.index.matching(name).flatten();
        positions.filter_map(|position| self.members.get(*position).map(String::as_str))
    }
}

impl PartialEq for NameSet {
    fn eq(&self, other: &Self) -> bool {
        self.fingerprint == other.fingerprint
    }
}

impl Eq for NameSet {}

impl fmt::Debug for NameSet {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (count, fingerprint) = (self.members.len(), self.fingerprint);
        write!(
            formatter,
            "{} ({count} members, {fingerprint:x?})",
            self.reference
        )
    }
}
