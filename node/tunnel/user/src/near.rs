//! Looks for a proxy that is clearly nearer than the one in use.
//!
//! A probe is an ordinary connection, which is closed as soon as the proxy has accepted it. Proxies of all versions
//! log it only at the level `debug`, and their answer shows whether they drain or are isolated.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use certs::Kind;
use futures_util::future::join_all;
use mesh_link::connect::{ConnectErrorKind, Remote};
use mesh_proto::backoff::Backoff;
use mesh_proto::distance::is_near;
use mesh_proto::transport_selection::PacketTransport;
use rand::RngExt as _;
use tokio::time::{Instant, sleep, timeout};

use super::ClientContext;
use super::candidates::CANDIDATES_MAX;
use super::connect::{self, Acceptable, Accepted};
use super::connection::UserConnection;
use super::event::ReplaceReason;
use super::reconnect::RETIRING_MAX;

/// The least wait before a search, so that a short command causes none.
const WAIT_MIN: Duration = Duration::from_secs(1);

/// The longest wait before the first search of a later connection. It spreads the users of a restarted proxy, and
/// doubles with each move that did not last.
const SPREAD: Backoff = Backoff::new(Duration::from_secs(20), Duration::from_secs(30 * 60));

/// A move has lasted if its connection was in use for this time.
const LASTING: Duration = Duration::from_secs(5 * 60);

/// The longest waits between searches, each of which tries the addresses that have not answered.
const SEARCH_INTERVAL: Backoff = Backoff::new(Duration::from_secs(10), SEARCH_INTERVAL_MAX);
const SEARCH_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// The number of those searches. An address that is unusable for longer is tried at [`RARE_SEARCH_INTERVAL`].
const FREQUENT_SEARCHES: u32 = 40;
const RARE_SEARCH_INTERVAL: Duration = Duration::from_secs(5 * 60);

/// The least waits before an address that has answered is tried again.
const REST: Backoff = Backoff::new(Duration::from_secs(60), Duration::from_secs(60 * 60));

/// The time in which a proxy that has just started connects to its peers.
const WARM_UP: Duration = Duration::from_secs(3);

/// A probe gets this time, and [`PROBE_ROUND_TRIPS`] of the connection in use.
const PROBE_TIME_MIN: Duration = Duration::from_secs(1);

/// Covers TCP, TLS, the WebSocket, QUIC and the control stream.
const PROBE_ROUND_TRIPS: u32 = 6;

/// When the first search of a connection begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Start {
    /// The connection is the client's first.
    Soon,
    /// At a random time shortly before this one.
    Within(Duration),
}

/// Slows down the searches while moves do not last, for example because the near proxy crashes in a loop.
#[derive(Debug, Default)]
pub(super) struct Pace {
    was_connected: bool,
    /// The start of the connection in use, if a search has found it.
    moved_at: Option<Instant>,
    short_stays: u32,
}

impl Pace {
    /// Records a new connection, and why it replaces one that still works.
    pub(super) fn connected(&mut self, now: Instant, why: Option<ReplaceReason>) -> Start {
        let is_nearer = why == Some(ReplaceReason::Nearer);
        match std::mem::replace(&mut self.moved_at, is_nearer.then_some(now)) {
            Some(moved_at) if now - moved_at >= LASTING => self.short_stays = 0,
            // The near proxy does not serve this user's streams, which rarely changes soon.
            Some(_) if why == Some(ReplaceReason::CannotResume) => self.short_stays = u32::MAX,
            Some(_) => self.short_stays = self.short_stays.saturating_add(1),
            None => {}
        }
        if std::mem::replace(&mut self.was_connected, true) {
            Start::Within(SPREAD.delay(self.short_stays))
        } else {
            Start::Soon
        }
    }
}

/// Completes with a connection to a proxy beside which that of `current` is not near. `retiring` has the replaced
/// connections that are open for their streams.
pub(super) async fn find(
    context: &ClientContext,
    current: &UserConnection,
    start: Start,
    retiring: Vec<Weak<UserConnection>>,
) -> Accepted {
    let mut search = Search::new(context, current);
    while !search.can_succeed() {
        sleep(SEARCH_INTERVAL_MAX).await;
    }
    let mut rng = context.random.generator();
    let (mut wait, mut warm_up) = match start {
        Start::Soon => (WAIT_MIN, Duration::ZERO),
        Start::Within(longest) => {
            let shortest = longest.saturating_sub(SPREAD.delay(0)).max(WAIT_MIN);
            (rng.random_range(shortest..=longest), WARM_UP)
        }
    };
    let mut intervals = SEARCH_INTERVAL;
    loop {
        sleep(wait).await;
        // Further moves would soon close the oldest of these connections, with its streams.
        let open = retiring.iter().filter(|it| it.strong_count() > 0).count();
        if context.prefers_near.load(Ordering::Relaxed)
            && open < RETIRING_MAX / 2
            // Boxed, so that a waiting connection does not hold the memory of a search.
            && let Some(accepted) = Box::pin(search.connect(warm_up)).await
        {
            return accepted;
        }
        let mut longest = intervals.next_delay();
        if intervals.attempts() > FREQUENT_SEARCHES {
            longest = RARE_SEARCH_INTERVAL;
        }
        (wait, warm_up) = (rng.random_range(longest / 2..=longest), WARM_UP);
    }
}

/// The searches for one connection.
pub(super) struct Search<'a> {
    context: &'a ClientContext,
    current: &'a UserConnection,
    /// The addresses that have answered: how often, and when they may be tried again.
    resting: BTreeMap<Remote, (u32, Instant)>,
}

/// Why a probe has not led to a nearer proxy.
enum Miss {
    /// The proxy is no nearer, or one side does not trust the other.
    Lasting,
    /// The proxy does not answer, drains, is full or is isolated.
    Passing,
}

impl<'a> Search<'a> {
    pub(super) fn new(context: &'a ClientContext, current: &'a UserConnection) -> Self {
        Self {
            context,
            current,
            resting: BTreeMap::new(),
        }
    }

    /// Whether any proxy could be near enough for a move. An agent that requests a certificate never moves.
    fn can_succeed(&self) -> bool {
        self.current.credentials.identity().kind == Kind::User && self.is_nearer(Duration::ZERO)
    }

    fn is_nearer(&self, round_trip: Duration) -> bool {
        !is_near(self.current.quic.min_rtt(), round_trip, true)
    }

    /// Connects to the nearest proxy, if it is still nearer and usable after `warm_up`.
    async fn connect(&mut self, warm_up: Duration) -> Option<Accepted> {
        let remote = self.nearest().await?;
        sleep(warm_up).await;
        self.probe(&remote).await.ok()
    }

    /// Measures the addresses that are due, and returns the nearest one if it is worth a move.
    pub(super) async fn nearest(&mut self) -> Option<Remote> {
        // Each proxy would log a warning about an expired certificate.
        let now = self.context.clock.provider().current_time();
        let credentials = self.context.credentials.now();
        if !self.can_succeed() || now.is_some_and(|now| credentials.check_time(now).is_err()) {
            return None;
        }
        let mut others =
            connect::other_addresses(self.context, self.current, self.probe_time()).await;
        others.retain(|remote| remote.udp().is_some() || !self.uses_udp());
        others.truncate(CANDIDATES_MAX);
        let mut resting = std::mem::take(&mut self.resting);
        let mut due = Vec::new();
        for remote in others {
            match resting.remove(&remote) {
                Some(rest) if rest.1 > Instant::now() => {
                    self.resting.insert(remote, rest);
                }
                rest => due.push((remote, rest.map_or(0, |(answers, _)| answers))),
            }
        }
        if !due.is_empty() {
            // All earlier samples may be from a time of load, which the probes do not meet.
            self.current.quic.ping();
        }
        let probes = Vec::from_iter(due.iter().map(|(remote, _)| self.measure(remote)));
        let measured = join_all(probes).await;
        let mut nearer = Vec::new();
        for ((remote, answers), measured) in due.into_iter().zip(measured) {
            match measured {
                Ok(round_trip) => nearer.push((round_trip, remote)),
                Err(Miss::Lasting) => {
                    let rest = (
                        answers.saturating_add(1),
                        Instant::now() + REST.delay(answers),
                    );
                    self.resting.insert(remote, rest);
                }
                Err(Miss::Passing) => {}
            }
        }
        // Among those that are about as near, the listed order decides.
        let shortest = nearer.iter().map(|(round_trip, _)| *round_trip).min()?;
        nearer
            .into_iter()
            .find(|(round_trip, _)| is_near(*round_trip, shortest, false))
            .map(|(_, remote)| remote)
    }

    async fn measure(&self, remote: &Remote) -> Result<Duration, Miss> {
        let (connection, _control) = self.probe(remote).await?;
        let round_trip = connection.quic.min_rtt();
        connection.close(false).await;
        Ok(round_trip)
    }

    /// Returns a connection if its proxy is worth a move.
    async fn probe(&self, remote: &Remote) -> Result<Accepted, Miss> {
        // From a WebSocket, the client would soon return to UDP, and so to the far proxy.
        let destination = if self.uses_udp() {
            remote.only_udp()
        } else {
            remote.clone()
        };
        let attempt = Box::pin(connect::attempt(
            self.context,
            destination,
            Acceptable::Probed,
        ));
        match timeout(self.probe_time(), attempt).await {
            Ok(Ok((mut new, control))) => {
                if new.proxy == self.current.proxy || !self.is_nearer(new.quic.min_rtt()) {
                    new.close(false).await;
                    return Err(Miss::Lasting);
                }
                // Only the first connection of a client is shared so early.
                if let Some(new) = Arc::get_mut(&mut new) {
                    new.candidate = remote.clone();
                }
                Ok((new, control))
            }
            Ok(Err(failure)) if failure.kind == ConnectErrorKind::Untrusted => Err(Miss::Lasting),
            Ok(Err(_)) | Err(_) => Err(Miss::Passing),
        }
    }

    fn uses_udp(&self) -> bool {
        self.current.quic.transport() == PacketTransport::Udp
    }

    fn probe_time(&self) -> Duration {
        let round_trips = self.current.quic.min_rtt() * PROBE_ROUND_TRIPS;
        // An attempt that reaches its own limit counts as evidence that UDP is blocked.
        (PROBE_TIME_MIN + round_trips).min(self.context.config.quic.handshake_timeout / 2)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn moves_that_do_not_last_delay_the_next_search() {
        let (mut pace, mut now) = (Pace::default(), Instant::now());
        assert_eq!(pace.connected(now, None), Start::Soon);
        for (stay, wait) in [(10, 40), (10, 80), (299, 160), (300, 20), (0, 40)] {
            pace.connected(now, Some(ReplaceReason::Nearer));
            now += Duration::from_secs(stay);
            let start = pace.connected(now, None);
            assert_eq!(start, Start::Within(Duration::from_secs(wait)), "{stay}");
        }
        pace.connected(now, Some(ReplaceReason::Nearer));
        let start = pace.connected(now, Some(ReplaceReason::CannotResume));
        assert_eq!(start, Start::Within(Duration::from_secs(30 * 60)));
    }
}
