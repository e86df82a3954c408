//! What all parts of a proxy share.
//!
//! | file | contents |
//! |---|---|
//! | `environment.rs` | network, clock, randomness and hooks |
//! | `settings.rs` | the current config, policy and trust |
//! | `lifecycle.rs` | the phase: joining, serving or draining |
//! | `metrics.rs` | the metrics, the traffic by name, and the results of requests |
//! | `disconnect.rs` | the reasons for which connections of agents end |
//! | `member_state.rs` | what the states and generations of proxies mean |
//! | `rate.rs` | a rate limiter |
//! | `source.rs` | groups addresses into clients |
//! | `spread.rs` | spreads the reconnects, moves and notifications of agents over time |

pub(crate) mod disconnect;
pub(crate) mod environment;
pub(crate) mod lifecycle;
pub(crate) mod member_state;
pub(crate) mod metrics;
pub(crate) mod rate;
pub(crate) mod settings;
pub(crate) mod source;
pub(crate) mod spread;
