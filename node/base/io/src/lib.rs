//! Sockets, the clock and tasks, HTTP, and the copying of bytes.
//!
//! These are tools for all roles. They must not know a role, a route or a config file.
//!
//! | file | contents |
//! |---|---|
//! | `net.rs` | sockets and name resolution, behind the trait `Network` |
//! | `ports.rs` | the limit of open files, and how many listening ports need |
//! | `dns.rs` | sends DNS messages to the name servers of this host |
//! | `forward.rs` | copies bytes between streams and sockets |
//! | `http.rs` | HTTP clients, servers and relays |
//! | `clock.rs` | the wall clock, which tests replace |
//! | `disk.rs` | file operations on a disk that may hang |
//! | `memory.rs` | the memory limit of the cgroup, and its budgets |
//! | `tasks.rs` | tasks with an owner |
//! | `live.rs`, `changes.rs` | values that are replaced while in use; notifications of changes, in a repeatable order |
//! | `slots.rs` | divides connections, streams and requests among applications |
//! | `throttle.rs` | limits how often a repeated failure is logged |
//! | `escape.rs` | keeps others' text from controlling a terminal or a page |
//! | `digits.rs` | writes numbers and addresses quickly |
//! | `message.rs` | bounds the size of errors, and formats remedies for pasting |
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

pub mod changes;
pub mod clock;
pub mod digits;
pub mod disk;
pub mod dns;
pub mod escape;
pub mod forward;
pub mod http;
pub mod live;
mod log_target;
pub mod memory;
pub mod message;
pub mod net;
pub mod ports;
pub mod slots;
pub mod tasks;
pub mod throttle;
