//! Tunnels between clusters.
//!
//! | module | subject |
//! |---|---|
//! | `moves` | a tunnel that moves while some proxies are unreachable |
//! | `fleet` | random changes of many tunnels |
//! | `stored` | the same through a store with outages |

mod fleet;
mod moves;
mod stored;
