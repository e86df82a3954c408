//! Connection ids that their proxy recognizes, even after a restart.
//!
//! A proxy sends a stateless reset only for packets of its own earlier connections. It recognizes them by the id,
//! which consists of a random part and a tag: a MAC of the random part under a key that is kept in `state_dir`. The
//! first byte identifies the shard, so that the kernel can select the socket of that shard. With several shards,
//! the second byte distinguishes the id from the random bytes of a stateless reset.

use aws_lc_rs::hmac;
use quinn_proto::{ConnectionId, ConnectionIdGenerator, InvalidCid};
use rand::Rng as _;
use rand::rngs::StdRng;

/// Length of the random part, in bytes.
const NONCE_BYTES: usize = 5;

/// Length of the tag, in bytes. One in 16 million foreign ids passes the check, which costs one stateless reset that
/// the receiver ignores.
const TAG_BYTES: usize = 3;

/// One of the endpoints that listen on one address.
#[derive(Debug, Clone, Copy)]
pub struct Shard {
    /// Index of the endpoint, from 0, in the order in which they are bound.
    pub number: u8,
    /// Number of endpoints, at least 1.
    pub of: u8,
}

impl Shard {
    /// The only endpoint of its address.
    pub const ALONE: Self = Self { number: 0, of: 1 };

    /// Derives the first byte of an id of this shard from a random byte.
    fn first_byte(self, random: u8) -> u8 {
        let rest = random % self.of;
        // Keeps the result within a byte for each shard.
        let base = (random - rest).min(u8::MAX - self.of + 1);
        base - base % self.of + self.number
    }

    fn owns(self, id: &[u8]) -> bool {
        // An id without the mark is from before a restart, with one shard.
        matches!(*id, [first, second, ..]
            if first % self.of == self.number || (self.number == 0 && second != mark(first)))
    }
}

/// Returns the second byte of an id of one of several shards.
pub(crate) fn mark(first_byte: u8) -> u8 {
    first_byte ^ 0xa5
}

/// Generates and validates connection ids.
pub(super) struct SignedConnectionIds {
    key: hmac::Key,
    shard: Shard,
    rng: StdRng,
}

impl SignedConnectionIds {
    pub(super) fn new(key: u64, shard: Shard, rng: StdRng) -> Self {
        let key = hmac::Key::new(hmac::HMAC_SHA256, &key.to_be_bytes());
        Self { key, shard, rng }
    }

    fn tag(&self, nonce: &[u8]) -> [u8; TAG_BYTES] {
        let mut tag = [0; TAG_BYTES];
        tag.copy_from_slice(&hmac::sign(&self.key, nonce).as_ref()[..TAG_BYTES]);
        tag
    }
}

impl ConnectionIdGenerator for SignedConnectionIds {
    fn generate_cid(&mut self) -> ConnectionId {
        let mut id = [0; NONCE_BYTES + TAG_BYTES];
        self.rng.fill_bytes(&mut id[..NONCE_BYTES]);
        id[0] = self.shard.first_byte(id[0]);
        if self.shard.of > 1 {
            id[1] = mark(id[0]);
        }
        let tag = self.tag(&id[..NONCE_BYTES]);
        id[NONCE_BYTES..].copy_from_slice(&tag);
        ConnectionId::new(&id)
    }

    /// Rejects ids of other shards, because a reset would end a connection that the other shard may still have.
    fn validate(&self, id: &ConnectionId) -> Result<(), InvalidCid> {
        match id.split_at_checked(NONCE_BYTES) {
            Some((nonce, tag)) if self.shard.owns(nonce) && tag == self.tag(nonce) => Ok(()),
            Some(_) | None => Err(InvalidCid),
        }
    }

    fn cid_len(&self) -> usize {
        NONCE_BYTES + TAG_BYTES
    }

    fn cid_lifetime(&self) -> Option<std::time::Duration> {
        None
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn ids_are_valid_under_their_key_alone() {
        let ids =
            |key, seed| SignedConnectionIds::new(key, Shard::ALONE, StdRng::seed_from_u64(seed));
        let mut before = ids(7, 1);
        let (restarted, foreign) = (ids(7, 2), ids(8, 1));
        for _ in 0..100 {
            let id = before.generate_cid();
            assert!(restarted.validate(&id).is_ok());
            assert!(foreign.validate(&id).is_err());
        }
        assert!(restarted.validate(&ConnectionId::new(&[1; 4])).is_err());
        assert!(restarted.validate(&ConnectionId::new(&[])).is_err());
    }

    /// The shard to which the kernel delivers an old id must answer it with a stateless reset.
    #[test]
    fn ids_are_valid_after_a_restart_with_other_shards() {
        let ids = |number, of| {
            SignedConnectionIds::new(7, Shard { number, of }, StdRng::seed_from_u64(1))
        };
        for (mut before, of) in [(ids(0, 1), 8), (ids(2, 3), 8), (ids(5, 8), 1)] {
            for _ in 0..300 {
                let id = before.generate_cid();
                let number = if id[1] == mark(id[0]) { id[0] % of } else { 0 };
                assert!(ids(number, of).validate(&id).is_ok(), "{id} of {of}");
            }
        }
    }

    #[test]
    fn ids_belong_to_one_shard() {
        for of in [2, 3, 64] {
            let mut all: Vec<_> = (0..of)
                .map(|number| {
                    let seed = StdRng::seed_from_u64(number.into());
                    SignedConnectionIds::new(7, Shard { number, of }, seed)
                })
                .collect();
            for number in 0..usize::from(of) {
                for _ in 0..300 {
                    let id = all[number].generate_cid();
                    let knows = |ids: &SignedConnectionIds| ids.validate(&id).is_ok();
                    let knowing: Vec<_> = (0..all.len()).filter(|at| knows(&all[*at])).collect();
                    assert_eq!(knowing, [number], "{id} of {of}");
                }
            }
        }
    }
}
