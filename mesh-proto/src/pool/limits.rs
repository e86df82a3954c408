//! The limits and durations that [`Pool::new`](super::Pool::new) takes.

use std::time::Duration;

use crate::wire::MEMBERS_MAX;

/// Limits and durations of a pool.
///
/// A wait after a failed connection attempt is random, from zero to a *bound* that doubles with each failure. The
/// *spread* is a duration, announced by the proxies, over which the agents of a fleet distribute their connection
/// attempts.
#[derive(Debug, Clone)]
pub struct Limits {
    /// The maximum number of concurrent connection attempts.
    pub parallel_attempts_max: usize,
    /// The maximum number of known proxies, not counting connected ones. Further ones are ignored and
    /// counted.
    pub members_max: usize,
    /// The minimum time to live of an entry in a list of proxies. A proxy's failures are forgotten together with its
    /// entry, so a shorter time would permit immediate attempts after failures.
    pub ttl_min: Duration,
    /// The maximum time to live of an entry.
    pub ttl_max: Duration,
    /// The bound of the first wait after a failed attempt, or twice the announced spread if that is longer.
    pub backoff_first: Duration,
    /// The largest bound of the waits after failed attempts, or twice the announced spread if that is longer.
    pub backoff_max: Duration,
    /// The bound of the first wait after an attempt to a configured address has reached a proxy that was already
    /// connected, or is not needed. The wait begins after the announced spread.
    pub duplicate_first: Duration,
    /// The largest bound of the waits after such duplicates. They begin after the announced spread.
    pub duplicate_max: Duration,
    /// A connection is *settled* after it has been open for this long. Only then does it reset the waits, or
    /// replace another connection.
    pub settle: Duration,
    /// Surplus connections are closed after the known proxies and the number of wanted connections have been
    /// unchanged for this long.
    pub stable: Duration,
    /// The longest accepted spread.
    pub spread_max: Duration,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            parallel_attempts_max: 4,
            // Twice the largest mesh: during a rollout, both old and new proxies are known.
            members_max: 2 * MEMBERS_MAX,
            ttl_min: Duration::from_secs(30),
            ttl_max: Duration::from_secs(3600),
            backoff_first: Duration::from_millis(500),
            backoff_max: Duration::from_secs(30),
            duplicate_first: Duration::from_millis(250),
            duplicate_max: Duration::from_secs(10),
            settle: Duration::from_secs(3),
            stable: Duration::from_secs(30),
            spread_max: Duration::from_secs(300),
        }
    }
}
