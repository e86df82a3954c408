//! Real processes in network namespaces: behind a NAT, behind a load balancer, and after a restart. They need root.

#![expect(clippy::disallowed_methods, reason = "real programs run in real time")]

mod balancer;
mod nat;
mod restart;
pub(crate) mod support;
