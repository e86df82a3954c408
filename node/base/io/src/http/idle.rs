//! How long a target keeps idle connections.
//!
//! A request fails if the target closes its connection while the request is on its way, and only some requests can be
//! repeated. The others must arrive well before that moment, which most targets do not announce.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http::HeaderMap;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::Instant;

use super::client::Ended;
use super::hop_by_hop;
use crate::clock::whole_ms;

/// The limit of a target about which nothing is known: the least that most servers can be set to.
const ASSUMED: Duration = Duration::from_secs(1);

/// The highest limit of a target that announces none. Timers of servers are coarse, so one long wait proves little.
const LEARNED_MAX: Duration = Duration::from_secs(2);

/// A connection may always be idle for this long, so that a restart of a busy target does not end all reuse.
const SAFE_MIN: Duration = Duration::from_millis(50);

/// The limit that the connections to one target have shown, in milliseconds; 0 if there is none.
#[derive(Debug, Default)]
pub struct IdleLimit(AtomicU64);

/// The idle time of one connection.
#[derive(Debug)]
pub struct IdleTimer {
    learned: Arc<IdleLimit>,
    /// From `Keep-Alive: timeout=…`.
    announced: Option<Duration>,
    /// The shortest time in which the target has answered.
    round_trip: Duration,
    since: Instant,
    /// Whether `since` is the end of a response. Its head can be much earlier.
    is_exact: bool,
}

/// For a connection to a target about which nothing is known.
impl Default for IdleTimer {
    fn default() -> Self {
        Self::new(Arc::default(), Duration::ZERO)
    }
}

impl IdleTimer {
    /// `round_trip` is an upper bound.
    pub fn new(learned: Arc<IdleLimit>, round_trip: Duration) -> Self {
        Self {
            learned,
            announced: None,
            round_trip,
            since: Instant::now(),
            is_exact: true,
        }
    }

    /// Records the head of a response to a request of `sent_at`, and restarts the timer.
    pub fn answered(&mut self, headers: &HeaderMap, sent_at: Instant) {
        (self.since, self.is_exact) = (Instant::now(), false);
        self.announced = hop_by_hop::keep_alive_timeout(headers);
        self.round_trip = self.round_trip.min(self.since - sent_at);
    }

    /// Records the end of the last response.
    pub fn restart(&mut self) {
        (self.since, self.is_exact) = (Instant::now(), true);
    }

    /// Whether a request would arrive before the last quarter of the target's limit.
    pub fn is_safe(&self, now: Instant) -> bool {
        let limit = self.limit();
        let safe = (limit - limit / 4).saturating_sub(self.round_trip);
        now - self.since < safe.max(SAFE_MIN) && self.announced != Some(Duration::ZERO)
    }

    /// Returns whether the connection is still open, and learns from it. Otherwise `ended` must not be used again.
    pub fn check(&self, ended: &mut Ended) -> bool {
        match ended.try_recv() {
            Ok(at) => self.learn(at - self.since, true),
            Err(TryRecvError::Closed) => {}
            Err(TryRecvError::Empty) => {
                self.still_open();
                return true;
            }
        }
        false
    }

    /// Records that the connection has lasted until now.
    pub(crate) fn still_open(&self) {
        self.learn(self.since.elapsed(), false);
    }

    /// Records that the target has just closed the connection. Without a wait before it, the cause is another one.
    pub(crate) fn closed(&self) {
        if self.since.elapsed() >= SAFE_MIN {
            self.learn(self.since.elapsed(), true);
        }
    }

    /// Records that a request of `sent_at` got no response. Without a wait before it, the cause is another one.
    pub fn failed(&self, sent_at: Instant) {
        let idle = (sent_at - self.since).saturating_add(self.round_trip);
        if sent_at - self.since >= SAFE_MIN && idle < self.limit() {
            self.learn(idle, true);
        }
    }

    fn limit(&self) -> Duration {
        match self.learned.0.load(Ordering::Relaxed) {
            0 => self.announced.unwrap_or(ASSUMED),
            millis => Duration::from_millis(millis).min(self.announced.unwrap_or(LEARNED_MAX)),
        }
    }

    /// An earlier close lowers the limit. Only a much longer wait raises it, as after a close that had another cause.
    fn learn(&self, idle: Duration, has_closed: bool) {
        let limit = self.limit();
        if (has_closed && idle < limit) || (self.is_exact && idle / 2 > limit) {
            let millis = whole_ms(idle);
            self.learned.0.store(millis.max(1), Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_safe_time_follows_the_target_and_the_path() {
        let (open, closed) = (false, true);
        // The announced seconds; then in milliseconds the round trip, earlier connections, and the safe time.
        for (announced, round_trip, earlier, safe) in [
            (None, 0, &[][..], 750),
            (None, 40, &[], 710),
            (None, 900, &[], 50),
            (Some(5), 150, &[], 3600),
            (Some(1), 0, &[], 750),
            (Some(5), 0, &[(2000, closed)], 1500),
            (Some(5), 0, &[(20_000, open)], 3750),
            (None, 40, &[(400, closed), (700, closed)], 260),
            (None, 0, &[(1900, open)], 750),
            (None, 40, &[(2100, closed)], 1460),
            (None, 0, &[(9000, open), (1000, closed)], 750),
            (None, 0, &[(0, closed)], 50),
            (None, 0, &[(0, closed), (3000, open)], 1500),
        ] {
            let mut timer = IdleTimer::new(Arc::default(), Duration::from_millis(round_trip));
            timer.announced = announced.map(Duration::from_secs);
            for &(idle, has_closed) in earlier {
                timer.learn(Duration::from_millis(idle), has_closed);
            }
            let is_safe = |idle| timer.is_safe(timer.since + Duration::from_millis(idle));
            assert!(is_safe(safe - 1) && !is_safe(safe), "{timer:?} {earlier:?}");
        }
        let mut timer = IdleTimer::default();
        timer.answered(&HeaderMap::new(), timer.since);
        timer.learn(Duration::from_secs(9), open);
        assert_eq!(
            timer.limit(),
            ASSUMED,
            "the response may have taken that long"
        );
        timer.announced = Some(Duration::ZERO);
        assert!(!timer.is_safe(timer.since));
    }
}
