//! The registry of fuzz targets, in which the other crates enter theirs. Only `tests/fuzz/run` compiles it.

pub use inventory;

/// A target that another crate of the workspace registers.
#[derive(Clone, Copy)]
pub struct FuzzTarget {
    /// The argument of `tests/fuzz/run`.
    pub name: &'static str,
    /// Returns the initial corpus.
    pub seeds: fn() -> Vec<Vec<u8>>,
    /// The body; the argument is one input.
    pub run: fn(&[u8]),
}

inventory::collect!(FuzzTarget);
