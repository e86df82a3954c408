//! Sorted collections that compile to little code.
//!
//! The compiler generates a whole B-tree for each pair of key and value, and a whole sorting algorithm for each
//! comparison. [`SortedMap`], [`SortedSet`] and [`Sort`] give the same results as those of the standard library.

mod iter;
mod map;
mod serde;
mod set;
#[cfg(test)]
mod tests;

use std::cmp::Ordering;

pub use self::map::{Entry, SortedMap};
pub use self::set::SortedSet;

/// Stable sorting, with one copy of the algorithm for all types.
pub trait Sort<T> {
    /// As [`slice::sort_by`].
    fn order_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// As [`slice::sort_by_key`].
    fn order_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.order_by(|one, other| key(one).cmp(&key(other)));
    }

    /// As [`slice::sort`].
    fn order(&mut self)
    where
        T: Ord,
    {
        self.order_by(T::cmp);
    }
}

impl<T> Sort<T> for [T] {
    fn order_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let mut compare = |one: usize, other: usize| compare(&self[one], &self[other]);
        for (one, other) in sorting_swaps(self.len(), &mut compare) {
            self.swap(one, other);
        }
    }
}

/// Returns the swaps that sort `len` items.
fn sorting_swaps(
    len: usize,
    compare: &mut dyn FnMut(usize, usize) -> Ordering,
) -> Vec<(usize, usize)> {
    if len < 2 {
        return Vec::new();
    }
    // The item that belongs at `index` is at `sources[index]`.
    let mut sources: Vec<usize> = (0..len).collect();
    sources.sort_by(|one, other| compare(*one, *other));
    let mut swaps = Vec::new();
    for start in 0..len {
        // Follows a cycle of the permutation, and marks its places as done.
        let mut index = start;
        loop {
            let source = std::mem::replace(&mut sources[index], index);
            if source == start {
                break;
            }
            swaps.push((index, source));
            index = source;
        }
    }
    swaps
}
