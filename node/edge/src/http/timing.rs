//! Divides the time from a request to the head of its response into waiting, tunnel and application.
//!
//! Agents do not parse HTTP, so only the parts of a dial are measured at both ends. Of the exchange that follows, the
//! tunnel gets one round trip and the transfer of the body, and the application gets the rest.

use std::time::Duration;

use mesh_proxy::edge::{RequestTimes, Stream, StreamRoute};
use tokio::time::Instant;

#[derive(Debug, Default)]
pub(super) struct RequestTimer {
    times: RequestTimes,
    /// When the current attempt has sent the request, and over which route.
    sent: Option<(Instant, StreamRoute)>,
    /// How long this attempt has waited for the client's body, without the current wait.
    client_time: Duration,
    waits_for_client_since: Option<Instant>,
}

impl RequestTimer {
    /// Adds a dial that took `time`. The part before its request was sent counts as waiting.
    pub(super) fn dialled(&mut self, stream: &Stream, time: Duration) {
        let (took, report) = stream.meter().dial();
        match stream {
            Stream::Tunnel(_) => self.add(took, took.saturating_sub(report.connect_time)),
            Stream::Direct(_) => self.add(time, Duration::ZERO),
        }
    }

    /// Adds a dial that has timed out after `time`. An agent reports before the `deadline` that its target does not answer.
    pub(super) fn timed_out(&mut self, time: Duration, deadline: Duration) {
        self.add(
            time,
            if time < deadline {
                Duration::ZERO
            } else {
                time
            },
        );
    }

    /// Adds an exchange with the target that took `time`, of which the tunnel explains up to `tunnel`.
    pub(super) fn add(&mut self, time: Duration, tunnel: Duration) {
        self.times.tunnel += time.min(tunnel);
        self.times.app += time.saturating_sub(tunnel);
    }

    /// The request needs a new connection, so an earlier attempt counts as waiting.
    pub(super) fn dialling(&mut self) {
        self.sent = None;
    }

    pub(super) fn sending(&mut self, route: &StreamRoute) {
        self.sent = Some((Instant::now(), route.clone()));
        (self.client_time, self.waits_for_client_since) = (Duration::ZERO, None);
    }

    pub(super) fn body_polled(&mut self, is_available: bool) {
        if !is_available {
            self.waits_for_client_since.get_or_insert_with(Instant::now);
        } else if let Some(since) = self.waits_for_client_since.take() {
            self.client_time += since.elapsed();
        }
    }

    /// Returns the parts of the time since `started`. `has_response`: the target has answered.
    pub(super) fn finish(
        mut self,
        started: Instant,
        body_bytes: u64,
        has_response: bool,
    ) -> RequestTimes {
        self.body_polled(true);
        let now = Instant::now();
        if let Some((sent_at, route)) = self.sent.take() {
            let time = (now - sent_at).saturating_sub(self.client_time);
            match route.upload_time(body_bytes) {
                _ if !has_response && route.is_down() => self.times.tunnel += time,
                // The link also works while the client pauses.
                Some(upload) => {
                    self.add(time, route.rtt() + upload.saturating_sub(self.client_time));
                }
                None => self.times.undivided = time,
            }
        }
        self.times.wait = (now - started).saturating_sub(self.times.total());
        self.times
    }
}
