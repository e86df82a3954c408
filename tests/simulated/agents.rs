//! How agents find and keep their proxies: load balancers, losses, rollouts and mass reconnects. Also their own dials,
//! and their shutdown.

mod balancers;
mod churn;
mod dials;
mod discovery;
mod herd;
mod idle;
mod large_fleets;
mod leases;
mod leaving;
mod losses;
mod metadata;
mod offline;
mod problems;
mod rebalance;
mod reconnects;
mod refresh;
mod releases;
mod remembered;
mod rollouts;
pub(crate) mod support;
mod zones;
