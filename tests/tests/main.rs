//! The end-to-end tests are one executable, because linking the whole product takes long. Each module has one subject.
//!
//! A test may rely neither on a process of its own nor on other tests in its process: `cargo test` runs all tests in
//! one process, and cargo-nextest runs each test in its own.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod agents;
mod bad_mesh;
mod clusters;
mod command_line;
mod cost;
mod develop;
mod explore;
mod failover;
mod grants;
mod hazards;
mod http_bad_input;
mod large;
mod login;
mod mesh;
mod packages;
mod page;
mod ports;
mod readme;
mod real_clusters;
mod real_curl;
mod real_forward;
mod real_iperf;
mod real_mesh;
mod real_network;
mod real_nginx;
mod real_prometheus;
mod real_resume;
mod real_ssh;
#[cfg_attr(
    not(feature = "release"),
    expect(dead_code, reason = "tests/release runs these")
)]
mod release;
mod reload;
mod renewal;
mod resume;
mod signer;
mod sim;
mod sites;
mod socks;
mod store;
mod streams;
mod trust;
mod tunnels;
mod udp;
mod websocket;
mod wire;
