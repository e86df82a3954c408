//! The order of requests, and the waits after failures.

use std::collections::BTreeMap;

use super::AcmeFailureKind::{Delay, Limit, Outage, Refusal};
use super::AcmeTask::{Order, QueryRenewal};
use super::AttemptStage::{Account, Issued, NewOrder, StoredOrder};
use super::*;
use crate::acme::renewal::tests::suggest;
use crate::acme::state::tests::certificate_json;

const DAY: i64 = 86_400;

fn failure(kind: AcmeFailureKind, retry_after_secs: Option<u64>) -> AcmeFailure {
    let mut failure = AcmeFailure::new(kind, "failed");
    failure.retry_after_secs = retry_after_secs;
    failure
}

pub(in crate::acme) fn certified() -> NameState {
    let file = serde_json::from_value(certificate_json("ca")).unwrap();
    NameState {
        certificate: Some(SiteCertificate::parse(file, "a.test").unwrap()),
        ..NameState::default()
    }
}

pub(in crate::acme) fn order(
    previous_serial: Option<&str>,
    key: Option<&str>,
) -> Option<OrderFile> {
    Some(OrderFile {
        directory: "ca".into(),
        url: "order".into(),
        previous_serial: previous_serial.map(str::to_owned),
        key: key.map(str::to_owned),
        ..OrderFile::default()
    })
}

#[test]
fn waits_and_pauses_depend_on_the_failure() {
    let (mut known, mut pauses) = (NameState::default(), AuthorityPauses::default());
    for (kind, retry_after, wait, pause) in [
        (Outage, None, 2, 2),
        (Outage, Some(0), 4, 4),
        (Outage, Some(120), 121, 121),
        (Outage, Some(86_400), 86_401, 3600),
        (Refusal, None, 60, 1),
        (Outage, None, 2, 2),
        (Delay, None, 4, 5),
        (Delay, Some(7200), 7201, 5),
        (Refusal, None, 300, 1),
        (Limit, None, 900, 5),
        (Refusal, None, 3600, 1),
    ] {
        let failure = failure(kind, retry_after);
        let now = pauses.all_until;
        pauses.record_order(Some(&failure), now);
        let until = known.record_failure("ca", &failure, now).until;
        assert_eq!(
            (until, pauses.all_until),
            (now + wait, now + pause),
            "{failure:?}"
        );
    }
}

#[test]
fn a_concurrent_order_can_request_a_longer_pause() {
    let mut pauses = AuthorityPauses::default();
    pauses.record_order(Some(&failure(Outage, None)), 0);
    pauses.record_order(Some(&failure(Outage, Some(120))), 1);
    assert_eq!((pauses.all_until, pauses.outages), (122, 1));
}

#[test]
fn only_four_validations_fail_within_an_hour() {
    for cause in ["connection", "dns", "caa", "serverInternal"] {
        let problem = format!(r#"{{"type": "urn:ietf:params:acme:error:{cause}"}}"#);
        let failure = AcmeFailure::validation(Some(&serde_json::from_str(&problem).unwrap()));
        let mut stored = "null".to_owned();
        let minutes = [(); 7].map(|()| {
            // The proxy restarts before each attempt.
            let mut known = NameState {
                wait: serde_json::from_str(&stored).unwrap(),
                ..NameState::default()
            };
            let now = known.order_due("ca", DAY);
            stored = serde_json::to_string(known.record_failure("ca", &failure, now)).unwrap();
            now / 60
        });
        assert_eq!(minutes, [0, 1, 6, 21, 81, 201, 441], "{cause}");
        // After a rollback, this count alone decides the next wait.
        let stored: WaitFile = serde_json::from_str(&stored).unwrap();
        assert_eq!(stored.failures, 4);
    }
}

#[test]
fn both_challenges_are_tried_before_each_long_wait() {
    let (mut known, failure) = (NameState::default(), AcmeFailure::validation(None));
    let minutes: [i64; 9] = std::array::from_fn(|attempt| {
        let now = known.order_due("ca", DAY);
        let wait = known.record_failure("ca", &failure, now);
        if attempt % 2 == 1 {
            wait.postpone_long_wait();
        }
        now / 60
    });
    assert_eq!(minutes, [0, 1, 6, 21, 22, 82, 83, 203, 204]);
}

#[test]
fn a_request_tries_both_challenges_within_the_limit_of_the_authority() {
    let (mut known, failure) = (NameState::default(), AcmeFailure::validation(None));
    let ends = [(); 5].map(|()| {
        known.is_requested = true;
        known.record_failure("ca", &failure, 0);
        known.end_attempt(true, 0)
    });
    assert_eq!(ends, [false, true, false, true, true]);
}

#[test]
fn requested_attempts_are_counted_but_cause_no_long_wait() {
    let (mut known, failure) = (NameState::default(), AcmeFailure::validation(None));
    let waits = [(); 6].map(|()| {
        known.is_requested = true;
        assert_eq!(known.order_due("ca", 0), 0);
        known.record_failure("ca", &failure, 0);
        known.is_requested = false;
        known.order_due("ca", 0)
    });
    assert_eq!(waits, [60, 300, 900, 3600, 3600, 3600]);
    assert_eq!(known.record_failure("ca", &failure, 0).until, 7200);
}

#[test]
fn new_settings_end_no_wait_that_the_authority_requires() {
    for (failure, digest, expected) in [
        (failure(Refusal, None), "old", [60, 300, 900, 3600, 7200]),
        (failure(Refusal, None), "new", [0; 5]),
        (failure(Delay, Some(99)), "new", [100; 5]),
        (AcmeFailure::validation(None), "new", [0, 0, 0, 0, 3600]),
    ] {
        let mut known = NameState::default();
        let waits = [(); 5].map(|()| {
            let wait = known.record_failure("ca", &failure, 0);
            wait.settings = Some("old".into());
            wait.follow_settings(digest);
            known.order_due("ca", 0)
        });
        assert_eq!(waits, expected, "{failure:?}");
    }
}

#[test]
fn a_useless_certificate_has_one_early_retry_and_leaves_those_of_validations() {
    let mut known = NameState::default();
    let (useless, invalid) = (
        failure(Refusal, None).at(Issued),
        AcmeFailure::validation(None),
    );
    let failures = [&useless, &useless, &invalid, &invalid];
    let waits = failures.map(|it| known.record_failure("ca", it, 0).until);
    assert_eq!(waits, [60, 3600, 60, 300]);
}

#[test]
fn only_new_orders_slow_the_retries() {
    for (stage, late_wait, new_orders) in
        [(Account, 60, 0), (StoredOrder, 60, 0), (NewOrder, 600, 100)]
    {
        let mut known = NameState::default();
        let outage = failure(Outage, None).at(stage);
        let waits = [(); 100].map(|()| known.record_failure("ca", &outage, 0).until);
        let expected = [&[2, 4, 8, 16, 32][..], &[60; 15], &[late_wait; 80]].concat();
        assert_eq!(waits[..], expected, "{stage:?}");
        let wait = known.record_failure("ca", &outage.at(StoredOrder), 0);
        assert_eq!((wait.until, wait.new_orders), (60, new_orders), "{stage:?}");
    }
}

#[test]
fn only_failed_new_orders_drop_replaces() {
    for (stage, attempts, expected) in [
        (Account, 100, true),
        (StoredOrder, 100, true),
        (NewOrder, 19, true),
        (NewOrder, 20, false),
    ] {
        let mut known = certified();
        suggest(&mut known.certificate.as_mut().unwrap().renewal);
        for _ in 0..attempts {
            known.record_failure("ca", &failure(Outage, None).at(stage), 0);
        }
        assert_eq!(
            known.replaces("ca").is_some(),
            expected,
            "{stage:?} {attempts}"
        );
    }
}

#[test]
fn many_names_take_turns_in_an_outage() {
    let names = (0..4096).map(|index| (format!("{index:04}"), NameState::default()));
    let mut names = BTreeMap::from_iter(names);
    let mut pauses = AuthorityPauses::default();
    let (mut now, mut attempts) = (0, 0);
    while now < 3600 {
        let (start, _, name) = next(&names, &pauses, "ca", now).unwrap();
        assert_eq!(name, format!("{attempts:04}"));
        let (name, failure) = (name.to_owned(), failure(Outage, None));
        (now, attempts) = (start, attempts + 1);
        let known = names.get_mut(&name).unwrap();
        known.record_failure("ca", &failure, now);
        pauses.record_order(Some(&failure), now);
    }
    assert_eq!(attempts, 65);
    // The results of orders that were open before the outage.
    let until = pauses.all_until;
    pauses.record_order(Some(&failure(Outage, None)), now + 1);
    pauses.record_order(None, now);
    assert_eq!(next(&names, &pauses, "ca", now).unwrap().0, until);
    pauses.record_order(None, until);
    assert_eq!(
        next(&names, &pauses, "ca", until),
        Some((until, Order, "0065"))
    );
}

#[test]
fn finalized_orders_outlast_failures() {
    for (key, kind, expected) in [
        (None, Refusal, 0),
        (None, Outage, 100),
        (None, Limit, 100),
        (Some("key"), Refusal, 10),
        (Some("key"), Outage, 100),
        (Some("key"), Delay, 100),
    ] {
        let mut known = NameState {
            order: order(None, key),
            ..NameState::default()
        };
        let survived = (0..100).take_while(|_| {
            let failure = failure(kind, None).at(StoredOrder);
            let until = known.record_failure("ca", &failure, 0).until;
            assert!(until <= 60 || kind == Limit);
            known.order.is_some()
        });
        assert_eq!(survived.count(), expected, "{key:?} {kind:?}");
    }
}

#[test]
fn old_orders_that_fail_are_replaced() {
    for (key, kind, stage, age, is_kept, wait) in [
        (Some("key"), Outage, StoredOrder, 6 * 3600 - 1, true, 2),
        (Some("key"), Outage, StoredOrder, 6 * 3600, false, 2),
        (Some("key"), Outage, StoredOrder, -DAY, false, 2),
        (Some("key"), Outage, Account, DAY, true, 2),
        (Some("key"), Delay, StoredOrder, DAY, false, 2),
        (Some("key"), Refusal, StoredOrder, DAY, false, 2),
        (None, Outage, StoredOrder, DAY, false, 2),
        (None, Refusal, StoredOrder, DAY, false, 60),
    ] {
        let mut known = NameState {
            order: order(None, key),
            ..NameState::default()
        };
        let failure = failure(kind, None).at(stage);
        let until = known.record_failure("ca", &failure, age).until;
        let found = (known.order.is_some(), until - age);
        assert_eq!(found, (is_kept, wait), "{key:?} {failure:?} {age}");
    }
}

#[test]
fn refused_downloads_cause_no_loop_of_orders() {
    let mut known = NameState::default();
    for expected in [60, 3600, 7200] {
        known.order = order(None, Some("key"));
        for stage in [NewOrder].into_iter().chain([StoredOrder; 10]) {
            known.record_failure("ca", &failure(Refusal, None).at(stage), 0);
        }
        assert!(known.order.is_none());
        assert_eq!(known.wait.as_ref().unwrap().until, expected);
    }
}

#[test]
fn certificates_of_peers_cause_no_loop_of_orders() {
    for (now, is_revoked, due) in [
        (DAY, false, 60 * DAY),
        (DAY, true, DAY + 3600),
        (70 * DAY, false, 70 * DAY + 60),
    ] {
        let mut known = NameState::default();
        known.record_failure("ca", &failure(Refusal, None), now);
        known.adopt(certified().certificate.unwrap(), now);
        if is_revoked {
            suggest(&mut known.certificate.as_mut().unwrap().renewal);
        }
        assert_eq!(known.order_due("ca", now), due);
    }
}

#[test]
fn only_current_orders_are_resumed() {
    let mut known = certified();
    known.order = order(known.serial(), Some("key"));
    assert_eq!(known.order_due("ca", DAY), 0);
    assert!(known.resumable_order("another").is_none());
    known.order = order(Some("01"), Some("key"));
    assert_eq!(known.order_due("ca", DAY), 60 * DAY);
}

#[test]
fn waits_of_another_directory_or_a_wrong_clock_are_ignored() {
    let mut known = NameState::default();
    known.record_failure("ca", &failure(Refusal, None), 9 * DAY);
    assert_eq!(known.order_due("ca", 9 * DAY), 9 * DAY + 60);
    assert_eq!(known.order_due("another", 9 * DAY), 0);
    assert_eq!(known.order_due("ca", DAY), 0);
}

#[test]
fn failed_queries_delay_no_order() {
    let names = BTreeMap::from([("a".to_owned(), certified())]);
    for (directory, now, failed_queries, delay, task) in [
        ("ca", DAY, 0, 0, QueryRenewal),
        ("ca", DAY, 2, 120, QueryRenewal),
        ("ca", DAY, 50, 3600, QueryRenewal),
        ("ca", 61 * DAY, 0, 0, QueryRenewal),
        ("ca", 61 * DAY, 1, 0, Order),
        ("ca", 91 * DAY, 0, 0, Order),
        ("another", DAY, 0, 0, Order),
    ] {
        let mut pauses = AuthorityPauses::default();
        for _ in 0..failed_queries {
            pauses.record_query(Some(&failure(Outage, None)), now);
        }
        let expected = Some((now + delay, task, "a"));
        assert_eq!(next(&names, &pauses, directory, now), expected);
    }
}
