//! Connections between clusters: authentication, dials, tunnels, and changes of trust.
//!
//! | module | subject |
//! |---|---|
//! | `dials` | dials into another cluster: to its proxies and to agents behind them |
//! | `own_targets` | targets that a proxy connects to itself |
//! | `identities` | authentication of every kind, protocol and cluster |
//! | `groups` | the groups of users stay within their cluster |
//! | `changes` | trust that is removed, restored or replaced at run time |
//! | `tunnels` | tunnel resources, and their pools that start, move and end |
//! | `reload` | the binary reloads its config |

mod changes;
mod dials;
mod groups;
mod identities;
mod own_targets;
mod reload;
pub(crate) mod support;
mod tunnels;
