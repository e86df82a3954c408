//! The log, metrics and problems.
//!
//! | file | contents |
//! |---|---|
//! | `log.rs` | the log of a running node, its level and its last lines |
//! | `metrics.rs` | the metrics of both roles |
//! | `problems.rs` | the problems that both roles find, for status, page, metrics and alerts |

pub mod log;
pub mod metrics;
pub mod problems;
