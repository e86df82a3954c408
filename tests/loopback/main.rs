//! Real nodes on loopback, in this process or from the binary.
//!
//! These tests need neither root nor an installed program.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod clusters;
mod command_line;
mod grants;
mod http_bad_input;
mod mesh;
mod reload;
mod resume;
mod sso;
mod streams;
mod trust;
mod wire;
