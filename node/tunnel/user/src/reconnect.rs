//! Maintains one connection. Replaces it if it is lost, if its proxy drains, and if its proxy does not respond.

use std::collections::{BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use certs::Kind;
use mesh_io::clock::CLOCK_INTERVAL;
use mesh_io::tasks::Tasks;
use mesh_io::throttle::Throttle;
use mesh_link::connect::{AddressUse, CLOSE_GRACE, ConnectErrorKind, FrameStream, Remote};
use mesh_link::final_end;
use mesh_link::quic::{CloseReason, ConnectionError};
use mesh_proto::backoff::Backoff;
use mesh_proto::close::CloseCode;
use mesh_proto::transport_selection::PacketTransport;
use mesh_proto::wire::UserFrame;
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::Instant;

use super::candidates::Candidates;
use super::connect::{self, Acceptable, Accepted};
use super::connection::UserConnection;
use super::event::{ConnectFailure, Event, MoveReason, ReplaceReason, TransportEvent};
use super::{ClientContext, ClientState, GaveUp, near, replace};

/// The upper bound of the wait after the first failure. It doubles with each further failure.
pub(super) const BACKOFF_FIRST: Duration = Duration::from_millis(250);

/// The largest upper bound. It is less than the time that a local connection waits for a proxy.
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// The longest wait while streams would end without a connection.
const URGENT_BACKOFF_MAX: Duration = Duration::from_secs(1);

/// A connection that was open this long resets the backoff.
const SETTLED_AFTER: Duration = Duration::from_secs(30);

/// The least time between two reports of the same failures.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// How long a silent connection stays open after its replacement. An answer shows that no firewall has cut it.
const LATE_ANSWER_WAIT: Duration = Duration::from_secs(1);

/// The most replaced connections that stay open for their streams. Beyond that, the oldest is closed.
pub(super) const RETIRING_MAX: usize = 8;

/// Runs until the client ends. If no attempt can succeed, sets [`ClientState::Failed`] and waits for the end.
pub(super) async fn run(context: Arc<ClientContext>) {
    let mut reconnector = Reconnector {
        candidates: Candidates::default(),
        backoff: Backoff::new(BACKOFF_FIRST, BACKOFF_MAX),
        rng: context.random.generator(),
        was_connected: false,
        unreachable: Throttle::every(REPORT_INTERVAL),
        current: None,
        retiring: VecDeque::new(),
        tasks: Tasks::new("connection of a user"),
        context,
    };
    let cut = reconnector.context.cut.clone();
    let outcome = cut.run_until_cancelled(reconnector.maintain()).await;
    if let Some(gave_up) = outcome {
        reconnector
            .context
            .state
            .send_replace(ClientState::Failed(gave_up));
        cut.cancelled().await;
    }
    reconnector.end().await;
}

struct Reconnector {
    context: Arc<ClientContext>,
    candidates: Candidates<Remote>,
    backoff: Backoff,
    rng: StdRng,
    was_connected: bool,
    unreachable: Throttle<BTreeSet<(String, ConnectErrorKind)>>,
    current: Current,
    retiring: VecDeque<Weak<UserConnection>>,
    tasks: Tasks,
}

impl Reconnector {
    async fn maintain(&mut self) -> GaveUp {
        let context = self.context.clone();
        let mut replacing = None;
        let mut pace = near::Pace::default();
        'connections: loop {
            let (accepted, why) = match replacing.take() {
                Some((accepted, why)) => (Ok(accepted), why),
                None => (self.connect().await, None),
            };
            let (connection, mut control) = match accepted {
                Ok(accepted) => accepted,
                Err(gave_up) => return gave_up,
            };
            let _transport = context
                .transports
                .accepted(&connection.proxy, &connection.outgoing);
            self.adopt(&connection, why);
            let is_websocket = connection.quic.transport() == PacketTransport::WebSocket;
            let mut over_udp = pin!(context.transports.return_to_udp(
                &connection.proxy,
                || async {
                    connect::round(
                        &context,
                        &mut Candidates::default(),
                        AddressUse::ReturnToUdp,
                        Acceptable::as_good_as(&connection),
                    )
                    .await
                    .ok()
                }
            ));
            let start = pace.connected(Instant::now(), why);
            let retiring = self.retiring.iter().cloned().collect();
            let mut replacement = pin!(replace::find(&context, &connection, start, retiring));
            let mut answering = pin!(replace::away_from_silence(&context, &connection));
            let since = Instant::now();
            let left = loop {
                tokio::select! {
                    biased;
                    error = connection.quic.closed() => break Err(error),
                    why = connection.leave_requested() => break Ok(why),
                    () = receive_notice(&mut control, &connection) => {}
                    (accepted, why) = &mut replacement => {
                        replacing = Some((accepted, Some(why)));
                        continue 'connections;
                    }
                    accepted = &mut answering => {
                        self.current = Some((connection.clone(), Some(MoveReason::Silent)));
                        replacing = Some((accepted, None));
                        continue 'connections;
                    }
                    accepted = &mut over_udp, if is_websocket => {
                        // Counts as a return for this proxy, even if another one has answered.
                        drop(context.transports.accepted(&connection.proxy, &accepted.0.outgoing));
                        replacing = Some((accepted, None));
                        continue 'connections;
                    }
                    () = self.tasks.reap() => {}
                }
            };
            self.candidates.mark_used(connection.candidate.clone());
            if since.elapsed() >= SETTLED_AFTER {
                self.backoff.reset();
            }
            match left {
                // The connection stays in use until there is another one.
                Ok(why) => self.current = Some((connection.clone(), Some(why))),
                Err(error) => {
                    self.current = None;
                    lost(&self.context, &connection, &error);
                }
            }
            if let Some(wait) = replacement_delay(&mut self.backoff, &mut self.rng) {
                self.sleep(wait).await;
            }
        }
    }

    /// Tries until a connection is open, or no attempt can succeed.
    async fn connect(&mut self) -> Result<Accepted, GaveUp> {
        loop {
            self.follow_clock();
            let mut changes = self.context.credentials.changes();
            while self.context.ended_login().is_some() {
                // The clock may also be corrected.
                let _ = tokio::time::timeout(CLOCK_INTERVAL, changes.changed()).await;
                self.backoff.reset();
            }
            if let Err(error) = self.check_time() {
                return Err(GaveUp::Expired(error));
            }
            let outcome = {
                let mut round = pin!(connect::round(
                    &self.context,
                    &mut self.candidates,
                    AddressUse::Configured,
                    Acceptable::Any,
                ));
                tokio::select! {
                    biased;
                    outcome = &mut round => outcome,
                    () = watch_current(&self.context, &mut self.current, &mut self.backoff) => round.await,
                }
            };
            let failures = match outcome {
                Ok(accepted) => return Ok(accepted),
                Err(failures) => failures,
            };
            let is_untrusted =
                |failure: &ConnectFailure| failure.kind == ConnectErrorKind::Untrusted;
            if !self.was_connected && !failures.is_empty() && failures.iter().all(is_untrusted) {
                return Err(GaveUp::Untrusted(list(&failures)));
            }
            let mut retry_in = retry_delay(&mut self.backoff, &mut self.rng);
            if self.context.transports.is_urgent() {
                retry_in = self
                    .rng
                    .random_range(Duration::ZERO..=URGENT_BACKOFF_MAX)
                    .min(retry_in);
            }
            self.report_unreachable(failures, retry_in);
            self.sleep(retry_in).await;
        }
    }

    /// The loss of the connection in use replaces the rest of `wait` with the first delay of the backoff.
    async fn sleep(&mut self, wait: Duration) {
        let loss = watch_current(&self.context, &mut self.current, &mut self.backoff);
        if tokio::time::timeout(wait, loss).await.is_ok() {
            tokio::time::sleep(retry_delay(&mut self.backoff, &mut self.rng)).await;
        }
    }

    /// Uses a connection for all new streams, and retires the previous one.
    fn adopt(&mut self, connection: &Arc<UserConnection>, replaced: Option<ReplaceReason>) {
        let previous = self.current.replace((connection.clone(), None));
        let (proxy, remote) = (connection.proxy.clone(), connection.remote);
        let report = |event| {
            (self.context.on_transport)(&TransportEvent::Selected(connection.quic.transport()));
            self.context.report(&event);
        };
        match previous
            .as_ref()
            .filter(|(previous, _)| previous.quic.is_open())
        {
            Some((previous, Some(why))) => report(Event::Moved {
                from: previous.proxy.clone(),
                proxy,
                remote,
                why: *why,
            }),
            Some((previous, None)) => (self.context.on_transport)(&match replaced {
                Some(why) => TransportEvent::Replaced {
                    from: previous.proxy.clone(),
                    proxy,
                    remote,
                    transport: connection.quic.transport(),
                    why,
                },
                None => TransportEvent::ReturnedToUdp { proxy, remote },
            }),
            None => report(Event::Connected { proxy, remote }),
        }
        let (ending, quic) = (
            final_end::enforce(&connection.quic, &self.context.clock),
            connection.outgoing.connection.clone(),
        );
        self.tasks.spawn_until(&self.context.cut, async move {
            tokio::select! {
                biased;
                _ = quic.closed() => {}
                never = ending => match never {},
            }
        });
        self.was_connected = true;
        self.unreachable.reset();
        self.context
            .state
            .send_replace(ClientState::Connected(connection.clone()));
        if let Some((previous, _)) = previous {
            self.retire(previous);
        }
    }

    /// Closes a connection when its streams have ended.
    fn retire(&mut self, connection: Arc<UserConnection>) {
        self.retiring
            .retain(|connection| connection.strong_count() > 0);
        if self.retiring.len() >= RETIRING_MAX
            && let Some(oldest) = self
                .retiring
                .pop_front()
                .and_then(|connection| connection.upgrade())
        {
            oldest.quic.close(
                CloseCode::Done.code().into(),
                b"too many connections are left",
            );
        }
        self.retiring.push_back(Arc::downgrade(&connection));
        connection.quic.streams.close();
        let context = self.context.clone();
        self.tasks.spawn(async move {
            if connection.quic.is_silent() {
                let answer =
                    tokio::time::timeout(LATE_ANSWER_WAIT, connection.quic.until_silence_is(false));
                if context.cut.run_until_cancelled(answer).await == Some(Ok(())) {
                    context.transports.flow_answered(&connection.quic);
                }
            }
            tokio::select! {
                biased;
                error = connection.quic.closed() => {
                    // No reconnect would show why the streams of this connection were cut.
                    if CloseReason::of(&error).is_untrusted()
                        || final_end::close_reason(&connection.quic, &context.clock).is_some()
                    {
                        report_loss(&context, &connection, &error);
                    }
                }
                () = connection.quic.streams.wait() => {}
                () = context.cut.cancelled() => {}
            }
            connection.close(context.cut.is_cancelled()).await;
        });
    }

    async fn end(&mut self) {
        if let Some((connection, _)) = self.current.take() {
            connection.close(true).await;
        }
        self.tasks.shutdown(CLOSE_GRACE * 2).await;
    }

    fn report_unreachable(&mut self, failures: Vec<ConnectFailure>, retry_in: Duration) {
        let causes: BTreeSet<_> = failures
            .iter()
            .map(|failure| (failure.at.clone(), failure.kind))
            .collect();
        if self.unreachable.should_report(causes) {
            self.context
                .report(&Event::Unreachable { failures, retry_in });
        }
    }

    /// Returns to a former certificate while the last one is not valid yet, and to the last one once it is.
    fn follow_clock(&self) {
        let current = self.context.credentials.now();
        if let Some(chosen) = current.changed_at(self.context.clock.unix_time()) {
            self.context.credentials.replace(chosen);
        }
    }

    /// Checks that the client's certificate is still valid, because no attempt can succeed after it has expired.
    fn check_time(&self) -> Result<(), String> {
        let credentials = self.context.credentials.now();
        // The proxy decides about an expired agent, and lists it. Another login may follow one by single sign-on.
        let is_checked = (credentials.identity().kind == Kind::User && !credentials.terms().is_sso)
            || credentials.enrolment().is_some();
        match self
            .context
            .clock
            .provider()
            .current_time()
            .filter(|_| is_checked)
        {
            Some(now) => credentials
                .check_time(now)
                .map_err(|error| error.to_string()),
            None => Ok(()),
        }
    }
}

/// The connection in use, and the reason to replace it, if there is one.
type Current = Option<(Arc<UserConnection>, Option<MoveReason>)>;

/// Completes when the connection in use is lost, and never if there is none. The loss restarts the backoff, because the
/// proxy may have refused during a drain, and restart now. Cancel safe.
async fn watch_current(context: &ClientContext, current: &mut Current, backoff: &mut Backoff) {
    let Some((connection, _)) = current else {
        return std::future::pending().await;
    };
    let error = connection.quic.closed().await;
    lost(context, connection, &error);
    *current = None;
    backoff.reset();
}

/// Reports that the connection in use was lost.
fn lost(context: &ClientContext, connection: &UserConnection, error: &ConnectionError) {
    context.state.send_replace(ClientState::Connecting);
    report_loss(context, connection, error);
}

fn report_loss(context: &ClientContext, connection: &UserConnection, error: &ConnectionError) {
    let why = final_end::close_reason(&connection.quic, &context.clock);
    context.report(&Event::Lost {
        proxy: connection.proxy.clone(),
        why: why.unwrap_or_else(|| error.to_string()),
    });
}

/// Applies the next announcement of the proxy. Cancel safe. It never completes if the proxy was leaving already, and has
/// refused the control stream.
pub(super) async fn receive_notice(control: &mut FrameStream, connection: &UserConnection) {
    match control.next().await {
        Ok(UserFrame::Draining(_)) => connection.leave(MoveReason::Draining),
        Ok(UserFrame::Isolation(notice)) => connection.set_isolated(notice.is_isolated),
        Ok(_) => {}
        Err(_) => std::future::pending().await,
    }
}

/// Formats failures as one text, one line each.
fn list(failures: &[ConnectFailure]) -> String {
    let lines: Vec<String> = failures
        .iter()
        .map(|failure| format!("{}: {}", failure.at, failure.message))
        .collect();
    lines.join("\n")
}

/// Returns the wait after a failed round, with full jitter.
pub(super) fn retry_delay(backoff: &mut Backoff, rng: &mut StdRng) -> Duration {
    rng.random_range(Duration::ZERO..=backoff.next_delay())
}

/// Returns the wait before a connection is replaced. The first replacement starts immediately.
fn replacement_delay(backoff: &mut Backoff, rng: &mut StdRng) -> Option<Duration> {
    let delay = retry_delay(backoff, rng);
    (backoff.attempts() > 1).then_some(delay)
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    #[test]
    fn the_bound_of_waits_doubles() {
        let mut backoff = Backoff::new(BACKOFF_FIRST, BACKOFF_MAX);
        let mut rng = StdRng::seed_from_u64(1);
        assert_eq!(replacement_delay(&mut backoff, &mut rng), None);
        backoff.reset();
        let mut longest = [Duration::ZERO; 12];
        for _ in 0..500 {
            backoff.reset();
            for longest in &mut longest {
                *longest = retry_delay(&mut backoff, &mut rng).max(*longest);
            }
        }
        for (failures, longest) in longest.iter().enumerate() {
            let bound =
                (BACKOFF_FIRST * 2u32.pow(u32::try_from(failures).unwrap())).min(BACKOFF_MAX);
            assert!(
                *longest <= bound && *longest > bound * 9 / 10,
                "{failures}: {longest:?}"
            );
        }
        assert!(
            replacement_delay(&mut backoff, &mut rng).is_some(),
            "a move after failures waits"
        );
    }
}
