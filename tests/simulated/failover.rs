//! Hosts and paths that fail silently, in the simulator.
//!
//! | file | subject |
//! |---|---|
//! | `faults` | dials, requests, streams and flows move to another path within seconds |
//! | `clusters` | the same for a tunnel between clusters |
//! | `stability` | pauses, poor links and slow timers cause no needless moves |
//! | `returns` | floating addresses, and outages of DNS and of the only proxy |
//! | `load`, `support` | steady traffic with its bounds; targets and users |

mod clusters;
mod faults;
mod load;
mod returns;
mod stability;
mod support;
