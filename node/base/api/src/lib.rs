//! The documents and protocols that nodes and tools exchange.
//!
//! | file | contents |
//! |---|---|
//! | `admin_api.rs` | the types of the admin API |
//! | `agent_problems.rs` | the texts for the problems that agents report |
//! | `expiry.rs` | warnings about certificates that expire soon |
//! | `jws.rs` | the keys of an identity provider, and the signatures of its tokens |
//! | `kube.rs` | the name and the refusals of `service:kube` |
//! | `sso.rs` | the exchange of single sign-on |
//! | `tap.rs` | the ephemeral containers that an agent adds to pods |
//! | `workload.rs` | the documents between a developer session and an agent |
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

pub mod admin_api;
pub mod agent_problems;
pub mod expiry;
pub mod jws;
pub mod kube;
pub mod sso;
pub mod tap;
pub mod workload;
