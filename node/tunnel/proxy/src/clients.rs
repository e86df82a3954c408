//! Serves the agents and users that have connected by QUIC.
//!
//! | file | contents |
//! |---|---|
//! | `control.rs`, `agent_dials.rs` | agents: the control stream; their own dials |
//! | `users.rs`, `administer.rs` | users with a certificate; their requests to the admin API |
//! | `check.rs` | the connections of `mesh doctor` |
//! | `trusted.rs` | closes connections that are no longer trusted |
//! | `reauthorize.rs` | asks the hooks of an embedding program again about agents and streams |

pub(crate) mod administer;
pub(crate) mod agent_dials;
pub(crate) mod check;
pub(crate) mod control;
pub(crate) mod reauthorize;
pub(crate) mod trusted;
pub(crate) mod users;
