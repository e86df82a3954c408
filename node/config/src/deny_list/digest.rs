//! The digest by which a proxy of version 0.6.0 compares deny lists. Its input is part of the protocol, and must not change.

use data_encoding::HEXLOWER;

use super::{DenyEntry, DenyList};
use crate::secret::{Digest, digest_of};

impl DenyList {
    /// Returns the SHA-256 hash of the entries' canonical lines, sorted by their bytes.
    pub fn digest(&self) -> Digest {
        let mut lines: Vec<String> = self.all().into_iter().map(canonical_line).collect();
        lines.sort();
        digest_of(lines.concat().as_bytes())
    }
}

fn canonical_line(entry: &DenyEntry) -> String {
    match entry {
        DenyEntry::Identity(who) => format!("{who}\n"),
        DenyEntry::IssuedBefore(who, time) => format!("{who} issued-before {time}\n"),
        DenyEntry::Serial(number) => format!("serial {}\n", HEXLOWER.encode(number)),
        DenyEntry::EnrolledBy(number) => format!("enrolled-by {}\n", HEXLOWER.encode(number)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest(lines: &[&str]) -> String {
        let own = "example.com".parse().unwrap();
        let mut list = DenyList::default();
        let entries = lines.iter().map(|line| DenyEntry::parse(line, &own));
        list.entries.extend(entries.map(Result::unwrap));
        HEXLOWER.encode(&list.digest())
    }

    /// The values are those of `sha256sum` for the canonical lines.
    #[test]
    fn digests_are_pinned_and_ignore_order_and_spelling() {
        assert_eq!(
            digest(&[]),
            "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855"
        );
        let alice = "user:alice issued-before 2026-12-20T10:00:00Z";
        for lines in [
            &["agent:a1", alice, "serial 8f:0a"][..],
            &["serial 008F0A", alice, "spiffe://example.com/agent/a1"],
            &[alice, "agent:a1", "serial   8f0a", "agent:a1"],
        ] {
            assert_eq!(
                digest(lines),
                "0f3cef47009023ac45f950f2c5608086d148e869a128d07afcf277b88b19ed1a",
                "{lines:?}"
            );
        }
    }
}
