//! The WebSocket transport in virtual time.
//!
//! | module | subject |
//! |---|---|
//! | `selection` | the choice between UDP and WebSocket |
//! | `returns` | the return to UDP of agents, users, peers and tunnels |
//! | `cuts` | firewalls that drop UDP flows after they have begun |
//! | `reconnects` | replaced TCP connections, restarted and draining proxies |
//! | `dialer` | requests to servers that are not proxies, and their responses |

mod cuts;
mod dialer;
mod narrow;
mod reconnects;
mod returns;
mod selection;
pub(crate) mod support;
