//! Real nodes on a simulated network, in virtual time.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod agents;
mod bad_mesh;
mod clusters;
mod explore;
mod failover;
mod large_fleet;
mod mesh;
mod quic;
mod renewal;
mod resume;
mod simulator;
mod sites;
mod streams;
mod users;
mod websocket;
mod week;

use mesh_os::host::Allocator;

/// The allocator of the binary, with which the scenarios take less CPU time.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;
