//! Maintains the reverse connections of one intercept at one agent.
//!
//! Idle connections belong to a generation. A new one begins when the client moves to another proxy, and at intervals,
//! so that idle connections never hold up a drain and proxies check their grants again. The previous generation is
//! closed after the first attempt of the new one.

use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mesh_api::workload::EVENTS_DURATION;
use mesh_io::net::BoxFuture;
use mesh_io::tasks::{Tasks, sleep_until};
use mesh_proto::backoff::Backoff;
use mesh_proto::intercept::CONNECTIONS_MAX;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::connection::{Gaps, WorkloadStream};
use super::{Intercept, PoolState};
use crate::api::{ApiFailure, WorkloadApi};

/// The number of idle connections at rest, and during a burst of requests.
const IDLE_MIN: usize = 4;
const IDLE_MAX: usize = CONNECTIONS_MAX / 2;

const BACKOFF_FIRST: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The number of failed attempts before a warning. A few are usual when a proxy or an agent is replaced.
const FAILURES_BEFORE_WARNING: u32 = 7;

/// The longest wait until the agent confirms the end of an intercept.
const DELETE_TIMEOUT: Duration = Duration::from_secs(2);

/// Runs until the intercept has ended at this agent, and its connections have closed.
pub(super) async fn run(intercept: Arc<Intercept>, api: WorkloadApi) {
    let mut pool = ReversePool {
        intercept: intercept.clone(),
        api,
        opening: FuturesUnordered::new(),
        idle: FuturesUnordered::new(),
        busy: Tasks::new("intercepted connection"),
        generation: 0,
        oldest: watch::Sender::new(0),
        available: 0,
        wanted: 1,
        backoff: Backoff::new(BACKOFF_FIRST, BACKOFF_MAX),
        retry_at: None,
        warning: None,
    };
    let state = intercept.stop.run_until_cancelled(pool.maintain()).await;
    pool.opening.clear();
    if state.is_none() {
        let _ = timeout(
            DELETE_TIMEOUT,
            WorkloadStream::delete(&pool.api, &intercept.uri),
        )
        .await;
    }
    intercept.set_state(&pool.api.agent, state.flatten());
    pool.oldest.send_replace(u64::MAX);
    while let Some((_, connection, _)) = pool.idle.next().await {
        pool.close(connection);
    }
    pool.busy.join_all().await;
}

type Opened = Result<(WorkloadStream, Gaps), ApiFailure>;

struct ReversePool {
    intercept: Arc<Intercept>,
    api: WorkloadApi,
    /// Each returns its generation first.
    opening: FuturesUnordered<BoxFuture<'static, (u64, Opened)>>,
    /// Each returns its generation, the connection, and whether the agent has requested it.
    idle: FuturesUnordered<BoxFuture<'static, (u64, WorkloadStream, bool)>>,
    /// Connections that are in use, or closing.
    busy: Tasks,
    generation: u64,
    /// Idle connections of earlier generations close.
    oldest: watch::Sender<u64>,
    /// The number of opening and idle connections of this generation, and its target.
    available: usize,
    wanted: usize,
    backoff: Backoff,
    retry_at: Option<Instant>,
    /// The agent's last one.
    warning: Option<String>,
}

impl ReversePool {
    /// Returns the agent's refusal, or `None` if the agent has left the mesh.
    async fn maintain(&mut self) -> Option<PoolState> {
        let intercept = self.intercept.clone();
        let mut moved = pin!(intercept.context.moved.notified());
        let mut renew_at = Instant::now() + EVENTS_DURATION;
        loop {
            self.fill();
            tokio::select! {
                Some((generation, opened)) = self.opening.next() => {
                    if let ControlFlow::Break(state) = self.handle_opened(generation, opened) {
                        return state;
                    }
                }
                Some((generation, connection, is_requested)) = self.idle.next() => {
                    self.take(generation, connection, is_requested);
                }
                () = &mut moved => {
                    moved.set(intercept.context.moved.notified());
                    renew_at = Instant::now();
                }
                () = tokio::time::sleep_until(renew_at) => {
                    renew_at = Instant::now() + EVENTS_DURATION;
                    self.begin_generation();
                }
                () = sleep_until(self.retry_at) => self.retry_at = None,
                () = self.busy.reap() => {}
            }
        }
    }

    /// Breaks with the result of [`Self::maintain`].
    fn handle_opened(&mut self, generation: u64, opened: Opened) -> ControlFlow<Option<PoolState>> {
        if generation == self.generation {
            self.oldest.send_replace(generation);
        }
        match opened {
            Ok((connection, gaps)) => self.add(generation, connection, gaps),
            Err(ApiFailure::Final(why)) => {
                return ControlFlow::Break(Some(PoolState::Refused(why)));
            }
            Err(_) if !self.intercept.agents.borrow().contains(&self.api.agent) => {
                return ControlFlow::Break(None);
            }
            Err(ApiFailure::Temporary(why)) if generation == self.generation => self.back_off(why),
            Err(ApiFailure::Temporary(_)) => {}
        }
        ControlFlow::Continue(())
    }

    fn begin_generation(&mut self) {
        self.generation += 1;
        (self.available, self.wanted, self.retry_at) = (0, self.wanted.min(IDLE_MIN), None);
        if self.is_full() {
            self.oldest.send_replace(self.generation);
        }
    }

    fn is_full(&self) -> bool {
        self.opening.len() + self.idle.len() + self.busy.len() >= CONNECTIONS_MAX
    }

    fn fill(&mut self) {
        while self.retry_at.is_none() && self.available < self.wanted && !self.is_full() {
            let (api, intercept, generation) =
                (self.api.clone(), self.intercept.clone(), self.generation);
            self.available += 1;
            self.opening.push(Box::pin(async move {
                (generation, WorkloadStream::open(&api, &intercept.uri).await)
            }));
        }
    }

    fn add(&mut self, generation: u64, mut connection: WorkloadStream, gaps: Gaps) {
        let Gaps {
            earlier,
            is_by_taps,
            warning,
        } = gaps;
        if warning != self.warning {
            let text = warning.as_deref().unwrap_or("covers all pods now");
            self.intercept.warn(format!("{} {text}", self.intercept));
            self.warning = warning;
        }
        self.backoff.reset();
        self.wanted = self.wanted.max(IDLE_MIN);
        self.intercept.set_state(
            &self.api.agent,
            Some(PoolState::Connected {
                earlier,
                is_by_taps,
            }),
        );
        let mut oldest = self.oldest.subscribe();
        self.idle.push(Box::pin(async move {
            let is_requested = tokio::select! {
                biased;
                is_requested = connection.is_requested() => is_requested,
                _ = oldest.wait_for(|oldest| *oldest > generation) => false,
            };
            (generation, connection, is_requested)
        }));
    }

    fn take(&mut self, generation: u64, connection: WorkloadStream, is_requested: bool) {
        let is_current = generation == self.generation;
        self.available -= usize::from(is_current);
        if is_requested {
            if self.idle.len() < IDLE_MIN / 2 {
                self.wanted = IDLE_MAX.min(self.wanted + 1);
            }
            self.busy.spawn(connection.serve(self.intercept.clone()));
            if self.busy.len() >= CONNECTIONS_MAX {
                let (intercept, agent) = (&self.intercept, &self.api.agent);
                intercept.warn(format!("{intercept} at {agent} uses all {CONNECTIONS_MAX} connections: you get no further request until one ends"));
            }
            return;
        }
        self.close(connection);
        if is_current {
            // An agent that leaves a proxy may close each new connection at once.
            self.retry_at.get_or_insert(Instant::now() + BACKOFF_FIRST);
            self.wanted = self.available + 1;
        }
    }

    fn close(&mut self, connection: WorkloadStream) {
        self.busy.spawn(async { drop(connection.close().await) });
    }

    fn back_off(&mut self, why: String) {
        self.available -= 1;
        self.wanted = self.available + 1;
        if self.retry_at.is_some() {
            return;
        }
        self.retry_at = Some(Instant::now() + self.backoff.next_delay());
        if self.idle.is_empty() {
            let (intercept, agent) = (&self.intercept, &self.api.agent);
            if self.backoff.attempts() == FAILURES_BEFORE_WARNING {
                intercept.warn(format!(
                    "{intercept} at {agent} is interrupted: {why}; retrying"
                ));
            }
            intercept.set_state(agent, Some(PoolState::Retrying(why)));
        }
    }
}
