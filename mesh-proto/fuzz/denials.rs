//! Fuzzes the exchange of deny lists, and the status that announces a list.

use mesh_proto::denials::{DenialList, RecordId, Rules, Scope, Statement};
use mesh_proto::wire::Members;
use mesh_proto::wire::denials::DenialFrame;

use super::frames;

/// A signed record is a statement in JSON. Its signature is valid unless it begins with a space.
struct PlainRules;

impl Rules for PlainRules {
    /// FNV-1a, with the bytes swapped, so that short inputs reach all buckets.
    fn hash(&self, bytes: &[u8]) -> u128 {
        let step =
            |hash: u128, byte: &u8| (hash ^ u128::from(*byte)).wrapping_mul((1 << 88) + 0x13b);
        bytes.iter().fold(1, step).swap_bytes()
    }

    fn allows_unsigned(&self, entry: &str) -> bool {
        !entry.starts_with("proxy:")
    }

    fn read(&self, signed: &[u8]) -> Option<(RecordId, Statement)> {
        Some((self.hash(signed), serde_json::from_slice(signed).ok()?))
    }

    fn is_trusted(&self, signed: &[u8]) -> bool {
        !signed.starts_with(b" ")
    }
}

/// The frames of an exchange, applied to a list. The answer to a summary stays within its scope, and the digests change
/// exactly if a record is new.
pub(crate) fn denials(data: &[u8]) {
    let mut list = DenialList::default();
    for frame in frames::<DenialFrame>(data) {
        match frame {
            DenialFrame::Summary { summary, .. } => {
                for bucket in list.buckets_to_send(&summary, Scope::All, &PlainRules) {
                    let records = list.bucket(bucket);
                    assert!(!records.is_empty(), "an empty bucket is sent");
                    assert!(records.iter().all(|record| record.scope() <= summary.scope));
                }
            }
            DenialFrame::Record(record) => {
                let before = list.digests(Scope::All, &PlainRules);
                let is_new = list.insert(record, &PlainRules) == Ok(true);
                assert_eq!(list.digests(Scope::All, &PlainRules) != before, is_new);
            }
            DenialFrame::End => {}
        }
    }
    for denial in list.signed_denials() {
        assert!(!list.is_lifted(denial.signed_id(|bytes| PlainRules.hash(bytes))));
    }
    for denial in list.unsigned_denials() {
        assert!(!list.is_lifted(denial.id(|bytes| PlainRules.hash(bytes))));
    }
}

/// The value of the tag with a status: a status that can be read is written as the bytes with which the value begins.
pub(crate) fn denial_status(data: &[u8]) {
    let members = |ext| Members {
        members: Vec::new(),
        agent_connection_count: None,
        reconnect_spread_ms: 0,
        ext,
    };
    if let Some(status) = members(vec![(8, data.to_vec())]).denial_status() {
        let written = members(Vec::new()).with_denial_status(status);
        assert_eq!(written.denial_status(), Some(status));
        assert!(written.ext.iter().all(|(_, value)| data.starts_with(value)));
    }
}
