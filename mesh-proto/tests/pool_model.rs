//! Simulates fleets of agents' pools in virtual time, and counts connection attempts and connections.

mod faults;
mod fleet;
mod leases;
mod mesh;
mod rebalance;
mod rollout;
mod world;
mod zones;
