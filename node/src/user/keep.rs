//! Maintains one connection. Replaces it if it is lost, if its proxy drains, and if its proxy does not respond.

use std::collections::{BTreeSet, VecDeque};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

use mesh_proto::backoff::Backoff;
use mesh_proto::close::CloseCode;
use mesh_proto::wire::ProxyFrame;
use rand::Rng as _;
use rand::rngs::StdRng;
use tokio::time::Instant;

use super::candidates::Candidates;
use super::connect::{self, Accepted};
use super::connection::UserConnection;
use super::event::{Event, Failure, Why};
use super::{GaveUp, Shared, State};
use crate::connect::{CLOSE_GRACE, ConnectErrorKind, FrameStream};
use crate::quic::ConnectionError;
use crate::tasks::Tasks;
use crate::throttle::Throttle;

/// The upper bound of the wait after the first failure. It doubles with each further failure.
const BACKOFF_FIRST: Duration = Duration::from_millis(250);

/// The largest upper bound. It is less than the time that a local connection waits for a proxy.
const BACKOFF_MAX: Duration = Duration::from_secs(10);

/// A connection that was open this long resets the backoff.
const SETTLED: Duration = Duration::from_secs(30);

/// The least time between two reports of the same failures.
const REPORT_INTERVAL: Duration = Duration::from_secs(60);

/// The most replaced connections that stay open for their streams. Beyond that, the oldest is closed.
const RETIRING_MAX: usize = 8;

/// Runs until the client ends. If no attempt can succeed, sets [`State::Failed`] and waits for the end.
pub(super) async fn run(shared: Arc<Shared>) {
    let mut keeper = Keeper {
        candidates: Candidates::default(),
        backoff: Backoff::new(BACKOFF_FIRST, BACKOFF_MAX),
        rng: shared.random.generator(),
        was_connected: false,
        unreachable: Throttle::every(REPORT_INTERVAL),
        current: None,
        retiring: VecDeque::new(),
        tasks: Tasks::new("connection that is left"),
        shared,
    };
    let cut = keeper.shared.cut.clone();
    let outcome = cut.run_until_cancelled(keeper.keep()).await;
    if let Some(gave_up) = outcome {
        keeper.shared.state.send_replace(State::Failed(gave_up));
        cut.cancelled().await;
    }
    keeper.end().await;
}

struct Keeper {
    shared: Arc<Shared>,
    candidates: Candidates,
    backoff: Backoff,
    rng: StdRng,
    was_connected: bool,
    unreachable: Throttle<BTreeSet<(String, ConnectErrorKind)>>,
    current: Current,
    retiring: VecDeque<Weak<UserConnection>>,
    tasks: Tasks,
}

impl Keeper {
    async fn keep(&mut self) -> GaveUp {
        loop {
            let (held, mut control) = match self.connect().await {
                Ok((held, control)) => (Arc::new(held), control),
                Err(gave_up) => return gave_up,
            };
            self.adopt(&held);
            let since = Instant::now();
            let left = loop {
                tokio::select! {
                    biased;
                    error = held.quic.closed() => break Err(error),
                    why = held.leave_requested() => break Ok(why),
                    () = draining(&mut control) => held.leave(Why::Draining),
                    () = self.tasks.reap() => {}
                }
            };
            self.candidates.left(held.remote);
            if since.elapsed() >= SETTLED {
                self.backoff.reset();
            }
            match left {
                // The connection stays in use until there is another one.
                Ok(why) => self.current = Some((held, Some(why))),
                Err(error) => {
                    self.current = None;
                    lost(&self.shared, &held, &error);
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
            if let Err(error) = self.check_time() {
                return Err(GaveUp::Expired(error));
            }
            let round = connect::round(&self.shared, &mut self.candidates);
            let outcome = watching(&self.shared, &mut self.current, round).await;
            let failures = match outcome {
                Ok(accepted) => return Ok(accepted),
                Err(failures) => failures,
            };
            let hopeless = |failure: &Failure| failure.kind == ConnectErrorKind::Untrusted;
            if !self.was_connected && !failures.is_empty() && failures.iter().all(hopeless) {
                return Err(GaveUp::Untrusted(list(&failures)));
            }
            let retry_in = retry_delay(&mut self.backoff, &mut self.rng);
            self.report_unreachable(failures, retry_in);
            self.sleep(retry_in).await;
        }
    }

    async fn sleep(&mut self, wait: Duration) {
        watching(&self.shared, &mut self.current, tokio::time::sleep(wait)).await;
    }

    /// Uses a connection for all new streams, and retires the previous one.
    fn adopt(&mut self, held: &Arc<UserConnection>) {
        let former = self.current.replace((held.clone(), None));
        let (proxy, remote) = (held.proxy.clone(), held.remote);
        let event = match &former {
            Some((former, why)) if former.quic.is_open() => Event::Moved {
                from: former.proxy.clone(),
                proxy,
                remote,
                why: why.unwrap_or(Why::Silent),
            },
            Some(_) | None => Event::Connected { proxy, remote },
        };
        self.was_connected = true;
        self.unreachable.reset();
        self.shared.report(&event);
        self.shared
            .state
            .send_replace(State::Connected(held.clone()));
        if let Some((former, _)) = former {
            self.retire(former);
        }
    }

    /// Closes a connection when its streams have ended.
    fn retire(&mut self, held: Arc<UserConnection>) {
        self.retiring.retain(|held| held.strong_count() > 0);
        if self.retiring.len() >= RETIRING_MAX
            && let Some(oldest) = self.retiring.pop_front().and_then(|held| held.upgrade())
        {
            oldest.quic.close(
                CloseCode::Done.code().into(),
                b"too many connections are left",
            );
        }
        self.retiring.push_back(Arc::downgrade(&held));
        held.quic.streams.close();
        let cut = self.shared.cut.clone();
        self.tasks.spawn(async move {
            tokio::select! {
                biased;
                _ = held.quic.closed() => {}
                () = held.quic.streams.wait() => {}
                () = cut.cancelled() => {}
            }
            held.close().await;
        });
    }

    async fn end(&mut self) {
        if let Some((held, _)) = self.current.take() {
            held.close().await;
        }
        self.tasks.shutdown(CLOSE_GRACE * 2).await;
    }

    fn report_unreachable(&mut self, failures: Vec<Failure>, retry_in: Duration) {
        let causes: BTreeSet<_> = failures
            .iter()
            .map(|failure| (failure.at.clone(), failure.kind))
            .collect();
        if self.unreachable.should_report(causes) {
            self.shared
                .report(&Event::Unreachable { failures, retry_in });
        }
    }

    /// Checks that the client's certificate is still valid. The certificate is read only once, so no attempt can
    /// succeed after it has expired.
    fn check_time(&self) -> Result<(), String> {
        match self.shared.clock.provider().current_time() {
            Some(now) => self
                .shared
                .config
                .credentials
                .check_time(now)
                .map_err(|error| error.to_string()),
            None => Ok(()),
        }
    }
}

/// The connection in use, and the reason to replace it, if there is one.
type Current = Option<(Arc<UserConnection>, Option<Why>)>;

/// Waits for `work`, and reports if the connection in use ends meanwhile.
async fn watching<T>(shared: &Shared, current: &mut Current, work: impl Future<Output = T>) -> T {
    let mut work = pin!(work);
    if let Some((held, _)) = current {
        tokio::select! {
            biased;
            done = &mut work => return done,
            error = held.quic.closed() => lost(shared, held, &error),
        }
        *current = None;
    }
    work.await
}

/// Reports that the connection in use was lost.
fn lost(shared: &Shared, held: &UserConnection, error: &ConnectionError) {
    shared.state.send_replace(State::Connecting);
    shared.report(&Event::Lost {
        proxy: held.proxy.clone(),
        why: error.to_string(),
    });
}

/// Completes when the proxy announces that it is about to leave. Cancel safe. It never completes for older proxies,
/// which refuse the control stream; they refuse dials when they leave.
async fn draining(control: &mut FrameStream) {
    loop {
        match control.next().await {
            Ok(ProxyFrame::Draining(_)) => return,
            Ok(ProxyFrame::Hello(_) | ProxyFrame::Released(_) | ProxyFrame::Members(_)) => {}
            Err(_) => std::future::pending().await,
        }
    }
}

/// Formats failures as one text, one line each.
fn list(failures: &[Failure]) -> String {
    let lines: Vec<String> = failures
        .iter()
        .map(|failure| format!("{}: {}", failure.at, failure.message))
        .collect();
    lines.join("\n")
}

/// Returns the wait after a failed round, with full jitter.
fn retry_delay(backoff: &mut Backoff, rng: &mut StdRng) -> Duration {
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
