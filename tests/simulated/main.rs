//! Real nodes on a simulated network, in virtual time.

#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

mod agents;
mod bad_mesh;
mod clusters;
mod explore;
mod failover;
mod hazards;
mod large;
mod mesh;
mod renewal;
mod resume;
mod sim;
mod sites;
mod websocket;
mod week;

use mesh_os::host::Allocator;

/// The allocator of the binary, with which the scenarios take less CPU time.
#[global_allocator]
static ALLOCATOR: Allocator = Allocator;
