//! The limits of a list, and the cost of an exchange.

use std::sync::LazyLock;

use mesh_proto::denials::{
    DenialList, ORIGIN_BYTES_MAX, Record, RecordError, SIGNED_MAX, Scope, Statement, UNSIGNED_MAX,
};

use super::rules::{ToyRules, answer, denial, hash, sign};

const RULES: ToyRules = ToyRules(0..=0);

/// A list that a stolen proxy has filled.
static FLOODED: LazyLock<DenialList> = LazyLock::new(|| list_of(UNSIGNED_MAX, unsigned));

fn unsigned(nonce: usize) -> Record {
    Record::Unsigned(denial("serial 4f", nonce as u64))
}

fn signed(nonce: usize) -> Record {
    Record::Signed(sign(0, &Statement::Deny(denial("serial 4f", nonce as u64))))
}

fn lifting(nonces: &[u64]) -> Record {
    let denials = nonces.iter().map(|nonce| denial("serial 4f", *nonce));
    let ids = denials.flat_map(|denial| [denial.id(hash), denial.signed_id(hash)]);
    Record::Signed(sign(0, &Statement::Lift(ids.collect())))
}

fn list_of(count: usize, record: fn(usize) -> Record) -> DenialList {
    let mut list = DenialList::default();
    for nonce in 0..count {
        assert_eq!(list.insert(record(nonce), &RULES), Ok(true));
    }
    list
}

#[track_caller]
fn assert_inserts<const N: usize>(
    mut list: DenialList,
    rows: [(Record, Result<bool, RecordError>); N],
) {
    assert!(list.is_full());
    for (row, (record, expected)) in rows.into_iter().enumerate() {
        assert_eq!(list.insert(record, &RULES), expected, "row {row}");
    }
}

#[test]
fn a_flood_leaves_room_for_signed_records_and_a_lifting_frees_room() {
    assert_inserts(
        FLOODED.clone(),
        [
            (unsigned(UNSIGNED_MAX), Err(RecordError::Full)),
            (unsigned(0), Ok(false)),
            (signed(UNSIGNED_MAX), Ok(true)),
            (lifting(&[0]), Ok(true)),
            (unsigned(0), Ok(false)),
            (unsigned(UNSIGNED_MAX), Ok(true)),
            (unsigned(UNSIGNED_MAX + 1), Err(RecordError::Full)),
        ],
    );
}

#[test]
fn a_lifting_frees_room_among_the_signed_records() {
    assert_inserts(
        list_of(SIGNED_MAX, signed),
        [
            (signed(SIGNED_MAX), Err(RecordError::Full)),
            (unsigned(SIGNED_MAX), Ok(true)),
            (lifting(&[u64::MAX]), Err(RecordError::Full)),
            (lifting(&[0, 1]), Ok(true)),
            (signed(SIGNED_MAX), Ok(true)),
            (signed(SIGNED_MAX + 1), Err(RecordError::Full)),
        ],
    );
}

/// A node reads its `tls.deny` before its saved list, which may then no longer fit.
#[test]
fn a_full_list_loses_nothing_to_a_restart_or_a_rotation() {
    let mut list = FLOODED.clone();
    assert!(list.restore(unsigned(UNSIGNED_MAX), &RULES));
    assert_eq!(list.insert(signed(UNSIGNED_MAX + 1), &RULES), Ok(true));
    list.check_signatures(&ToyRules(1..=1));
    assert_eq!(list.unsigned_denials().count(), UNSIGNED_MAX + 2);
    assert_ne!(list.digests(Scope::All, &RULES).unsigned, Some(0));
}

#[test]
fn the_lifting_of_an_unsigned_copy_leaves_the_signed_denial() {
    let of_copy = Statement::Lift(vec![denial("serial 4f", 1).id(hash)]);
    let mut list = DenialList::default();
    for record in [signed(1), unsigned(1), Record::Signed(sign(0, &of_copy))] {
        assert_eq!(list.insert(record, &RULES), Ok(true));
    }
    assert_eq!(list.unsigned_denials().count(), 0);
    assert_eq!(list.signed_denials().count(), 1);
}

#[test]
fn a_limited_store_keeps_signed_denials_and_then_the_oldest() {
    let mut list = list_of(20, unsigned);
    for record in [lifting(&[0]), signed(1_000), signed(100)] {
        assert_eq!(list.insert(record, &RULES), Ok(true));
    }
    let mut expected = vec![signed(100), signed(1_000)];
    expected.extend((1..20).map(unsigned));
    expected.push(lifting(&[0]));
    assert_eq!(list.records_by_importance(), expected);
}

#[test]
fn an_unchanged_list_sends_nothing_and_one_change_sends_one_bucket() {
    let mut old = list_of(2_000, unsigned);
    assert_eq!(old.insert(signed(5_000), &RULES), Ok(true));
    for (change, scope, buckets) in [
        (unsigned(0), Scope::All, 0),
        (unsigned(2_000), Scope::All, 1),
        (unsigned(2_000), Scope::Signed, 0),
        (signed(2_000), Scope::All, 1),
        (signed(2_000), Scope::Signed, 1),
    ] {
        let summary = old.summary(scope, &RULES);
        let mut new = old.clone();
        new.insert(change.clone(), &RULES).unwrap();
        let digests = new.digests(Scope::All, &RULES);
        assert_eq!(digests.matches(old.digests(scope, &RULES)), buckets == 0);
        assert_eq!(
            new.buckets_to_send(&summary, Scope::All, &RULES).len(),
            buckets
        );
        let records = answer(&mut new, &summary, Scope::All, &RULES);
        assert_eq!(records.contains(&change), buckets == 1);
        assert!(records.len() < 30, "{} records", records.len());
    }
}

#[test]
fn an_origin_cannot_add_a_line_or_pose_as_a_comment() {
    for origin in [
        "a\nuser:bob",
        "# signed by",
        &"a".repeat(ORIGIN_BYTES_MAX + 1),
    ] {
        let mut denial = denial("user:alice", 1);
        denial.origin = origin.to_owned();
        let inserted = DenialList::default().insert(Record::Unsigned(denial), &RULES);
        assert_eq!(inserted, Err(RecordError::Invalid));
    }
}
