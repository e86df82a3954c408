//! `cargo +nightly fuzz run user`, from `mesh-proto/`. The target is defined in `mesh_proto::fuzzing`.
#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| mesh_proto::fuzzing::user(data));
