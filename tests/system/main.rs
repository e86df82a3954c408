//! Tests that need installed programs or root. `tests/run --system` installs the programs.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod admin_accounts;
mod agents;
mod api_document;
mod clusters;
mod config_schema;
mod cost;
mod develop;
mod forward;
mod guides;
mod hung_disk;
mod login;
mod memory_limit;
mod monitoring;
mod packages;
mod page;
mod ports;
mod readme;
#[cfg_attr(
    not(feature = "release"),
    expect(dead_code, reason = "tests/release/run runs these")
)]
mod release;
mod renewal;
mod resume;
mod runner;
mod sites;
mod socks;
mod state_directory;
mod store;
mod streams;
mod udp;
mod websocket;
mod week;
