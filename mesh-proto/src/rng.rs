//! Helpers for seeded random numbers and for hashes. Not for cryptographic use.

use rand_core::Rng as _;
use rand_pcg::Pcg32;

/// Returns a number below `bound`, or 0 if `bound` is 0.
pub(crate) fn below(rng: &mut Pcg32, bound: usize) -> usize {
    let bound = u64::try_from(bound).unwrap_or(u64::MAX).max(1);
    usize::try_from(rng.next_u64() % bound).unwrap_or_default()
}

/// The finalizer of SplitMix64: each bit of the input affects all bits of the output.
pub(crate) fn mix(mut value: u64) -> u64 {
    value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}
