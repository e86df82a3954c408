//! Values that prove the knowledge of a token to one host name. They do not reveal the token, and every proxy that has
//! the token accepts them.

use aws_lc_rs::hmac;
use data_encoding::BASE64URL_NOPAD;
use mesh_proto::name::TokenName;

use super::{Digest, TokenTable, digest_of};

/// A proof begins with this many bytes of the token's digest, by which the table finds it.
const HINT_BYTES: usize = 4;

impl TokenTable {
    /// Returns the proof of `token` for `host`.
    #[doc(hidden)]
    pub fn proof(token: &[u8], host: &str) -> String {
        let digest = digest_of(token);
        let tag = hmac::sign(&key(&digest), host.as_bytes());
        BASE64URL_NOPAD.encode(&[&digest[..HINT_BYTES], tag.as_ref()].concat())
    }

    /// Returns the digest and the name of the token whose proof for `host` this is.
    #[doc(hidden)]
    pub fn matches_proof(&self, proof: &[u8], host: &str) -> Option<(Digest, &TokenName)> {
        let proof = BASE64URL_NOPAD.decode(proof).ok()?;
        let (hint, tag) = proof.split_at_checked(HINT_BYTES)?;
        let mut first = Digest::default();
        first[..HINT_BYTES].copy_from_slice(hint);
        self.by_digest
            .range(first..)
            .take_while(|(digest, _)| digest.starts_with(hint))
            .find(|(digest, _)| hmac::verify(&key(digest), host.as_bytes(), tag).is_ok())
            .map(|(digest, name)| (*digest, name))
    }
}

fn key(digest: &Digest) -> hmac::Key {
    hmac::Key::new(hmac::HMAC_SHA256, digest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_proof_holds_for_one_token_and_one_host() {
        let table = TokenTable::from_text("a:0123456789abcdef\nb:fedcba9876543210\n").unwrap();
        let name = |proof: &str, host| {
            table
                .matches_proof(proof.as_bytes(), host)
                .map(|(_, name)| name.as_str())
        };
        let proof = TokenTable::proof(b"fedcba9876543210", "shop");
        assert_eq!(name(&proof, "shop"), Some("b"));
        assert_eq!(name(&proof, "blog"), None);
        assert_eq!(
            name(&TokenTable::proof(b"a-removed-token-0", "shop"), "shop"),
            None
        );
        assert!((0..proof.len()).all(|end| name(&proof[..end], "shop").is_none()));
        assert_eq!(table.matches(proof.as_bytes()), None);
    }
}
