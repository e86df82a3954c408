//! The main job of the mesh, with the real binary. `cargo test` runs these, so they are few and quick.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod clusters;
mod demo;
mod rolling;
mod streams;
