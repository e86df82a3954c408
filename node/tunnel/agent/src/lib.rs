//! The agent: connects to the targets that proxies request, and renews its own certificate.
//!
//! `mesh-pool` maintains its connections to the proxies, and passes it their streams. Other crates add services through
//! [`extension`], and the agent must not know them. Nor must it know how a proxy routes, or the store of tunnels.
//!
//! `docs/internals/architecture.md` describes the folders and their order.
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.

#![allow(
    missing_docs,
    reason = "most items are public only for other crates of the workspace"
)]

mod context;
pub mod extension;
mod handle;
mod identity;
mod log_target;
mod report;
mod serve;
mod start;
pub mod targets;

pub use self::context::AgentContext;
pub use self::handle::{Agent, ConnectionState};
pub use self::identity::applicant;
pub use self::report::AgentReporter;
pub use self::serve::embedded::{Caller, Listener, Listeners};
pub use self::start::AgentAssembly;
