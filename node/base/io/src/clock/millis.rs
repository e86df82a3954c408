//! The clock by which a store expires values.

use std::fmt;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use crate::clock::whole_ms;

/// A wall clock in milliseconds since 1970. It may jump.
#[derive(Clone)]
pub struct Clock(Arc<dyn Fn() -> u64 + Send + Sync>);

impl Clock {
    /// The clock of this machine.
    #[must_use]
    pub fn system() -> Self {
        Self::new(|| {
            #[expect(clippy::disallowed_methods, reason = "the edge where wall time enters")]
            let now = std::time::SystemTime::now();
            now.duration_since(UNIX_EPOCH).map_or(0, whole_ms)
        })
    }

    /// A custom clock, for tests.
    #[must_use]
    pub fn new(now_ms: impl Fn() -> u64 + Send + Sync + 'static) -> Self {
        Self(Arc::new(now_ms))
    }

    /// Returns the current time in milliseconds since 1970.
    #[must_use]
    pub fn now_ms(&self) -> u64 {
        (self.0)()
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Clock").field(&self.now_ms()).finish()
    }
}
