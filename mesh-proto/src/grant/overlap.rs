//! Finds the grants whose agents overlap a pattern, without visiting the others.
//!
//! Two patterns with one star overlap if the start of one begins that of the other, and the same holds for their ends.
//! The index therefore keeps the patterns of the grants in two orders: by the text before the star, and by the reversed
//! text after it. Either order yields a superset of the result, and a search uses the smaller one. A name without a star
//! is its own start and end.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use super::glob::globs_overlap;
use super::listing::own_label;
use super::pattern::Names;
use super::{Grant, Permission};
use crate::name::Cluster;

/// The grants of [`Permission::Dial`], by their patterns for the agents of the own cluster.
#[derive(Debug, Clone, Default)]
pub(super) struct OverlapIndex {
    /// The positions of the grants, in one list for each distinct pattern or set.
    lists: Vec<Vec<usize>>,
    /// Each pattern and each member of a set, without its cluster, and the number of its list.
    labels: Vec<(String, usize)>,
    by_start: AffixIndex,
    by_end: AffixIndex,
}

/// Identifies an entry of a grant's `agents`, so that a set is indexed once, however many grants name it.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum EntryKey<'a> {
    Glob(&'a str),
    SetAddress(usize),
}

impl OverlapIndex {
    pub(super) fn new(grants: &[Grant], own: &Cluster) -> Self {
        let any_agent = ["*".to_owned()];
        let mut entries: BTreeMap<EntryKey<'_>, (&[String], Vec<usize>)> = BTreeMap::new();
        for (position, grant) in grants.iter().enumerate() {
            if !grant.may.contains(&Permission::Dial) {
                continue;
            }
            let named = grant.agents.iter().flatten().map(|agent| {
                let names = agent.names();
                let key = match names {
                    Names::Glob(_) => EntryKey::Glob(names.as_str()),
                    Names::Set(set) => EntryKey::SetAddress(Arc::as_ptr(set).addr()),
                };
                (key, names.globs())
            });
            let unrestricted = (EntryKey::Glob("*"), any_agent.as_slice());
            for (key, globs) in named.chain(grant.agents.is_none().then_some(unrestricted)) {
                let (_, positions) = entries.entry(key).or_insert((globs, Vec::new()));
                if positions.last() != Some(&position) {
                    positions.push(position);
                }
            }
        }

        let mut index = Self::default();
        for (globs, positions) in entries.into_values() {
            for label in globs.iter().filter_map(|glob| own_label(glob, own)) {
                let (start, end) = affixes(label);
                index.by_start.insert(start, index.labels.len());
                index.by_end.insert(end, index.labels.len());
                index.labels.push((label.to_owned(), index.lists.len()));
            }
            index.lists.push(positions);
        }
        index
    }

    /// Returns the positions of each pattern and each set that has a name in common with `pattern`. Returns `None` if
    /// that takes more than `steps_max` comparisons.
    pub(super) fn overlapping(&self, pattern: &str, steps_max: usize) -> Option<Vec<&[usize]>> {
        let (start, end) = affixes(pattern);
        let by_start = self.by_start.compatible(&start);
        let by_end = self.by_end.compatible(&end);
        let mut numbers: Vec<usize> = shorter(by_start, by_end, steps_max)?
            .into_iter()
            .filter_map(|number| self.labels.get(number))
            .filter(|(label, _)| globs_overlap(pattern, label))
            .map(|(_, list)| *list)
            .collect();
        numbers.sort_unstable();
        numbers.dedup();
        let lists = numbers.iter().filter_map(|number| self.lists.get(*number));
        Some(lists.map(Vec::as_slice).collect())
    }
}

/// The numbers of labels, by their starts or by their reversed ends.
#[derive(Debug, Clone, Default)]
struct AffixIndex(BTreeMap<Vec<u8>, Vec<usize>>);

impl AffixIndex {
    fn insert(&mut self, affix: Vec<u8>, number: usize) {
        self.0.entry(affix).or_default().push(number);
    }

    /// Returns the numbers of the affixes that begin `affix`, or begin with it.
    fn compatible(&self, affix: &[u8]) -> impl Iterator<Item = usize> {
        let shorter = (0..affix.len()).filter_map(|length| self.0.get(affix.get(..length)?));
        let longer = self
            .0
            .range::<[u8], _>((Bound::Included(affix), Bound::Unbounded))
            .take_while(|(key, _)| key.starts_with(affix))
            .map(|(_, numbers)| numbers);
        shorter.chain(longer).flatten().copied()
    }
}

/// Returns the text before the star, and the reversed text after it.
fn affixes(pattern: &str) -> (Vec<u8>, Vec<u8>) {
    let (start, end) = pattern.split_once('*').unwrap_or((pattern, pattern));
    (start.into(), end.bytes().rev().collect())
}

/// Collects the iterator that ends first, unless both have more than `items_max` items.
fn shorter(
    mut one: impl Iterator<Item = usize>,
    mut other: impl Iterator<Item = usize>,
    items_max: usize,
) -> Option<Vec<usize>> {
    let mut of_one = Vec::new();
    let mut of_other = Vec::new();
    while of_one.len() <= items_max {
        match (one.next(), other.next()) {
            (None, _) => return Some(of_one),
            (_, None) => return Some(of_other),
            (Some(item), Some(other_item)) => {
                of_one.push(item);
                of_other.push(other_item);
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::grant::{AgentPattern, OfferedAgents, Policy};
    use crate::principal::Principal;

    fn own() -> Cluster {
        "example.com".parse().unwrap()
    }

    fn grant(who: &str, may: Permission, agents: Option<Vec<AgentPattern>>) -> Grant {
        Grant {
            who: vec![who.parse().unwrap()],
            may: [may].into(),
            agents,
            targets: None,
        }
    }

    /// Otherwise the cost of `mesh access` is the product of sites and grants.
    #[test]
    fn a_pattern_is_not_compared_with_the_grants_of_other_agents() {
        let principals: [Principal; 1] = ["token:ci".parse().unwrap()];
        for (granted, offered) in [
            ("a#-*", "a7-*"),
            ("*-a#", "*-a7"),
            ("web-*-a#", "web-*-a7.example.com"),
            ("a#-web", "a7-*"),
            ("web-a#.example.com", "*-a7"),
        ] {
            let grants = (0..100).map(|number| {
                let agent = granted.replace('#', &number.to_string()).parse().unwrap();
                grant("token:ci", Permission::Dial, Some(vec![agent]))
            });
            let policy = Policy::new(own(), grants.collect());
            for principals in [None, Some(principals.as_slice())] {
                let found = policy.dial_grants_for(principals, OfferedAgents::Matching(offered));
                let positions: Vec<usize> = found.iter().map(|(position, _)| *position).collect();
                assert_eq!(positions, [7], "{granted}");
            }

            // The search itself visits no other pattern either, and gives up at its limit.
            let index = OverlapIndex::new(&policy.grants, &own());
            let label = own_label(offered, &own()).unwrap();
            assert!(index.overlapping(label, 1).is_some(), "{granted}");
            assert!(index.overlapping("*", 99).is_none(), "{granted}");
        }
    }

    fn globs() -> impl Strategy<Value = AgentPattern> {
        let text = r"([ab]{1,3}|[ab]{0,3}\*[ab]{0,3})(|\.example\.com|\.other\.com)|[ab]{1,2}\.\*\.(com|org)";
        text.prop_map(|text| text.parse().unwrap())
    }

    fn grants() -> impl Strategy<Value = Vec<Grant>> {
        vec(globs(), 0..4).prop_flat_map(|members| {
            let agent = prop_oneof![4 => globs(), 1 => Just(AgentPattern::set("set", &members))];
            let agents = proptest::option::weighted(0.9, vec(agent, 0..3));
            let may = prop_oneof![9 => Just(Permission::Dial), 1 => Just(Permission::Read)];
            let one = ("token:[ab*]", may, agents);
            vec(
                one.prop_map(|(who, may, agents)| grant(&who, may, agents)),
                0..24,
            )
        })
    }

    proptest! {
        #[test]
        fn a_search_finds_the_same_grants_as_a_comparison_with_each(
            grants in grants(),
            pattern in globs(),
            has_principal: bool,
        ) {
            let pattern = pattern.to_string();
            let offered = OfferedAgents::Matching(&pattern);
            let principals: [Principal; 1] = ["token:a".parse().unwrap()];
            let applies = |(_, grant): &(usize, &Grant)| {
                grant.may.contains(&Permission::Dial)
                    && (!has_principal || grant.who[0].matches(&principals[0]))
                    && !grant.agents_among(offered, &own()).is_empty()
            };
            let expected: Vec<_> = grants.iter().enumerate().filter(applies).collect();

            let policy = Policy::new(own(), grants.clone());
            let mut found = policy.dial_grants_for(has_principal.then_some(&principals), offered);
            found.retain(applies);
            prop_assert_eq!(found, expected);
        }
    }
}
