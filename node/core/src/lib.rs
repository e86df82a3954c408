//! What proxies, agents and users have in common.
//!
//! | module | contents |
//! |---|---|
//! | [`user`] | a user's connection to a proxy; local ports that forward to targets |
//! | [`gateway`] | SOCKS5 and HTTP proxies |
//! | [`link`] | connections between nodes: dials, UDP flows, trust and renewal |
//! | [`observe`] | the log, metrics and problems |
//! | [`config`] | parses files, environment and flags into validated settings |
//! | [`compat`] | the released forms of settings |
//! | [`store`] | stores for tunnel resources |
//! | [`api`] | the types that nodes and the command line exchange over HTTP |
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.

#![allow(
    missing_docs,
    reason = "most items are public only for other crates of the workspace"
)]

#[cfg(any(test, mesh_fuzz))]
#[macro_use]
#[path = "../../fuzz/target_macro.rs"]
mod target_macro;

pub mod api;
pub mod compat;
pub mod config;
pub mod gateway;
pub mod link;
pub mod observe;
pub mod store;
pub mod user;
