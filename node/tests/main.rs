//! Tests of config files and documents against the library.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod config;
mod documents;
mod released;
mod saved;
mod transport;
