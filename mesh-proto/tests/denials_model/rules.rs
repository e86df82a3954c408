//! Toy cryptography, and the records that a node sends and saves.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::RangeInclusive;

use mesh_proto::denials::{Denial, DenialList, Record, RecordId, Rules, Scope, Statement, Summary};

/// A signed record has a byte of padding, a signature of 16 bytes, the number of its CA, and the statement in JSON.
pub(super) const SIGNED_BYTES_START: usize = 17;

/// Trusts the CAs with these numbers.
#[derive(Clone, PartialEq)]
pub(super) struct ToyRules(pub(super) RangeInclusive<u8>);

impl Rules for ToyRules {
    fn hash(&self, bytes: &[u8]) -> u128 {
        hash(bytes)
    }

    fn allows_unsigned(&self, entry: &str) -> bool {
        !entry.starts_with("proxy:")
    }

    fn read(&self, signed: &[u8]) -> Option<(RecordId, Statement)> {
        let content = signed.get(SIGNED_BYTES_START..)?;
        let statement = serde_json::from_slice(content.get(1..)?).ok()?;
        Some((hash(content), statement))
    }

    fn is_trusted(&self, signed: &[u8]) -> bool {
        let (head, content) = signed.split_at(SIGNED_BYTES_START);
        self.0.contains(&content[0]) && head[1..] == hash(content).to_be_bytes()
    }
}

pub(super) fn hash(bytes: &[u8]) -> u128 {
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    let high = hasher.finish();
    high.hash(&mut hasher);
    u128::from(high) << 64 | u128::from(hasher.finish())
}

pub(super) fn denial(entry: &str, nonce: u64) -> Denial {
    Denial::new(entry.to_owned(), nonce, "")
}

pub(super) fn sign(ca: u8, statement: &Statement) -> Vec<u8> {
    let content = [vec![ca], serde_json::to_vec(statement).unwrap()].concat();
    [&[0][..], &hash(&content).to_be_bytes(), &content].concat()
}

/// Returns the records with which `list` answers a summary.
pub(super) fn answer(
    list: &mut DenialList,
    theirs: &Summary,
    scope: Scope,
    rules: &ToyRules,
) -> Vec<Record> {
    let buckets = list.buckets_to_send(theirs, scope, rules).into_iter();
    buckets.flat_map(|bucket| list.bucket(bucket)).collect()
}

/// Returns the records in the order of a node's file.
pub(super) fn save(list: &DenialList) -> Vec<Record> {
    let signed = list
        .signed_records()
        .map(<[u8]>::to_vec)
        .map(Record::Signed);
    let unsigned = list.unsigned_denials().cloned().map(Record::Unsigned);
    signed.chain(unsigned).collect()
}
