//! Tasks that watch the proxy and its sites, and detect problems.
//!
//! | file | contents |
//! |---|---|
//! | `sites.rs`, `gauges.rs` | samples the health of sites and ports; exports the samples |
//! | `agent_gauges.rs` | counts the agents of the cluster, and finds the certificates that expire soon |
//! | `agent_problems.rs` | collects and counts the problems that agents report |
//! | `isolation.rs` | detects that no peer and no agent responds |
//! | `imbalance.rs` | detects that the proxies have uneven shares of the agents |

pub(crate) mod agent_gauges;
pub(crate) mod agent_problems;
mod gauges;
pub(crate) mod imbalance;
pub(crate) mod isolation;
pub(crate) mod sites;
