//! The composition root: starts a node with its settings, reloads it, and shuts it down in order. It also serves
//! health, metrics and the admin API.
//!
//! An embedding program starts its nodes here too, so this crate must not know the process: arguments, signals,
//! threads and the terminal belong to `mesh-cli`.
//!
//! Without the feature `proxy`, it can start only a plain agent: one without the admin API, the signer and developer
//! sessions.

#![allow(
    missing_docs,
    reason = "most items are public only for other crates of the workspace"
)]
#![cfg_attr(
    not(feature = "proxy"),
    allow(dead_code, reason = "only the admin API reads some of a node's state")
)]

pub mod admin;
mod agent;
mod bound;
mod credentials;
mod enrol;
mod log_target;
mod metrics;
mod parts;
#[cfg(feature = "proxy")]
mod proxy;
mod reload;
mod start;
#[cfg(test)]
#[cfg(feature = "proxy")]
mod tests;

pub use self::agent::agent_assembly;
pub use self::bound::Bound;
pub use self::enrol::{enrol, report_expiry};
pub use self::parts::{Parts, Runtimes};
pub use self::reload::{ChangeCheck, ReloadError, ReloadHandle};
pub use self::start::{start, start_loaded};
