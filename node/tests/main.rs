//! Tests of config files and documents against the library.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod chart;
mod config;
mod documented;
mod documents;
mod examples;
mod layout;
mod library;
mod metric_tables;
mod profiles;
mod saved;
mod transport;
