//! The agent: connects to the targets that proxies request, and renews and signs certificates.
//!
//! `mesh-pool` maintains its connections to the proxies, and passes it their streams. `mesh-develop` adds developer
//! sessions. The agent must not know how a proxy routes, nor the store of tunnels.
//!
//! `docs/internals/architecture.md` describes the folders and their order.
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.

#![allow(
    missing_docs,
    reason = "most items are public only for other crates of the workspace"
)]

#[cfg(any(test, mesh_fuzz))]
#[macro_use]
#[path = "../../../fuzz/target_macro.rs"]
mod target_macro;

mod context;
mod identity;
mod report;
mod serve;
mod start;

pub use self::context::AgentContext;
pub use self::identity::applicant;
pub use self::identity::signer::sso::{CheckedProvider, check_provider as check_sso_provider};
pub use self::report::AgentReporter;
pub use self::serve::embedded::{Caller, ListenError, Listener, ServiceStream};
pub use self::serve::share;
pub use self::start::{Agent, AgentParts, StartError};
