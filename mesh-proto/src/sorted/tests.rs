//! Compares the collections with those of the standard library.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use super::map::CHUNK_LEN_MAX;
use super::*;

/// Returns a source of numbers below a limit.
fn numbers(mut state: u64) -> impl FnMut(usize) -> usize {
    move |limit| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        (state >> 33) as usize % limit
    }
}

/// Takes items from both ends, as `ends` selects.
fn from_both_ends<T>(mut items: impl DoubleEndedIterator<Item = T>, mut ends: usize) -> Vec<T> {
    let next = || {
        ends = ends.rotate_right(1);
        if ends & 1 == 0 {
            items.next()
        } else {
            items.next_back()
        }
    };
    std::iter::from_fn(next).collect()
}

#[test]
fn a_map_behaves_as_a_b_tree_while_it_grows_and_shrinks() {
    for (seed, keys) in [(1, 4), (2, CHUNK_LEN_MAX * 2), (3, CHUNK_LEN_MAX * 12)] {
        let mut below = numbers(seed);
        let (mut map, mut model) = (SortedMap::new(), BTreeMap::new());
        let (mut largest, mut was_emptied) = (0, false);
        for step in 0..keys * 40 {
            let (key, is_growing) = (below(keys), step / (keys * 5) % 2 == 0);
            match below(8) {
                0..4 if is_growing => assert_eq!(map.insert(key, step), model.insert(key, step)),
                4..6 if is_growing => {
                    *map.entry(key).or_default() += 1;
                    *model.entry(key).or_default() += 1;
                }
                0 if key % 2 == 0 => assert_eq!(map.pop_first(), model.pop_first()),
                0 => assert_eq!(map.pop_last(), model.pop_last()),
                1 if below(keys) < 4 => {
                    let end = key + below(keys / 2);
                    let keep = |it: &usize, value: &mut usize| {
                        *value += 1;
                        !(key..end).contains(it) && !value.is_multiple_of(5)
                    };
                    map.retain(keep);
                    model.retain(keep);
                }
                2 if below(keys) < 4 => {
                    let select = |it: &usize, _: &mut usize| it % 3 == key % 3;
                    let expected = Vec::from_iter(model.extract_if(.., select));
                    assert_eq!(map.take_where(select), expected);
                }
                1..7 => assert_eq!(map.remove(&key), model.remove(&key)),
                _ => assert_eq!(map.get_mut(&key), model.get_mut(&key)),
            }
            assert_eq!(map.get_key_value(&key), model.get_key_value(&key));
            assert_eq!(map.len(), model.len());
            let end = key + 1 + below(keys);
            let mut bound =
                |key| [Bound::Included(key), Bound::Excluded(key), Bound::Unbounded][below(3)];
            let (range, ends) = ((bound(key), bound(end)), below(1 << 30) * 0x1_0000_0001);
            assert_eq!(
                from_both_ends(map.range(range), ends),
                from_both_ends(model.range(range), ends)
            );
            if step % 64 == 0 {
                assert!(map.iter_mut().eq(model.iter_mut()));
                assert!(map.clone().into_iter().eq(model.clone()));
                assert_eq!(map, model.clone().into_iter().rev().collect());
                assert_eq!(format!("{map:?}"), format!("{model:?}"));
            }
            largest = largest.max(map.len());
            was_emptied |= largest > 0 && map.is_empty();
        }
        assert!(largest > keys * 2 / 3 && was_emptied, "{keys}: {largest}");
    }
}

#[test]
fn sets_compare_and_combine_as_b_trees() {
    let mut below = numbers(4);
    for _ in 0..2000 {
        let lists = [(); 2].map(|()| Vec::from_iter((0..below(6)).map(|_| below(5))));
        let [one, other] = lists.clone().map(SortedSet::from_iter);
        let [model, other_model] = lists.map(BTreeSet::from_iter);
        assert_eq!(one == other, model == other_model);
        assert_eq!(one.cmp(&other), model.cmp(&other_model));
        assert_eq!(one.is_subset(&other), model.is_subset(&other_model));
        assert_eq!(one.is_disjoint(&other), model.is_disjoint(&other_model));
        assert!(one.difference(&other).eq(model.difference(&other_model)));
        assert!(
            one.intersection(&other)
                .eq(model.intersection(&other_model))
        );
    }
}

#[test]
fn sorting_is_stable() {
    let mut below = numbers(5);
    for len in 0..300 {
        let mut items = Vec::from_iter((0..len).map(|index| (below(20), index)));
        let mut expected = items.clone();
        expected.sort_by_key(|(key, _)| *key);
        items.order_by_key(|(key, _)| *key);
        assert_eq!(items, expected);
    }
}
