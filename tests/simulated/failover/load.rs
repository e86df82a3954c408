//! Steady traffic around a fault, and the bounds that it must meet.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use futures_util::future::join_all;
use mesh_harness::Result;
use mesh_harness::clusters::ping;
use mesh_harness::sim::Datagrams;
use node::net::Socket;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use crate::agents::support::{MS, SECOND};

/// The longest wait of a request, a stream or a flow.
const WAIT_MAX: Duration = Duration::from_secs(4);

/// Requests that start this long after the fault must succeed.
const DETECTION: Duration = Duration::from_secs(2);

const INTERVAL: Duration = Duration::from_millis(250);

/// The load continues until the former connections have timed out.
const ROUNDS: u32 = 92;

/// Whether the mesh may send a request again. If not, one on the failed path may wait for the idle timeout.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Retry {
    Safe,
    Forbidden,
}

pub(super) struct Load {
    fault_at: Instant,
    checks: JoinSet<Result>,
}

impl Load {
    pub(super) fn new() -> Self {
        Self {
            // The dials of the last round have completed by then, but its HTTP requests have not.
            fault_at: Instant::now() + 12 * INTERVAL + 200 * MS,
            checks: JoinSet::new(),
        }
    }

    /// Starts a request in each round, whose number `request` receives.
    pub(super) fn add_requests<F>(
        &mut self,
        kind: &'static str,
        retry: Retry,
        request: impl Fn(u32) -> F,
    ) where
        F: Future<Output = Result> + Send + 'static,
    {
        let mut rounds = Vec::new();
        for round in 0..ROUNDS {
            let start = Instant::now() + round * INTERVAL;
            rounds.push(check_request(
                Box::pin(request(round)),
                retry,
                start,
                self.fault_at,
            ));
        }
        self.checks.spawn(async move {
            let results = join_all(rounds).await;
            results.into_iter().collect::<Result>().context(kind)
        });
    }

    /// Adds a stream to an echo service.
    pub(super) fn add_stream(&mut self, mut socket: Box<dyn Socket>) {
        self.checks.spawn(async move {
            for round in 0..ROUNDS {
                let echo = timeout(WAIT_MAX, ping(&mut socket)).await;
                echo.with_context(|| format!("the stream stalled in round {round}"))?
                    .context("the stream failed")?;
                sleep(INTERVAL).await;
            }
            Ok(())
        });
    }

    /// Adds a UDP flow to an echo service.
    pub(super) fn add_flow(&mut self, socket: Datagrams, ingress: SocketAddr) {
        self.checks.spawn(async move {
            let mut last_echo = Instant::now();
            for round in 0..ROUNDS {
                socket.send_to(b"x", ingress);
                while let Ok(Ok(_)) = timeout(INTERVAL, socket.recv_from()).await {
                    last_echo = Instant::now();
                }
                ensure!(
                    last_echo.elapsed() <= WAIT_MAX,
                    "a flow stalled until round {round}"
                );
            }
            Ok(())
        });
    }

    /// Waits for the time at which the scenario must cause its fault.
    pub(super) async fn until_fault(&self) {
        sleep_until(self.fault_at).await;
    }

    /// Waits for the end of the load, and reports the first violation of each part.
    pub(super) async fn finish(mut self) -> Result {
        let mut errors = Vec::new();
        while let Some(result) = self.checks.join_next().await {
            errors.extend(result?.err().map(|error| format!("{error:#}")));
        }
        ensure!(errors.is_empty(), "{errors:#?}");
        Ok(())
    }
}

async fn check_request(
    request: impl Future<Output = Result>,
    retry: Retry,
    start: Instant,
    fault_at: Instant,
) -> Result {
    sleep_until(start).await;
    let offset = (start - fault_at).as_secs_f64() - (fault_at - start).as_secs_f64();
    let when = format!("started at {offset:+.2} s from the fault");
    let result = timeout(30 * SECOND, request).await.context(when.clone())?;
    let wait = start.elapsed();
    let is_affected = Instant::now() >= fault_at && start < fault_at + DETECTION;
    let may_wait = is_affected && retry == Retry::Forbidden;
    ensure!(wait <= WAIT_MAX || may_wait, "{when}: waited {wait:?}");
    if is_affected {
        Ok(())
    } else {
        result.context(when)
    }
}
