//! A map in sorted vectors.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::ops::{Bound, Index, RangeBounds};
use std::panic::{RefUnwindSafe, UnwindSafe};

use super::iter::{IntoIter, IntoKeys, Iter, IterMut, Keys, Values};

/// The most entries of a chunk, and so the most that one change moves.
pub(super) const CHUNK_LEN_MAX: usize = 64;

/// A map with the methods and the order of [`std::collections::BTreeMap`].
///
/// A lookup takes logarithmic time. A change also moves the entries of one chunk, and at times the list of chunks.
#[derive(Clone)]
pub struct SortedMap<K, V> {
    /// No chunk is empty.
    chunks: Vec<Vec<(K, V)>>,
    len: usize,
}

/// The index of a chunk, and an index in that chunk.
type Position = (usize, usize);

/// Returns the first of `len` indexes for which `is_before` is false.
#[inline]
fn partition_point(len: usize, is_before: &mut dyn FnMut(usize) -> bool) -> usize {
    let (mut low, mut high) = (0, len);
    while low < high {
        let middle = low.midpoint(high);
        if is_before(middle) {
            low = middle + 1;
        } else {
            high = middle;
        }
    }
    low
}

#[allow(missing_docs, reason = "the methods are those of `BTreeMap`")]
impl<K, V> SortedMap<K, V> {
    pub const fn new() -> Self {
        Self {
            chunks: Vec::new(),
            len: 0,
        }
    }

    pub fn len(&self) -> usize {
        self.len
    }

    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub fn clear(&mut self) {
        *self = Self::new();
    }

    pub fn iter(&self) -> Iter<'_, K, V> {
        Iter {
            front: &[],
            chunks: &self.chunks,
            back: &[],
        }
    }

    pub fn iter_mut(&mut self) -> IterMut<'_, K, V> {
        IterMut {
            chunk: Default::default(),
            chunks: self.chunks.iter_mut(),
        }
    }

    pub fn keys(&self) -> Keys<'_, K, V> {
        Keys(self.iter())
    }

    pub fn values(&self) -> Values<'_, K, V> {
        Values(self.iter())
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut V> {
        self.iter_mut().map(|(_, value)| value)
    }

    pub fn into_keys(self) -> IntoKeys<K, V> {
        IntoKeys(self.into_iter())
    }

    pub fn into_values(self) -> impl Iterator<Item = V> {
        self.into_iter().map(|(_, value)| value)
    }

    pub fn first_key_value(&self) -> Option<(&K, &V)> {
        self.iter().next()
    }

    pub fn pop_first(&mut self) -> Option<(K, V)> {
        if self.is_empty() {
            return None;
        }
        Some(self.remove_at((0, 0)))
    }

    pub fn pop_last(&mut self) -> Option<(K, V)> {
        let index = self.chunks.last()?.len() - 1;
        Some(self.remove_at((self.chunks.len() - 1, index)))
    }

    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        self.remove_where(&mut |key, value| !keep(key, value), &mut drop);
    }

    /// Removes the entries that `select` accepts, and returns them in order.
    pub fn take_where(&mut self, mut select: impl FnMut(&K, &mut V) -> bool) -> Vec<(K, V)> {
        let mut taken = Vec::new();
        self.remove_where(&mut select, &mut |entry| taken.push(entry));
        taken
    }

    fn remove_where(
        &mut self,
        select: &mut dyn FnMut(&K, &mut V) -> bool,
        removed: &mut dyn FnMut((K, V)),
    ) {
        let (mut chunk, mut index) = (0, 0);
        while chunk < self.chunks.len() {
            if index == self.chunks[chunk].len() {
                (chunk, index) = (chunk + 1, 0);
                continue;
            }
            let (key, value) = &mut self.chunks[chunk][index];
            if select(key, value) {
                removed(self.remove_at((chunk, index)));
            } else {
                index += 1;
            }
        }
    }

    /// Returns the position of the key for which `compare` is equal, or else the position where it belongs.
    fn search(&self, compare: &dyn Fn(&K) -> Ordering) -> Result<Position, Position> {
        let chunks = &*self.chunks;
        if chunks.is_empty() {
            return Err((0, 0));
        }
        let chunk = partition_point(chunks.len() - 1, &mut |index| {
            compare(&chunks[index + 1][0].0).is_le()
        });
        let entries = &*chunks[chunk];
        let mut is_found = false;
        let index = partition_point(entries.len(), &mut |index| {
            let order = compare(&entries[index].0);
            is_found |= order.is_eq();
            order.is_lt()
        });
        if is_found {
            Ok((chunk, index))
        } else {
            Err((chunk, index))
        }
    }

    fn value_at(&mut self, (chunk, index): Position) -> &mut V {
        &mut self.chunks[chunk][index].1
    }

    fn insert_at(&mut self, (mut chunk, mut index): Position, key: K, value: V) -> &mut V {
        const HALF: usize = CHUNK_LEN_MAX / 2;
        if self.chunks.is_empty() {
            self.chunks.insert(0, Vec::new());
        } else if self.chunks[chunk].len() == CHUNK_LEN_MAX {
            let upper = self.chunks[chunk].split_off(HALF);
            self.chunks.insert(chunk + 1, upper);
            if index > HALF {
                (chunk, index) = (chunk + 1, index - HALF);
            }
        }
        self.chunks[chunk].insert(index, (key, value));
        self.len += 1;
        self.value_at((chunk, index))
    }

    fn remove_at(&mut self, (chunk, index): Position) -> (K, V) {
        let entries = &mut self.chunks[chunk];
        let entry = entries.remove(index);
        if entries.is_empty() {
            self.chunks.remove(chunk);
        } else if entries.len() * 8 <= entries.capacity() {
            // Chunks are never merged, so this keeps the memory in proportion to the entries.
            entries.shrink_to_fit();
        }
        self.len -= 1;
        entry
    }
}

#[allow(missing_docs, reason = "the methods are those of `BTreeMap`")]
impl<K: Ord, V> SortedMap<K, V> {
    fn find<Q: Ord + ?Sized>(&self, key: &Q) -> Result<Position, Position>
    where
        K: Borrow<Q>,
    {
        self.search(&|stored| stored.borrow().cmp(key))
    }

    pub fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.find(key).is_ok()
    }

    pub fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        let (chunk, index) = self.find(key).ok()?;
        Some(&self.chunks[chunk][index].1)
    }

    pub fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        let (chunk, index) = self.find(key).ok()?;
        let (key, value) = &self.chunks[chunk][index];
        Some((key, value))
    }

    pub fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        let position = self.find(key).ok()?;
        Some(self.value_at(position))
    }

    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        match self.find(&key) {
            Ok(position) => Some(std::mem::replace(self.value_at(position), value)),
            Err(position) => {
                self.insert_at(position, key, value);
                None
            }
        }
    }

    pub fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        Some(self.remove_entry(key)?.1)
    }

    pub fn remove_entry<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<(K, V)>
    where
        K: Borrow<Q>,
    {
        let position = self.find(key).ok()?;
        Some(self.remove_at(position))
    }

    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        Entry {
            found: self.find(&key),
            map: self,
            key,
        }
    }

    /// A range whose start is after its end is empty.
    pub fn range<Q: Ord + ?Sized, R: RangeBounds<Q>>(&self, range: R) -> Iter<'_, K, V>
    where
        K: Borrow<Q>,
    {
        let Some(last) = self.chunks.last() else {
            return self.iter();
        };
        let before = |key| self.find(key).unwrap_or_else(|position| position);
        let after = |key| match self.find(key) {
            Ok((chunk, index)) => (chunk, index + 1),
            Err(position) => position,
        };
        let start = match range.start_bound() {
            Bound::Included(key) => before(key),
            Bound::Excluded(key) => after(key),
            Bound::Unbounded => (0, 0),
        };
        let end = match range.end_bound() {
            Bound::Included(key) => after(key),
            Bound::Excluded(key) => before(key),
            Bound::Unbounded => (self.chunks.len() - 1, last.len()),
        };
        let end = end.max(start);
        if start.0 == end.0 {
            return Iter {
                front: &self.chunks[start.0][start.1..end.1],
                chunks: &[],
                back: &[],
            };
        }
        Iter {
            front: &self.chunks[start.0][start.1..],
            chunks: &self.chunks[start.0 + 1..end.0],
            back: &self.chunks[end.0][..end.1],
        }
    }
}

/// The place of a key in a map, with or without a value.
pub struct Entry<'a, K, V> {
    map: &'a mut SortedMap<K, V>,
    key: K,
    found: Result<Position, Position>,
}

#[allow(missing_docs, reason = "the methods are those of `btree_map::Entry`")]
impl<'a, K, V> Entry<'a, K, V> {
    pub fn or_insert_with(self, value: impl FnOnce() -> V) -> &'a mut V {
        match self.found {
            Ok(position) => self.map.value_at(position),
            Err(position) => self.map.insert_at(position, self.key, value()),
        }
    }

    pub fn or_insert(self, value: V) -> &'a mut V {
        self.or_insert_with(|| value)
    }

    pub fn or_default(self) -> &'a mut V
    where
        V: Default,
    {
        self.or_insert_with(V::default)
    }
}

impl<K, V> IntoIterator for SortedMap<K, V> {
    type Item = (K, V);
    type IntoIter = IntoIter<K, V>;

    fn into_iter(self) -> IntoIter<K, V> {
        IntoIter {
            chunk: Vec::new().into_iter(),
            chunks: self.chunks.into_iter(),
        }
    }
}

impl<'a, K, V> IntoIterator for &'a SortedMap<K, V> {
    type Item = (&'a K, &'a V);
    type IntoIter = Iter<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

impl<'a, K, V> IntoIterator for &'a mut SortedMap<K, V> {
    type Item = (&'a K, &'a mut V);
    type IntoIter = IterMut<'a, K, V>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter_mut()
    }
}

// As for `BTreeMap`, because released types that contain a map have these traits.
impl<K, V> Unpin for SortedMap<K, V> {}
impl<K: RefUnwindSafe, V: RefUnwindSafe> UnwindSafe for SortedMap<K, V> {}

impl<K, V> Default for SortedMap<K, V> {
    fn default() -> Self {
        Self::new()
    }
}

impl<K: Ord, V> Extend<(K, V)> for SortedMap<K, V> {
    fn extend<I: IntoIterator<Item = (K, V)>>(&mut self, entries: I) {
        for (key, value) in entries {
            self.insert(key, value);
        }
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for SortedMap<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        let mut map = Self::new();
        map.extend(entries);
        map
    }
}

impl<K: Ord, V, const N: usize> From<[(K, V); N]> for SortedMap<K, V> {
    fn from(entries: [(K, V); N]) -> Self {
        Self::from_iter(entries)
    }
}

impl<K: Ord + Borrow<Q>, Q: Ord + ?Sized, V> Index<&Q> for SortedMap<K, V> {
    type Output = V;

    #[expect(clippy::expect_used, reason = "as the index of other collections")]
    fn index(&self, key: &Q) -> &V {
        self.get(key).expect("no entry for the key")
    }
}

impl<K: PartialEq, V: PartialEq> PartialEq for SortedMap<K, V> {
    fn eq(&self, other: &Self) -> bool {
        let mut others = other.iter();
        for entry in self {
            if others.next() != Some(entry) {
                return false;
            }
        }
        self.len == other.len
    }
}

impl<K: Eq, V: Eq> Eq for SortedMap<K, V> {}

impl<K: fmt::Debug, V: fmt::Debug> fmt::Debug for SortedMap<K, V> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}
