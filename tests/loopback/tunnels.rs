//! Tunnel resources at a proxy: watching the store, changes by command and API, grants, and the tunnels that the
//! proxy passes to its `TunnelRunner`.

#![expect(clippy::disallowed_methods, reason = "real programs run in real time")]

mod changes;
mod remote;
mod support;
mod verbs;
mod watch;
