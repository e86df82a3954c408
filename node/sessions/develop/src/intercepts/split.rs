//! Splits the traffic of a service between its original and developer sessions.
//!
//! | file | subject |
//! |---|---|
//! | `exchange` | one request |
//! | `copy` | copies of requests |
//! | `unsplit` | connections from before an intercept |
//! | `activity` | whether such a connection has an open request |

mod activity;
mod copy;
mod exchange;
mod unsplit;

use std::time::Duration;

pub(crate) use self::copy::Copies;
pub use self::exchange::{Session, exchange};
pub use self::unsplit::{InterceptWatch, UnsplitSocket};

/// The time to connect to the original, where no dial has a deadline.
pub const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
