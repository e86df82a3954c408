//! Tests of config files and documents against the library.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod chart;
#[allow(deprecated, reason = "checks the released fields of `Loaded`")]
mod config;
mod documented;
mod documents;
mod examples;
mod layout;
mod library;
mod metric_tables;
mod profiles;
#[allow(deprecated, reason = "checks the released fields of `Loaded`")]
mod saved;
#[allow(deprecated, reason = "checks the released fields of `Loaded`")]
mod transport;
