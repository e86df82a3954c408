//! How agents find and keep their proxies: load balancers, losses, rollouts and mass reconnects.

mod balancers;
mod churn;
mod discovery;
mod herd;
mod idle;
mod leases;
mod losses;
mod metadata;
mod offline;
mod problems;
mod rebalance;
mod releases;
mod remembered;
mod rollouts;
pub(crate) mod support;
mod zones;
