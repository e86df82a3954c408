//! Selects the stalled streams to reset, so that one client cannot make another lose its streams.

use std::cmp::Reverse;
use std::collections::BTreeMap;

/// The streams to reset.
pub(super) struct Victims<T> {
    pub(super) streams: Vec<T>,
    /// The client that had the most stalled streams.
    pub(super) largest_client: String,
}

/// Selects streams that together weigh `excess` or more, each the longest-stalled of the client whose remaining streams
/// weigh most. `stalled` has the longest-stalled first, with the names of their clients and their weights. Returns
/// `None` if it selects nothing.
pub(super) fn select<T>(
    stalled: impl DoubleEndedIterator<Item = (String, T, usize)>,
    mut excess: usize,
) -> Option<Victims<T>> {
    // A stream's turn comes when its client has only this one and the newer ones left.
    let mut newer: BTreeMap<String, usize> = BTreeMap::new();
    let mut ranked = Vec::new();
    for (age, (client, stream, weight)) in stalled.rev().enumerate() {
        let left = newer.entry(client.clone()).or_default();
        *left += weight;
        ranked.push((Reverse((*left, age)), client, weight, stream));
    }
    ranked.sort_by_key(|(rank, ..)| *rank);
    ranked.retain(|(_, _, weight, _)| {
        let is_needed = excess > 0;
        excess = excess.saturating_sub(*weight);
        is_needed
    });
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
                .map(|(at, name)| (name.to_string(), at, 1));
            let victims = select(stalled, count);
            let found = victims.map(|victims| (victims.largest_client, victims.streams));
            let expected = expected.map(|(client, streams)| (client.to_owned(), streams));
            assert_eq!(found, expected, "{count} of {clients}");
        }
    }

    #[test]
    fn a_stream_with_lanes_counts_as_several() {
        let stalled = [("a", 0, 1), ("a", 1, 1), ("b", 2, 8)];
        let stalled = stalled.map(|(client, at, weight)| (client.to_owned(), at, weight));
        let victims = select(stalled.into_iter(), 5).expect("victims");
        assert_eq!(
            (victims.largest_client.as_str(), victims.streams),
            ("b", vec![2])
        );
    }
}
