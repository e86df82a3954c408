//! The iterators of a map. The standard `Flatten` would compile to several times as much code.

use std::{slice, vec};

/// The entries of a map or of a range.
pub struct Iter<'a, K, V> {
    pub(super) front: &'a [(K, V)],
    pub(super) chunks: &'a [Vec<(K, V)>],
    pub(super) back: &'a [(K, V)],
}

impl<K, V> Clone for Iter<'_, K, V> {
    fn clone(&self) -> Self {
        Self { ..*self }
    }
}

impl<'a, K, V> Iterator for Iter<'a, K, V> {
    type Item = (&'a K, &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        if let ([], [chunk, rest @ ..]) = (self.front, self.chunks) {
            (self.front, self.chunks) = (chunk, rest);
        }
        let entries = match self.front {
            [] => &mut self.back,
            _ => &mut self.front,
        };
        let [(key, value), rest @ ..] = *entries else {
            return None;
        };
        *entries = rest;
        Some((key, value))
    }
}

impl<K, V> DoubleEndedIterator for Iter<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        if let ([], [rest @ .., chunk]) = (self.back, self.chunks) {
            (self.back, self.chunks) = (chunk, rest);
        }
        let entries = match self.back {
            [] => &mut self.front,
            _ => &mut self.back,
        };
        let [rest @ .., (key, value)] = *entries else {
            return None;
        };
        *entries = rest;
        Some((key, value))
    }
}

/// The keys of a map.
pub struct Keys<'a, K, V>(pub(super) Iter<'a, K, V>);

impl<K, V> Clone for Keys<'_, K, V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<'a, K, V> Iterator for Keys<'a, K, V> {
    type Item = &'a K;

    fn next(&mut self) -> Option<&'a K> {
        Some(self.0.next()?.0)
    }
}

impl<K, V> DoubleEndedIterator for Keys<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        Some(self.0.next_back()?.0)
    }
}

/// The values of a map.
pub struct Values<'a, K, V>(pub(super) Iter<'a, K, V>);

impl<K, V> Clone for Values<'_, K, V> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<'a, K, V> Iterator for Values<'a, K, V> {
    type Item = &'a V;

    fn next(&mut self) -> Option<&'a V> {
        Some(self.0.next()?.1)
    }
}

impl<K, V> DoubleEndedIterator for Values<'_, K, V> {
    fn next_back(&mut self) -> Option<Self::Item> {
        Some(self.0.next_back()?.1)
    }
}

/// The entries of a map, with mutable values.
pub struct IterMut<'a, K, V> {
    pub(super) chunk: slice::IterMut<'a, (K, V)>,
    pub(super) chunks: slice::IterMut<'a, Vec<(K, V)>>,
}

impl<'a, K, V> Iterator for IterMut<'a, K, V> {
    type Item = (&'a K, &'a mut V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            if let Some((key, value)) = self.chunk.next() {
                return Some((key, value));
            }
            self.chunk = self.chunks.next()?.iter_mut();
        }
    }
}

/// The entries of a consumed map.
pub struct IntoIter<K, V> {
    pub(super) chunk: vec::IntoIter<(K, V)>,
    pub(super) chunks: vec::IntoIter<Vec<(K, V)>>,
}

impl<K, V> Iterator for IntoIter<K, V> {
    type Item = (K, V);

    fn next(&mut self) -> Option<(K, V)> {
        loop {
            if let Some(entry) = self.chunk.next() {
                return Some(entry);
            }
            self.chunk = self.chunks.next()?.into_iter();
        }
    }
}

/// The keys of a consumed map.
pub struct IntoKeys<K, V>(pub(super) IntoIter<K, V>);

impl<K, V> Iterator for IntoKeys<K, V> {
    type Item = K;

    fn next(&mut self) -> Option<K> {
        Some(self.0.next()?.0)
    }
}
