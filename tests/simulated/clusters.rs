//! Tunnels between clusters.
//!
//! | module | subject |
//! |---|---|
//! | `moves` | a tunnel that moves while some proxies are unreachable |
//! | `fleet` | random changes of many tunnels |
//! | `stored` | the same through a store with outages |
//! | `watch` | what a proxy reads from its store, and passes to its `TunnelRunner` |

mod fleet;
mod moves;
mod stored;
mod watch;
