//! Simulates a fleet: real proxies and agents run in virtual time, on a network in memory.
//!
//! ```
//! use std::time::Duration;
//!
//! use mesh_harness::sim::Fleet;
//!
//! mesh_harness::sim::run("example", async |world| {
//!     let Fleet { proxies, agents, .. } = Fleet::builder(2, 3).connected(2).start(world).await?;
//!     world.net().cut(agents[0], proxies[1]);
//!     world.until("one connection has failed", |w| w.connections(agents[0]) == 1).await?;
//!     world.net().heal_all();
//!     world.until("the agent has reconnected", |w| w.all_hold(&agents, 2)).await
//! })?;
//! # Ok::<(), mesh_harness::sim::Error>(())
//! ```
//!
//! All randomness comes from one seed. If a scenario fails, it prints the command that repeats it with the same seed.
//! The packets and their virtual times are then the same, which [`SimNet::trace_hash`] shows.
//!
//! | file | content |
//! |---|---|
//! | `run.rs` | the runtime with virtual time, and the seeds |
//! | `fleet.rs` | the builder of a fleet |
//! | `world.rs` | single nodes: start, kill, restart, freeze; waiting for a condition |
//! | `world/plans.rs` | the settings of a node before it starts |
//! | `world/traffic.rs` | services, connections, dials |
//! | `control.rs` | the methods with which a scenario controls the network |
//! | `network.rs`, `network/` | the network interface for nodes |
//! | `state.rs` | hosts, routes, and packets in transit |
//! | `link.rs` | latency, jitter, loss, reordering, bandwidth |
//! | `profile.rs` | links as agents have them, such as a radio link or a home line |
//! | `datagram.rs`, `tcp.rs`, `tcp/` | UDP and TCP |
//! | `nat.rs`, `balancer.rs`, `dns.rs` | NATs, load balancers, DNS |
//! | `clock.rs` | wall clocks, which may be wrong |
//! | `services.rs` | targets for agents |
//! | `trace.rs` | the record of all packets |
//!
//! Virtual time advances in steps of a millisecond, as tokio's timers do: when all tasks wait, it jumps to the next
//! timer. Limits of the simulation:
//!
//! - A frozen host neither sends nor receives packets, but its own timers continue. Only its log shows the difference.
//! - Keys and certificates come from the system's randomness, and wall clocks start at the machine's time. Traces repeat
//!   nevertheless, because handshakes always have the same length and payloads are not hashed.
//! - Admin and metrics listeners would be real sockets. Leave `admin` and `metrics` out of simulated configs, and use
//!   [`World::metrics`].

mod balancer;
mod clock;
mod config;
mod control;
mod datagram;
mod dns;
mod fleet;
mod link;
mod nat;
mod network;
mod profile;
mod run;
mod services;
mod state;
mod tcp;
mod trace;
mod world;

pub use anyhow::Error;
pub use balancer::Balancing;
pub use config::settings;
pub use dns::Answer;
pub use fleet::{Fleet, FleetBuilder};
pub use link::{Arrivals, Bandwidth, HEADER_BYTES, Link, LinkState};
pub use nat::{Mapping, NatConfig};
pub use network::{Datagrams, HostNetwork, SimNet};
pub use profile::Profile;
pub use run::{Bounds, measure, run, run_seeded, seeds, seeds_up_to};
pub use services::{Running, Service, Stats, echoes};
pub use state::{BalancerId, HostId, NatId};
pub use trace::{Action, Record, Transport};
pub use world::{AgentPlan, FIRST_EPOCH, NodeId, ProxyPlan, World};
