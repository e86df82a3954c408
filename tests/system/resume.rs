//! Open connections of `mesh forward` survive their path: real programs, with real proxies that restart or die. The
//! tests of `programs` need root.

#![expect(clippy::disallowed_methods, reason = "real programs run in real time")]

mod fleet;
mod programs;
mod revoked;
mod sockets;
mod workload;
