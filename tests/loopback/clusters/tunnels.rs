//! Tunnel resources at a proxy: changes by command and API, the grants for them, and the pools that they start.

#![expect(clippy::disallowed_methods, reason = "real programs run in real time")]

mod changes;
mod commands;
mod pools;
mod remote;
mod support;
