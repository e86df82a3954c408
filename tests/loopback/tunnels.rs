//! Tunnel resources at a proxy: changes by command and API, and the grants for them.

#![expect(clippy::disallowed_methods, reason = "real programs run in real time")]

mod changes;
mod remote;
mod support;
mod verbs;
