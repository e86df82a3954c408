//! Metrics and problems.
//!
//! | file | contents |
//! |---|---|
//! | `metrics.rs` | the metrics of both roles |
//! | `problems.rs` | the problems that both roles find, for status, page, metrics and alerts |

pub mod metrics;
pub mod problems;
