//! Parsing, defaults, the effective values and reloads all follow from a declaration.

#![allow(unreachable_pub, reason = "the macro declares public items")]

use std::time::Duration;

use serde_json::{Value, json};

use crate::Reloaded;
use crate::checker::Checker;
use crate::declare::{Section as _, section, settings};
use crate::errors::Report;
use crate::full_key::FullKey;
use crate::origins::Origins;
use crate::values::{duration, integer, proxy_address, seconds};

settings! {
    #[derive(Debug, Clone, PartialEq)]
    pub struct Sample from SampleSection;

    required {
        /// The number of lanes.
        ///
        /// Errors omit this paragraph.
        lanes: u8 => integer(1..=4).example("2"),
    }
    optional {
        /// The time limit.
        timeout as limit: Duration = seconds(5) => duration(seconds(1)..=seconds(90)).live(),
        /// The peers.
        peers: Vec<String> = Vec::new() => proxy_address().list().at_most(1, "remove some"),
    }
}

section! {
    StoredSection, stored in SampleKeys {
        /// The number of rounds.
        rounds: u8 = 1 => integer(1..=9).live(),
        /// The number of slots.
        slots: u8 = 2 => integer(1..=9),
    }
}

/// Returns the effective values, or the errors.
fn read(written: Value) -> Result<Value, String> {
    let (origins, mut report) = (Origins::default(), Report::default());
    let mut check = Checker::new(written, &origins, &mut report, 0);
    match SampleSection::read(&mut check, &FullKey::ROOT).build() {
        Some(_) => Ok(check.finish().0),
        None => Err(report.into_errors().to_string()),
    }
}

#[test]
fn values_are_checked_and_shown_in_canonical_form() {
    for (written, expected) in [
        (
            json!({ "lanes": 1 }),
            Ok(json!({ "lanes": 1, "limit": "5s", "peers": null })),
        ),
        (
            json!({ "lanes": 4, "limit": "90 s", "peers": "a:1" }),
            Ok(json!({ "lanes": 4, "limit": "1m30s", "peers": ["a:1"] })),
        ),
        (
            json!({}),
            Err("lanes: is not set: write lanes = 2, the number of lanes"),
        ),
        (
            json!({ "lanes": 0 }),
            Err("lanes: 0 is under the minimum of 1: choose 1 to 4 for the number of lanes"),
        ),
        (
            json!({ "lanes": 1, "limit": "91s", "peers": ["a", "b"] }),
            Err(
                "limit: \"91s\" is over the limit of 1m30s: choose 1s to 1m30s for the time limit\n\
                 peers: has 2 entries, over the limit of 1: remove some",
            ),
        ),
    ] {
        assert_eq!(read(written), expected.map_err(str::to_owned));
    }
}

#[test]
fn reloads_apply_only_live_keys() {
    let mut new = Sample::with_defaults(2);
    new.timeout = seconds(9);
    let mut report = Reloaded::default();
    Sample::with_defaults(1).reload_keys(&mut new, "sample", &mut report);
    assert_eq!((new.lanes, new.timeout), (1, seconds(9)));
    assert_eq!(report.changed, ["sample.limit"]);
    assert_eq!(report.needs_restart, ["sample.lanes"]);
}

#[test]
fn stored_keys_are_reloaded_and_shown() {
    let defaults = SampleKeys::default();
    let mut new = SampleKeys {
        rounds: 5,
        slots: 6,
    };
    let mut report = Reloaded::default();
    defaults.reload(&mut new, "sample", &mut report);
    assert_eq!((new.rounds, new.slots), (5, 2));
    assert_eq!(report.changed, ["sample.rounds"]);
    assert_eq!(report.needs_restart, ["sample.slots"]);
    assert_eq!(new.texts(), [("rounds", "5".to_owned())]);
}
