//! `mesh forward` as users run it: the real binary with real proxies and agents.

mod endings;
mod failover;
mod identity;
mod listing;
mod programs;
mod ranges;
mod refusals;
mod stdio;
pub(crate) mod support;
mod traffic;
mod udp;
mod usage;
