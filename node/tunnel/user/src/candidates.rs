//! Selects the next address to try: the least recently tried one.

use std::collections::BTreeMap;

use mesh_io::net::race::{Address, Addresses};

/// The most addresses that one round tries.
pub(super) const CANDIDATES_MAX: usize = 32;

/// The most addresses whose last try is stored. It is larger than a round, because names may resolve to other
/// addresses in the next round.
const REMEMBERED_MAX: usize = 4 * CANDIDATES_MAX;

/// Returns each address of a round once, and stores when it was tried.
#[derive(Debug)]
pub(super) struct Candidates<A> {
    /// The number of the last try.
    tries: u64,
    tried: BTreeMap<A, u64>,
    /// The addresses of this round, each with its position in the order in which they were added.
    round: BTreeMap<A, usize>,
    /// The addresses of this round that were not tried yet.
    waiting: Vec<A>,
}

impl<A> Default for Candidates<A> {
    fn default() -> Self {
        Self {
            tries: 0,
            tried: BTreeMap::new(),
            round: BTreeMap::new(),
            waiting: Vec::new(),
        }
    }
}

impl<A: Address> Candidates<A> {
    /// Begins a round without candidates.
    pub(super) fn begin(&mut self) {
        self.round.clear();
        self.waiting.clear();
    }

    /// Records that a connection to this address was in use until now, so that the address is tried last.
    pub(super) fn mark_used(&mut self, address: A) {
        self.tries += 1;
        self.tried.insert(address, self.tries);
    }
}

impl<A: Address> Addresses<A> for Candidates<A> {
    /// Adds addresses to this round. Their order is the order of preference among addresses that were never tried.
    fn add(&mut self, addresses: Vec<A>) {
        for address in addresses {
            if self.round.len() < CANDIDATES_MAX && !self.round.contains_key(&address) {
                self.round.insert(address.clone(), self.round.len());
                self.waiting.push(address);
            }
        }
    }

    fn has_next(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Returns the next address to try, and counts it as tried. Addresses that were never tried come first, in the
    /// order in which they were added; the others follow in the order of their last try.
    fn next(&mut self) -> Option<A> {
        let (index, address) = self
            .waiting
            .iter()
            .cloned()
            .enumerate()
            .min_by_key(|(_, address)| (self.tried.get(address), self.round.get(address)))?;
        self.waiting.swap_remove(index);
        self.tries += 1;
        self.tried.insert(address.clone(), self.tries);
        if self.tried.len() > REMEMBERED_MAX
            && let Some(oldest) = self
                .tried
                .iter()
                .min_by_key(|(_, tried)| **tried)
                .map(|(address, _)| address.clone())
        {
            self.tried.remove(&oldest);
        }
        Some(address)
    }
}

#[cfg(test)]
mod tests {

    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use std::collections::BTreeSet;
    use std::net::SocketAddr;

    use proptest::prelude::*;

    use super::*;

    fn address(number: u16) -> SocketAddr {
        SocketAddr::from(([192, 0, 2, 1], number))
    }

    fn all(candidates: &mut Candidates<SocketAddr>) -> Vec<u16> {
        std::iter::from_fn(|| candidates.next())
            .map(|address| address.port())
            .collect()
    }

    #[test]
    fn untried_addresses_come_first() {
        let mut candidates = Candidates::default();
        candidates.add([3, 1, 2].map(address).into());
        assert_eq!(candidates.next(), Some(address(3)));
        candidates.begin();
        candidates.add([3, 1, 2].map(address).into());
        assert_eq!(all(&mut candidates), [1, 2, 3]);
        candidates.begin();
        candidates.add([1, 2, 3, 9].map(address).into());
        assert_eq!(all(&mut candidates), [9, 1, 2, 3]);
        // An address that was in use until now comes last, regardless of when it was tried.
        candidates.mark_used(address(1));
        candidates.begin();
        candidates.add([1, 2, 3, 9].map(address).into());
        assert_eq!(all(&mut candidates), [9, 2, 3, 1]);
    }

    proptest! {
        /// Each round tries each candidate at most once, and over several rounds the numbers of tries differ by at
        /// most one.
        #[test]
        fn candidates_are_tried_equally_often(
            names in prop::collection::btree_set(1u16..60, 1..50),
            taken in prop::collection::vec(1usize..60, 1..20),
        ) {
            let mut candidates = Candidates::default();
            let considered: BTreeSet<u16> = names.iter().copied().take(CANDIDATES_MAX).collect();
            let mut counts = vec![0usize; 60];
            for take in taken {
                candidates.begin();
                candidates.add(names.iter().copied().map(address).collect());
                candidates.add(names.iter().copied().map(address).collect());
                let mut seen = BTreeSet::new();
                for _ in 0..take {
                    let Some(next) = candidates.next() else { break };
                    prop_assert!(seen.insert(next.port()), "twice in one round");
                    prop_assert!(considered.contains(&next.port()));
                    counts[usize::from(next.port())] += 1;
                }
                let tries: Vec<usize> =
                    considered.iter().map(|name| counts[usize::from(*name)]).collect();
                let (least, most) = (tries.iter().min().unwrap(), tries.iter().max().unwrap());
                prop_assert!(most - least <= 1, "{tries:?}");
                prop_assert!(candidates.tried.len() <= REMEMBERED_MAX);
            }
        }
    }
}
