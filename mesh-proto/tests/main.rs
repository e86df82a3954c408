//! Tests of the protocol's public API in one executable: frames, rules, and models in simulated meshes.

#![allow(
    clippy::unwrap_used,
    clippy::expect_used,
    clippy::panic,
    clippy::print_stdout
)]

mod corpus;
mod denials_model;
#[path = "../fuzz/targets.rs"]
mod fuzz_targets;
mod golden;
mod grant_model;
mod hostile;
mod membership_model;
mod pool_model;
mod properties;
mod purity;
mod resume_model;
mod routes_model;
mod routes_size;
mod tracker_model;
mod tracker_vectors;
mod tunnel;

/// The number of seeds, cases or the size of a test: `few` by default, `full` with `MESH_TEST_DEPTH=full`.
#[expect(
    clippy::disallowed_methods,
    reason = "the core reads no environment; its tests may"
)]
fn depth<T>(few: T, full: T) -> T {
    match std::env::var("MESH_TEST_DEPTH").as_deref() {
        Ok("full") => full,
        _ => few,
    }
}
