//! What all roles need for connections and streams: connecting to a proxy, requesting and answering dials, and
//! connecting to targets. It also has the common metrics.
//!
//! Proxies, agents and users all use this crate, so it must not know any of them. It neither routes a dial nor decides
//! which proxy to connect to.
//!
//! | file | contents |
//! |---|---|
//! | `quic.rs` | sets up `mesh-quic` with a node's config, credentials and state directory |
//! | `connect.rs`, `connections.rs` | opens a connection to a proxy; tracks open ones |
//! | `dial.rs`, `answer.rs` | requests a dial on one connection; answers one |
//! | `drain.rs` | counts the work of a node, and holds new work during a drain |
//! | `flow.rs` | relays the packets of UDP flows |
//! | `targets.rs` | checks a target against an allow list, and connects to it |
//! | `trust.rs`, `denied.rs` | trusted clusters, and denied identities and certificates, which can change while connections are open |
//! | `revocation.rs` | reports a stream that ends because it is no longer allowed |
//! | `final_end.rs` | ends connections at the `--until` of a certificate |
//! | `renewal.rs` | renews the node's certificate |
//! | `web_client.rs` | requests to ACME authorities and identity providers |
//! | `instance.rs` | the id of an agent's process, and whether a former one has ended |
//! | `paths.rs` | opens files and Unix sockets without following a developer's links out of a volume |
//! | `gateway.rs` | SOCKS5 and HTTP proxy requests |
//! | `observe.rs` | metrics and problems |
//! | `state_file.rs` | saves a value after each change |
//! | `hooks.rs`, `program.rs` | the hooks of an embedding program; its dialer, stream and errors |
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

pub mod answer;
pub mod connect;
pub mod connections;
pub mod denied;
pub mod dial;
pub mod drain;
pub mod final_end;
pub mod flow;
#[cfg(feature = "gateway")]
pub mod gateway;
pub mod hooks;
pub mod instance;
mod log_target;
pub mod observe;
#[cfg_attr(not(unix), path = "paths/unsupported.rs")]
pub mod paths;
pub mod program;
pub mod quic;
pub mod renewal;
pub mod revocation;
pub mod state_file;
pub mod targets;
pub mod trust;
pub mod web_client;

#[cfg(test)]
mod tests;
