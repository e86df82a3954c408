//! Selects the stalled streams to reset, so that one client cannot make another lose its streams.

use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The streams to reset.
pub(super) struct Victims<T> {
    pub(super) streams: Vec<T>,
    /// The client that had the most stalled streams.
    pub(super) largest_client: String,
}

/// Selects `count` streams, each the longest-stalled of the client that has the most left. `stalled` has the
/// longest-stalled first, with the names of their clients. Returns `None` if it selects nothing.
pub(super) fn select<T>(
    stalled: impl DoubleEndedIterator<Item = (String, T)>,
    count: usize,
) -> Option<Victims<T>> {
    // A stream's turn comes when its client has only this one and the newer ones left.
    let mut newer: BTreeMap<String, usize> = BTreeMap::new();
    let mut ranked = Vec::new();
    for (age, (client, stream)) in stalled.rev().enumerate() {
        let left = newer.entry(client.clone()).or_default();
        *left += 1;
        ranked.push((Reverse((*left, age)), client, stream));
    }
    ranked.sort_by_key(|(rank, ..)| *rank);
    ranked.truncate(count);
    Some(Victims {
        largest_client: ranked.first()?.1.clone(),
        streams: ranked.into_iter().map(|(.., stream)| stream).collect(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_largest_client_loses_its_oldest_streams() {
        for (clients, count, expected) in [
            ("abbb", 0, None),
            ("abbb", 2, Some(("b", vec![1, 2]))),
            ("abbb", 3, Some(("b", vec![1, 2, 0]))),
            ("aaabbb", 4, Some(("a", vec![0, 3, 1, 4]))),
            ("cba", 2, Some(("c", vec![0, 1]))),
        ] {
            let stalled = clients
                .char_indices()
                .map(|(at, name)| (name.to_string(), at));
            let victims = select(stalled, count);
            let found = victims.map(|victims| (victims.largest_client, victims.streams));
            let expected = expected.map(|(client, streams)| (client.to_owned(), streams));
            assert_eq!(found, expected, "{count} of {clients}");
        }
    }
}
