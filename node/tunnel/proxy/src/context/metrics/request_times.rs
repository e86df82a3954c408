//! The parts of a request's time, and those of a site's latest requests.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The most requests that are kept for a site.
const REQUESTS_MAX: usize = 64;

/// The latest requests are those of this time before the last one.
const WINDOW: Duration = Duration::from_secs(60);

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestTimes {
    /// For limits, the login service, a free stream, failed attempts and the client's body.
    pub wait: Duration,
    pub tunnel: Duration,
    pub app: Duration,
    /// In the tunnel or in the application, after an upload over a link whose rate is unknown.
    pub undivided: Duration,
    /// From the head to the end of a complete response that is not a stream of events.
    pub body: Duration,
}

impl RequestTimes {
    pub fn total(&self) -> Duration {
        self.wait + self.tunnel + self.app + self.undivided + self.body
    }
}

/// The times of a site's latest requests.
#[derive(Debug, Default)]
pub struct LatestTimes(Mutex<VecDeque<(Instant, RequestTimes)>>);

#[derive(Debug)]
pub(crate) struct TimesSummary {
    pub(crate) requests: u32,
    /// The time since the last one.
    pub(crate) age: Duration,
    pub(crate) mean: RequestTimes,
    pub(crate) slowest: Duration,
}

impl LatestTimes {
    /// Skips the request if another thread holds the lock, so that no request waits.
    pub fn record(&self, times: RequestTimes, now: Instant) {
        if let Some(mut latest) = self.0.try_lock() {
            if latest.len() == REQUESTS_MAX {
                latest.pop_front();
            }
            latest.push_back((now, times));
        }
    }

    pub(crate) fn summary(&self) -> Option<TimesSummary> {
        let mut latest = self.0.lock().clone();
        let last = latest.back()?.0;
        latest.retain(|(at, _)| last.duration_since(*at) < WINDOW);
        let requests = u32::try_from(latest.len()).ok()?;
        let all = || latest.iter().map(|(_, times)| times);
        let mean =
            |part: fn(&RequestTimes) -> Duration| all().map(part).sum::<Duration>() / requests;
        Some(TimesSummary {
            requests,
            age: last.elapsed(),
            mean: RequestTimes {
                wait: mean(|it| it.wait),
                tunnel: mean(|it| it.tunnel),
                app: mean(|it| it.app),
                undivided: mean(|it| it.undivided),
                body: mean(|it| it.body),
            },
            slowest: all().map(RequestTimes::total).max()?,
        })
    }
}
