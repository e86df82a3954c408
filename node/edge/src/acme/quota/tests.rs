//! Which names take a place, and which wait for one.

use super::*;
use crate::acme::failure::AcmeFailure;
use crate::acme::schedule::tests::{certified, order};
use crate::acme::schedule::{AcmeTask, AuthorityPauses, next};

const DAY: i64 = 86_400;

/// Valid from day 0 to day 90.
fn issued(demand: Demand) -> NameState {
    NameState {
        demand,
        ..certified()
    }
}

fn fresh(demand: Demand) -> NameState {
    NameState {
        demand,
        ..NameState::default()
    }
}

fn failed(at: i64) -> NameState {
    let mut known = fresh(Demand::Absent);
    known.record_failure("ca", &AcmeFailure::validation(None), at);
    known
}

fn set(names: &[&str]) -> BTreeSet<String> {
    names.iter().map(|it| (*it).to_owned()).collect()
}

#[test]
fn a_name_takes_a_place_for_a_week_unless_its_order_fails() {
    let mut renewed = issued(Demand::Absent);
    let certificate = renewed.certificate.as_mut().unwrap();
    certificate.file.first_issued_at = Some(-60 * DAY);
    let [mut open, mut configured] = [failed(0), failed(0)];
    (open.order, configured.demand) = (order(None, None), Demand::Configured);
    for (index, (other, now, is_admitted)) in [
        (issued(Demand::Absent), 7 * DAY - 1, false),
        (issued(Demand::Absent), 7 * DAY, true),
        (issued(Demand::Absent), -30 * DAY, false),
        (issued(Demand::Configured), DAY, false),
        (fresh(Demand::Configured), DAY, false),
        (fresh(Demand::Absent), DAY, true),
        (renewed, DAY, true),
        (failed(0), 0, true),
        (configured, 0, true),
        (open, DAY, false),
    ]
    .into_iter()
    .enumerate()
    {
        let names = BTreeMap::from([("www.example.com".to_owned(), other)]);
        let announced = set(&["a.share.example.com", "a.share.example.org"]);
        let quotas = Quotas::new(&names, &announced, 1, "ca", now);
        let admitted = quotas.admitted.contains("a.share.example.com");
        assert_eq!(admitted, is_admitted, "{index}");
        assert_eq!(quotas.waiting.len(), usize::from(!is_admitted), "{index}");
        assert!(quotas.admitted.contains("a.share.example.org"), "{index}");
    }
}

#[test]
fn a_full_domain_renews_but_orders_nothing_new() {
    let names = BTreeMap::from([
        ("a.x.test".to_owned(), failed(0)),
        ("b.x.test".to_owned(), issued(Demand::Announced)),
        ("c.x.test".to_owned(), issued(Demand::Announced)),
        ("gone.x.test".to_owned(), issued(Demand::Announced)),
    ]);
    let announced = set(&["a.x.test", "b.x.test", "c.x.test", "d.x.test"]);
    for (places, directory, expected) in [
        (1, "ca", &["b.x.test", "c.x.test"][..]),
        (4, "ca", &["a.x.test", "b.x.test", "c.x.test", "d.x.test"]),
        // The names are new to another authority.
        (1, "production", &["a.x.test", "b.x.test"]),
    ] {
        let quotas = Quotas::new(&names, &announced, places, directory, DAY);
        assert_eq!(quotas.admitted, set(expected), "{places} {directory}");
    }
}

#[test]
fn limits_are_reported_before_they_are_reached() {
    let report = |count: usize, places| {
        let announced = (0..count).map(|it| format!("{it:05}.x.test")).collect();
        let quotas = Quotas::new(&BTreeMap::new(), &announced, places, "ca", 0);
        let problems = quotas.problems(["*.x.test", "*.a.x.test", "*.y.test"].into_iter());
        let texts = Vec::from_iter(problems.into_iter().map(|it| it.what));
        (quotas.admitted.len(), texts.join("\n"))
    };
    assert_eq!(report(31, 40), (31, String::new()));
    let near = "32 of the 40 new names that ACME may order in a week are used in x.test";
    assert_eq!(report(32, 40), (32, near.to_owned()));
    let (admitted, text) = report(10_000, 40);
    assert_eq!(admitted, 40);
    assert!(text.ends_with("so 00040.x.test and 9959 more wait for their certificates"));
    let full = "the proxy has 4096 of at most 4096 names with acme_on_demand";
    assert_eq!(report(10_000, 100_000), (4096, full.to_owned()));
}

#[test]
fn a_name_is_forgotten_after_its_certificate_and_its_place() {
    for (known, now, expected) in [
        (issued(Demand::Absent), 90 * DAY, false),
        (issued(Demand::Absent), 90 * DAY + 1, true),
        (failed(0), DAY, false),
        (failed(0), DAY + 1, true),
        (fresh(Demand::Absent), 0, true),
    ] {
        assert_eq!(is_obsolete(&known, "ca", now, now), expected, "{now}");
    }
    assert!(!is_obsolete(&issued(Demand::Absent), "ca", 900 * DAY, DAY));
}

#[test]
fn configured_names_are_renewed_first_and_absent_ones_never() {
    let mut names = BTreeMap::from([
        ("absent".to_owned(), issued(Demand::Absent)),
        ("new".to_owned(), fresh(Demand::New)),
        ("site".to_owned(), issued(Demand::Configured)),
    ]);
    let (pauses, now) = (AuthorityPauses::default(), 61 * DAY);
    let site = names.get_mut("site").unwrap();
    site.certificate.as_mut().unwrap().renewal.next_query = now + 1;
    for name in ["site", "new"] {
        let expected = Some((now, AcmeTask::Order, name));
        assert_eq!(next(&names, &pauses, "ca", now), expected);
        names.remove(name);
    }
    assert_eq!(next(&names, &pauses, "ca", now), None);
}

#[test]
fn only_a_valid_certificate_of_the_same_authority_is_continued() {
    for (directory, now, expected) in [("ca", DAY, -5), ("ca", 91 * DAY, 0), ("other", DAY, 0)] {
        let mut known = certified();
        let mut new = known.certificate.clone().unwrap();
        known.certificate.as_mut().unwrap().file.first_issued_at = Some(-5);
        new.file.directory = directory.into();
        assert_eq!(known.replace(new, now).first_issued_at(), expected);
    }
}

#[test]
fn a_deferred_new_name_precedes_the_queries_after_a_start() {
    let mut new = fresh(Demand::New);
    new.deferred_until = 5;
    let names = BTreeMap::from([
        ("a".to_owned(), issued(Demand::Configured)),
        ("new".to_owned(), new),
    ]);
    let task = next(&names, &AuthorityPauses::default(), "ca", 10);
    assert_eq!(task, Some((10, AcmeTask::Order, "new")));
}

#[test]
fn failing_new_names_leave_orders_for_configured_ones() {
    for (failures, demand, start) in [
        (49, Demand::New, 0),
        (50, Demand::New, 60),
        (500, Demand::New, 60),
        (500, Demand::Configured, 0),
    ] {
        let mut names = BTreeMap::from_iter((0..failures).map(|it| (format!("{it}"), failed(0))));
        names.insert("a".to_owned(), fresh(demand));
        let task = next(&names, &AuthorityPauses::new(&names, 0), "ca", 0);
        assert_eq!(task, Some((start, AcmeTask::Order, "a")));
    }
}
