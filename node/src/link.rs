//! What all roles need for connections and streams.
//!
//! | file | contents |
//! |---|---|
//! | `quic.rs` | sets up `mesh-quic` with a node's config, credentials and state directory |
//! | `connect.rs`, `connections.rs` | opens a connection to a proxy; tracks open ones |
//! | `dial.rs`, `answer.rs` | requests a dial on one connection; answers one |
//! | `flow.rs` | relays the packets of UDP flows |
//! | `targets.rs` | checks a target against an allow list, and connects to it |
//! | `trust.rs`, `denied.rs` | trusted clusters, and denied identities and certificates, which can change while connections are open |
//! | `final_end.rs` | ends connections at the `--until` of a certificate |
//! | `renewal.rs` | renews the node's certificate |
//! | `instance.rs` | the id of an agent's process, and whether a former one has ended |
//! | `hooks.rs` | callbacks of an embedding application |

pub(crate) mod answer;
pub(crate) mod connect;
pub(crate) mod connections;
pub(crate) mod denied;
pub(crate) mod dial;
pub(crate) mod final_end;
pub(crate) mod flow;
pub mod hooks;
pub(crate) mod instance;
pub mod quic;
pub(crate) mod renewal;
pub(crate) mod targets;
pub mod trust;
