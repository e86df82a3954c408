//! Developer sessions, on the developer's machine: see docs/guides/sessions.md. Only the verbs of `mesh session` use this
//! crate, and they show each error to the user.
//!
//! A session reaches its agent as a user, through the workload API. It must not know the code of the agent or the proxy.
//!
//! | file | contents |
//! |---|---|
//! | `session.rs` | starts a session, applies changes of its workload, and ends it |
//! | `api.rs`, `api/` | the client of an agent's workload API, and the connection that it keeps |
//! | `updates.rs` | receives the changes of a workload |
//! | `services.rs`, `listener.rs` | an address and a local listener for each service |
//! | `udp_ports.rs` | the sockets of UDP services |
//! | `network/` | the network of a namespace: real addresses, DNS, and the ports of localhost |
//! | `agents.rs` | finds the agents of a pattern |
//! | `intercept/` | intercepts and exposed ports, with their reverse connections |
//! | `flag.rs` | stores the flag of each identity |
//! | `local_port.rs` | connects to the developer's program |
//! | `inspect/` | the inspector |
//! | `hosts.rs` | the session's block in a hosts file |
//! | `environment.rs`, `export.rs` | which variables a command gets; variables as text and in files |
//! | `files.rs`, `session_files.rs` | where files of a workload may appear; creates and updates them |
//! | `empty_dirs.rs` | the `emptyDir` volumes of a pod |
//! | `service_links.rs` | names in place of the cluster addresses that do not lead to the agent |
//! | `kube_api/` | the Kubernetes API for in-cluster clients, as the user |
//! | `volume/` | mounts volumes with FUSE, and relays their requests |
//! | `isolation.rs` | selects the mode, owns its processes, and names missing requirements |
//! | `namespace/` | the mode "network namespace" |
//! | `host_names/` | the mode "host" |
//! | `redirects.rs` | the nftables table of both modes |
//! | `processes.rs` | starts and ends the processes of a session |
//! | `undo_journal.rs` | the session's directory, and its changes outside the namespaces |
//! | `control.rs` | the socket through which other verbs reach a running session |
//! | `holds.rs` | the connection of each `exec`, which keeps the session running and carries its messages |
//! | `prompt.rs` | the prefix of a shell's prompt |
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.

#![cfg(target_os = "linux")]
#![allow(
    missing_docs,
    reason = "most items are public only for other crates of the workspace"
)]

#[cfg(any(test, mesh_fuzz))]
#[macro_use]
#[path = "../../../fuzz/target_macro.rs"]
mod target_macro;

pub mod agents;
pub mod api;
pub mod control;
mod empty_dirs;
pub mod environment;
pub mod export;
mod files;
pub mod flag;
pub mod holds;
pub mod host_names;
mod hosts;
mod inspect;
pub mod intercept;
pub mod isolation;
mod kube_api;
mod listener;
mod local_port;
pub mod namespace;
pub mod network;
pub mod processes;
pub mod prompt;
mod redirects;
mod service_links;
mod services;
pub mod session;
mod session_files;
mod udp_ports;
pub mod undo_journal;
mod updates;
pub mod volume;
