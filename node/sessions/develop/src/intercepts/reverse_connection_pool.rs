//! One intercept: assigns its idle reverse connections to requests.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use mesh_api::admin_api::{InterceptReport, InterceptReportFields};
use mesh_io::changes::Changes;
use mesh_io::net::Socket;
use mesh_proto::actor::{Actor, UserAttributes};
use mesh_proto::intercept::{ANSWER_TIMEOUT, EndReason, InterceptRule};
use mesh_proto::name::NodeName;
use mesh_proto::principal::Principal;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Intercepts;
use super::split::Session;

/// Delivers the answer of a session to the request that waits for it.
pub(super) type AnswerSender = oneshot::Sender<Result<Box<dyn Socket>, ConnectError>>;

/// Why a session does not get a request. No byte of the request was sent.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum ConnectError {
    /// The session did not answer in time, is skipped, or has ended.
    Unanswered,
    /// The session cannot reach the developer's program, for this reason.
    Refused(String),
}

/// An intercept or an exposed port.
#[derive(Debug)]
pub(crate) struct Intercept {
    pub(crate) id: u64,
    pub(crate) rule: InterceptRule,
    /// Those of the certificate that has opened the latest reverse connection.
    pub(super) attributes: Mutex<UserAttributes>,
    pub(crate) started: Instant,
    /// Notified when the session has missed an answer.
    pub(super) skips: Changes,
    pub(crate) ended: CancellationToken,
    pub(super) end_reason: OnceLock<EndReason>,
    registry: Weak<Intercepts>,
    since_unix: u64,
    /// The newest connection is the last. It is used first, because it is the least likely to have failed unnoticed.
    idle: Mutex<Vec<oneshot::Sender<AnswerSender>>>,
    arrivals: Changes,
    developer: AtomicU64,
    original: AtomicU64,
    refused: AtomicU64,
}

impl Intercept {
    pub(super) fn new(
        registry: &Arc<Intercepts>,
        id: u64,
        rule: InterceptRule,
        attributes: UserAttributes,
    ) -> Self {
        Self {
            id,
            rule,
            attributes: Mutex::new(attributes),
            started: Instant::now(),
            skips: Changes::default(),
            ended: CancellationToken::new(),
            end_reason: OnceLock::new(),
            registry: Arc::downgrade(registry),
            since_unix: registry.clock.unix_seconds(),
            idle: Mutex::default(),
            arrivals: Changes::default(),
            developer: AtomicU64::new(0),
            original: AtomicU64::new(0),
            refused: AtomicU64::new(0),
        }
    }

    /// Returns its developer, on whose rights it depends.
    pub(crate) fn owner(&self) -> Actor {
        Actor {
            principal: Principal::User(self.rule.flag.user().clone()),
            attributes: self.attributes.lock().clone(),
        }
    }

    /// Adds an idle connection, until the receiver gets a request or is dropped.
    pub(super) fn offer(&self) -> oneshot::Receiver<AnswerSender> {
        let (sender, receiver) = oneshot::channel();
        let mut idle = self.idle.lock();
        idle.retain(|connection| !connection.is_closed());
        idle.push(sender);
        drop(idle);
        self.arrivals.notify();
        receiver
    }

    /// Returns the numbers of requests that the session has accepted, not answered, and refused.
    pub(super) fn counts(&self) -> [u64; 3] {
        [&self.developer, &self.original, &self.refused].map(|count| count.load(Ordering::Relaxed))
    }

    /// Returns the description that other developers may see.
    pub(crate) fn report(&self) -> InterceptReport {
        let rule = &self.rule;
        InterceptReportFields {
            id: self.id,
            who: Principal::User(rule.flag.user().clone()).to_string(),
            service: rule.service.to_string(),
            header: rule.header.as_ref().map(|header| header.name().to_owned()),
            path: rule.path.as_ref().map(ToString::to_string),
            all: rule.all,
            copy: rule.copy,
            expose: rule.expose,
            since: self.since_unix,
            activity: None,
        }
        .build()
    }

    /// Tries idle connections until the session answers on one.
    async fn answer(&self) -> Result<Box<dyn Socket>, ConnectError> {
        let mut arrivals = self.arrivals.watch();
        loop {
            let Some(connection) = self.idle.lock().pop() else {
                arrivals.changed().await;
                continue;
            };
            let (sender, answer) = oneshot::channel();
            let _ = connection.send(sender);
            if let Ok(answer) = answer.await {
                return answer;
            }
        }
    }
}

impl Session for Arc<Intercept> {
    fn user(&self) -> &NodeName {
        self.rule.flag.user()
    }

    fn is_copy(&self) -> bool {
        self.rule.copy
    }

    /// Connects to the developer's program within [`ANSWER_TIMEOUT`], and counts one request. Cancel-safe.
    async fn connect(&self) -> Result<Box<dyn Socket>, ConnectError> {
        let registry = self.registry.upgrade().ok_or(ConnectError::Unanswered)?;
        let mut skips = self.skips.watch();
        let mut result = Err(ConnectError::Unanswered);
        if registry.is_active(self.id) {
            tokio::select! {
                biased;
                answer = self.answer() => result = answer,
                () = self.ended.cancelled() => {}
                () = skips.changed() => {}
                // All connections may be in use, which does not affect the other intercepts of the session.
                () = tokio::time::sleep(ANSWER_TIMEOUT) => registry.missed(|rule| *rule == self.rule),
            }
        }
        let (count, label) = match &result {
            Ok(_) => (&self.developer, "developer"),
            Err(ConnectError::Unanswered) => (&self.original, "original"),
            Err(ConnectError::Refused(_)) => (&self.refused, "refused"),
        };
        count.fetch_add(1, Ordering::Relaxed);
        if !self.rule.expose {
            registry.metrics.intercepted(label);
        }
        result
    }
}
