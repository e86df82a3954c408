//! curl through the real binary.

mod requests;
mod transfers;

const MIB: u64 = 1 << 20;
