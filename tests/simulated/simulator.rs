//! The simulator itself, and fleets in it.

mod agents_leaving;
mod dials;
mod drains;
mod fleet;
mod measure;
mod network;
mod reuse;
mod sockets;
mod traffic;
pub(crate) mod users;
mod users_certificates;
mod users_detours;
mod users_first_dial;
mod users_isolated;
mod users_leaving;
mod users_near;
