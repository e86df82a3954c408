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

pub(crate) use self::copy::Copies;
pub(crate) use self::exchange::{Session, exchange};
pub(crate) use self::unsplit::{InterceptWatch, UnsplitSocket};
