//! The tap: a process in an ephemeral container that redirects ports of its pod to itself, and splits their traffic.
//! It has no certificate. Agents reach it through `pods/exec`, and pass its streams to developer sessions.
//!
//! | file | subject |
//! |---|---|
//! | `plan.rs`, `channel.rs` | what an agent and a tap exchange; HTTP/2 between them |
//! | `process.rs`, `reconcile.rs`, `load.rs` | the tap's listeners; which ports it redirects, and when it ends; its limits |
//! | `agents.rs`, `routes.rs` | the tap's end of a channel; the plans of all channels, by port |
//! | `connection.rs`, `application.rs` | one redirected connection, and its socket to the application |
//! | `redirect.rs`, `sockets.rs` | the rules in the kernel; the pod's TCP sockets |
//! | `earlier.rs`, `diagnostics.rs` | which connections from before a redirect it closes; the kernel's interface for that |

#[cfg(target_os = "linux")]
mod agents;
#[cfg(target_os = "linux")]
mod application;
pub(super) mod channel;
#[cfg(target_os = "linux")]
mod connection;
#[cfg(target_os = "linux")]
mod diagnostics;
#[cfg(target_os = "linux")]
mod earlier;
#[cfg(target_os = "linux")]
mod load;
pub(super) mod plan;
#[cfg(target_os = "linux")]
pub mod process;
#[cfg(target_os = "linux")]
mod reconcile;
#[cfg(target_os = "linux")]
mod redirect;
#[cfg(target_os = "linux")]
mod routes;
#[cfg(target_os = "linux")]
mod sockets;
