//! Finds the next path of a stream. A former path that still works stays in use between the requests.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use mesh_io::forward::resumable::{RECONNECT_GRACE, Relay, RelayError, RelayEvent};
use mesh_link::dial::{DialFailure, EarlyBytes};
use mesh_link::quic::StreamError;
use mesh_proto::name::NodeName;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{Resume, ResumeAnswer};
use rand::RngExt as _;
use tokio::time::Instant;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::Origin;
use super::pauses::PauseGuard;
use crate::connection::UserConnection;
use crate::detour::{self, SEARCH_DEADLINE};
use crate::dial::{self, DialError, DialledStream, Purpose, acquire};

/// The least time between two requests of a stream on one connection.
const RETRY_MIN: Duration = Duration::from_millis(50);

/// The longest such time. Between both, it is up to a quarter of the search so far, and of the time that is left.
const RETRY_MAX: Duration = Duration::from_secs(5);

/// The deadline of a request while the former path works, because that path rests meanwhile.
const MOVE_DEADLINE: Duration = Duration::from_secs(3);

/// How long a stream whose path works looks for a better one.
const MOVE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a proxy may not find the agent before the stream tries the other proxies, and again between such rounds.
const NO_AGENT_PATIENCE: Duration = Duration::from_secs(3);

/// The longest wait for a spare connection between two requests to the client's own proxy.
const SPARE_WAIT: Duration = Duration::from_secs(1);

/// The most proxies that one search avoids.
const UNABLE_MAX: usize = 32;

pub(super) struct PathSearch<'a> {
    origin: &'a mut Origin,
    /// The start of the search, or the loss of the path.
    since: Instant,
    retry_after: Duration,
    /// The first request on the connection of the last one.
    tried_since: Instant,
    unable: Vec<NodeName>,
    /// The first proxy that has not found the agent for long.
    doubted: Option<NodeName>,
    /// During a round of detours, the proxies that it has tried.
    detoured: Vec<NodeName>,
    /// The last round has found no other proxy.
    lacks_spares: bool,
    /// When the next round may begin.
    detour_at: Instant,
    /// A spare connection that has reached the agent, for the first request.
    known: Option<Arc<UserConnection>>,
    last_failure: Option<String>,
}

/// The result of one step of a search.
enum Step {
    Continue,
    Lost(StreamError),
    Attached,
    /// No further request can succeed, for this reason.
    GaveUp(String),
    Ended(Result<(), RelayError>),
}

impl From<RelayEvent> for Step {
    fn from(event: RelayEvent) -> Self {
        match event {
            RelayEvent::Detached(loss) => Self::Lost(loss),
            RelayEvent::MoveRequested => Self::Continue,
            RelayEvent::Ended(result) => Self::Ended(result),
        }
    }
}

impl<'a> PathSearch<'a> {
    pub(super) fn new(origin: &'a mut Origin) -> Self {
        let was_on_detour = std::mem::take(&mut origin.is_on_detour);
        let patience = if was_on_detour {
            Duration::ZERO
        } else {
            NO_AGENT_PATIENCE
        };
        Self {
            detoured: Vec::new(),
            lacks_spares: false,
            detour_at: Instant::now() + patience,
            known: detour::known(&origin.context, &origin.request.agent),
            origin,
            since: Instant::now(),
            retry_after: RETRY_MIN,
            tried_since: Instant::now(),
            unable: Vec::new(),
            doubted: None,
            last_failure: None,
        }
    }

    /// Returns the result of the stream if it has ended, and `None` if it continues on any path. `loss` is the error of
    /// the former path, unless that still works.
    pub(super) async fn run(
        mut self,
        relay: &mut Relay,
        mut loss: Option<StreamError>,
    ) -> Option<Result<(), RelayError>> {
        let (context, mut pause) = (self.origin.context.clone(), None);
        let timeout = Duration::from_millis(self.origin.ticket.timeout_ms);
        loop {
            // A complete stream only has to notify the agent.
            if let Some(loss) = loss.as_ref().filter(|_| !relay.stream().is_complete()) {
                pause.get_or_insert_with(|| PauseGuard::new(&context, loss, timeout));
            }
            let until = self.since
                + loss
                    .as_ref()
                    .map_or(MOVE_TIMEOUT, |_| timeout + RECONNECT_GRACE);
            let step = tokio::time::timeout_at(until, self.step(relay, loss.is_some())).await;
            relay.set_suspended(false);
            let why = match step.unwrap_or_else(|_| Step::GaveUp(self.timed_out(timeout))) {
                Step::Continue => continue,
                Step::Lost(error) => {
                    loss = Some(error);
                    (self.since, self.retry_after) = (Instant::now(), RETRY_MIN);
                    continue;
                }
                Step::Attached => {
                    pause.into_iter().for_each(PauseGuard::resumed);
                    return None;
                }
                Step::Ended(result) => return Some(result),
                Step::GaveUp(why) => why,
            };
            if let Some(pause) = pause {
                let request = &self.origin.request;
                pause.failed(format!("{}/{}: {why}", request.agent, request.target));
            }
            return loss.map(|loss| Err(RelayError::NotResumed { loss, why }));
        }
    }

    fn timed_out(&self, timeout: Duration) -> String {
        let timeout = humantime::format_duration(timeout);
        let last = self.last_failure.as_deref();
        let last = last.unwrap_or("no proxy has accepted a connection");
        format!(
            "no new path within {timeout}, the limit of --resume or agent.resume_timeout: {last}"
        )
    }

    /// Waits for the time of the next request and for a connection, and makes that request.
    async fn step(&mut self, relay: &mut Relay, is_lost: bool) -> Step {
        let acquired = tokio::select! {
            biased;
            event = relay.next_event() => return event.into(),
            acquired = self.next_connection() => acquired,
        };
        let ((connection, in_use), is_detour) = match acquired {
            Ok(acquired) => acquired,
            Err(error) => return Step::GaveUp(error.to_string()),
        };
        let origin = &mut *self.origin;
        if !is_detour && origin.tried.as_ptr() != Arc::as_ptr(&connection) {
            (origin.tried, self.tried_since) = (Arc::downgrade(&connection), Instant::now());
        }
        origin.attempts += 1;
        relay.set_suspended(true);
        let resume = Resume {
            instance: origin.ticket.instance,
            id: origin.ticket.id,
            attempt: origin.attempts,
            received: relay.stream().received_count(),
        };
        let (context, request) = (&origin.context, &origin.request);
        let deadline = if is_detour {
            SEARCH_DEADLINE
        } else if is_lost {
            context.config.dial_deadline
        } else {
            MOVE_DEADLINE
        };
        let (terms, mut early) = ((Purpose::Resume(resume), deadline), EarlyBytes::default());
        let dialled = tokio::select! {
            biased;
            event = relay.next_event() => return event.into(),
            dialled = dial::attempt(context, (&connection, in_use), request, terms, &mut early) => dialled,
        };
        origin.attempted_at = Some(Instant::now());
        match dialled {
            Ok(dialled) => {
                if is_detour {
                    context
                        .detours
                        .record(&request.agent, Some(&connection.proxy));
                    (origin.tried, origin.is_on_detour) = (Arc::downgrade(&connection), true);
                }
                Self::attach(relay, dialled)
            }
            Err(failure) => self.handle_failure(&connection, is_detour, failure, deadline),
        }
    }

    /// Returns the connection for the next request, and whether it is a spare one.
    async fn next_connection(
        &mut self,
    ) -> Result<((Arc<UserConnection>, TaskTrackerToken), bool), DialError> {
        // A path that fails right after each request must not cause a busy loop.
        if let Some(at) = self.origin.attempted_at.filter(|_| self.known.is_some()) {
            tokio::time::sleep_until(at + RETRY_MIN).await;
        }
        if let Some(spare) = self.next_spare().await {
            let in_use = spare.quic.streams.token();
            return Ok(((spare, in_use), true));
        }
        let origin = &*self.origin;
        if let Some(at) = origin.attempted_at {
            tokio::select! {
                biased;
                () = origin.has_untried_connection() => {}
                () = tokio::time::sleep_until(at + self.retry_after) => {}
            }
        }
        Ok((acquire(&origin.context, &Weak::new()).await?, false))
    }

    async fn next_spare(&mut self) -> Option<Arc<UserConnection>> {
        if self.detoured.is_empty() {
            return self.known.take();
        }
        let next = self.origin.context.spares.other_than(&self.detoured);
        // The agent may return to the client's own proxy, while a dead one delays the round.
        let spare = tokio::time::timeout(SPARE_WAIT, next).await.ok()?;
        if let Some(spare) = &spare {
            self.detoured.push(spare.proxy.clone());
        } else {
            self.lacks_spares = self.detoured.len() == 1;
            self.detoured.clear();
            self.detour_at = Instant::now() + NO_AGENT_PATIENCE;
        }
        spare
    }

    fn attach(relay: &mut Relay, dialled: DialledStream) -> Step {
        let Some(ResumeAnswer::Received(count)) = dialled.answer else {
            return Step::GaveUp("the answer has no count of bytes".into());
        };
        match relay.attach((dialled.tunnel, Bytes::new()), count) {
            Ok(()) => Step::Attached,
            Err(violation) => Step::Ended(Err(RelayError::Violation(violation))),
        }
    }

    fn handle_failure(
        &mut self,
        connection: &Arc<UserConnection>,
        is_detour: bool,
        failure: DialFailure,
        deadline: Duration,
    ) -> Step {
        if let DialFailure::Refused(refused) = &failure {
            connection.handle_refusal(refused);
        }
        let reason = failure.reason();
        let message = DialError::of(failure, connection.proxy.clone(), deadline).to_string();
        if matches!(reason, Reason::NotAllowed | Reason::BadTarget) {
            return Step::GaveUp(message);
        }
        if is_detour {
            return Step::Continue;
        }
        let context = &self.origin.context;
        if !detour::are_permitted(context, connection) {
            self.lacks_spares = true;
        } else if detour::is_without_path(reason)
            && self.detoured.is_empty()
            && Instant::now() >= self.detour_at
        {
            context.spares.request(connection);
            self.detoured.push(connection.proxy.clone());
        }
        let has_waited = self.tried_since.elapsed() >= NO_AGENT_PATIENCE;
        let first = || connection.proxy.clone();
        // Behind a load balancer, only a new connection leads to another proxy. That moves all streams, so it is tried once.
        let is_doubted = reason == Reason::NoAgent
            && has_waited
            && self.lacks_spares
            && *self.doubted.get_or_insert_with(first) == connection.proxy;
        if reason == Reason::Unsupported || is_doubted {
            if !self.unable.contains(&connection.proxy) && self.unable.len() < UNABLE_MAX {
                self.unable.push(connection.proxy.clone());
            }
            connection
                .unable_to_resume
                .send_replace(self.unable.clone());
        }
        let (waited, timeout) = (
            self.since.elapsed(),
            Duration::from_millis(self.origin.ticket.timeout_ms),
        );
        let left = timeout.saturating_sub(waited) + RECONNECT_GRACE;
        let longest = (waited.min(left) / 4).clamp(RETRY_MIN, RETRY_MAX);
        let mut random = self.origin.context.random.generator();
        self.retry_after = random.random_range(longest / 2..=longest).max(RETRY_MIN);
        self.last_failure = Some(message);
        Step::Continue
    }
}
