//! Streams between real clients and servers.

mod balancer;
mod curl;
mod iperf;
pub(crate) mod nginx;
mod ssh;
