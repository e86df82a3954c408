//! Two clusters of real processes in network namespaces. B is behind a NAT and dials A; users of A reach targets in B
//! with real programs.
//!
//! | module | subject |
//! |---|---|
//! | `across` | a tunnel is created with `mesh tunnel upsert`, carries curl, ssh and scp, and gets new addresses |
//! | `ends` | a tunnel ends with its time to live, or with `mesh tunnel del` |
//! | `outage` | etcd is killed and restarted |
//! | `faults` | invalid tunnels, revoked trust, a proxy that drains |

#![expect(clippy::disallowed_methods, reason = "real programs run in real time")]

mod across;
mod ends;
mod faults;
mod hosts;
#[cfg(feature = "etcd")]
mod outage;
mod support;
