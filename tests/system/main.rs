//! Tests that need installed programs or root. `tests/run` provides both.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod api_document;
mod config_schema;
mod cost;
mod develop;
mod guides;
mod hung_disk;
mod login;
mod memory_limit;
mod packages;
mod page;
mod ports;
mod readme;
mod real_clusters;
mod real_curl;
mod real_forward;
mod real_iperf;
mod real_network;
mod real_nginx;
mod real_prometheus;
mod real_resume;
mod real_ssh;
#[cfg_attr(
    not(feature = "release"),
    expect(dead_code, reason = "tests/release/run runs these")
)]
mod release;
mod renewal;
mod signer;
mod sites;
mod socks;
mod state_directory;
mod store;
mod udp;
mod websocket;
mod week;
