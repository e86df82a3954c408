//! Decides which of several nodes are *near*: about as near as the nearest one, by their round-trip times.
//!
//! Callers pass the shortest round trips that they have measured, because jitter and a loaded link only lengthen one.
//! The margin grows with the distance, as the differences between the paths to one region do. A node that is near
//! stays so within twice the margin, so that none changes sides with each measurement.

use std::time::Duration;

/// Covers the zones of one region, and most of the jitter of a wireless link.
const MARGIN_MIN: Duration = Duration::from_millis(15);

/// Whether a node at `round_trip` is about as near as one at `nearest`. `was_near` is the previous result for that
/// node, or whether it is in use.
#[must_use]
pub fn is_near(round_trip: Duration, nearest: Duration, was_near: bool) -> bool {
    let margin = MARGIN_MIN.saturating_add(nearest / 4);
    round_trip.saturating_sub(nearest) <= margin.saturating_mul(1 + u32::from(was_near))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_margin_grows_with_the_distance_and_doubles_for_a_near_node() {
        for (round_trip, nearest, expected) in [
            (0, 4, [true, true]),
            (20, 4, [true, true]),
            (21, 4, [false, true]),
            (36, 4, [false, true]),
            (37, 4, [false, false]),
            (140, 100, [true, true]),
            (180, 100, [false, true]),
            (181, 100, [false, false]),
        ] {
            let [round_trip, nearest] = [round_trip, nearest].map(Duration::from_millis);
            let found = [false, true].map(|was_near| is_near(round_trip, nearest, was_near));
            assert_eq!(found, expected, "{round_trip:?}");
        }
    }
}
