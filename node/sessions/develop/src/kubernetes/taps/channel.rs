//! The agent's end of the channel to the tap of one pod.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderValue, Request, Response, StatusCode};
use mesh_api::tap::TAP;
use mesh_io::http::http2::server_builder;
use mesh_io::net::{Socket, pipe};
use mesh_io::tasks::{Tasks, or_pending};
use mesh_proto::backoff::Backoff;
use mesh_proto::name::NodeName;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::TappedService;
use super::pod::FALLBACK;
use crate::DevelopContext;
use crate::intercepts::ConnectError;
use crate::intercepts::split::Session as _;
use crate::kubernetes::client::{Client, HANDSHAKE_TIMEOUT, KubernetesError};
use crate::kubernetes::ephemeral::{self, Wanted};
use crate::kubernetes::exec::Exec;
use crate::log_target;
use crate::remedy::{Installer, Remedy};
use crate::tap::channel::{self, STREAM_WINDOW_BYTES, STREAMS_MAX, WINDOW_BYTES};
use crate::tap::plan::{
    self, INTERCEPTS_PATH, PLANS_PATH, Plan, REASON_HEADER, STATUS_BYTES_MAX, Status,
};

/// The pauses between attempts to reach a tap. A new intercept ends a pause.
const RETRY: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));

/// A channel that ends earlier lengthens the pause before the next one.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// The largest head of a tap's request, in bytes.
const HEAD_BYTES_MAX: u32 = 4096;

/// What the tap of a pod should do.
#[derive(Clone, PartialEq)]
pub(super) struct Assignment {
    pub(super) pod: String,
    pub(super) is_ending: bool,
    pub(super) plan: Plan,
}

impl Assignment {
    pub(super) fn needs_tap(&self) -> bool {
        !self.is_ending && !self.plan.intercepts.is_empty()
    }
}

/// What the agent knows of a tap.
#[derive(Default)]
pub(super) struct TapState {
    /// Without a channel, the result of the last attempt.
    pub(super) status: Status,
    /// Why the tap has no channel, if an attempt has failed that may succeed later.
    pub(super) retrying: Option<String>,
}

#[derive(Clone)]
pub(super) struct PodChannel {
    agent: Arc<DevelopContext>,
    service: Arc<TappedService>,
    namespace: NodeName,
    uid: String,
    assignment: watch::Receiver<Assignment>,
}

impl PodChannel {
    pub(super) fn new(
        agent: Arc<DevelopContext>,
        service: Arc<TappedService>,
        namespace: NodeName,
        uid: String,
        assignment: watch::Receiver<Assignment>,
    ) -> Self {
        service
            .state
            .send_modify(|all| drop(all.insert(uid.clone(), TapState::default())));
        Self {
            agent,
            service,
            namespace,
            uid,
            assignment,
        }
    }

    /// Keeps a channel while the pod needs a tap, until the task is dropped.
    pub(super) async fn run(mut self) {
        let (mut retry, mut logged) = (RETRY, String::new());
        while self
            .assignment
            .wait_for(Assignment::needs_tap)
            .await
            .is_ok()
        {
            let assignment = self.assignment.borrow().clone();
            let (why, is_final) = match Box::pin(self.connect(&assignment.pod)).await {
                Ok(exec) => {
                    let started = Instant::now();
                    let why = Box::pin(self.serve(exec)).await;
                    if started.elapsed() >= STABLE_AFTER {
                        retry.reset();
                    }
                    (why, false)
                }
                Err(error) => self.explain(&error),
            };
            if why != logged && self.assignment.borrow().needs_tap() {
                tracing::warn!(target: log_target::KUBERNETES, namespace = %self.namespace, pod = assignment.pod, why, "cannot reach the tap of a pod; retrying");
                logged.clone_from(&why);
            }
            self.update(|state| {
                *state = TapState::default();
                if is_final {
                    (state.status.intercepts, state.status.failure) =
                        (assignment.plan.ids(), Some(why));
                } else {
                    state.retrying = Some(why);
                }
            });
            let _ = timeout(
                retry.next_delay(),
                self.assignment.wait_for(|new| *new != assignment),
            )
            .await;
        }
    }

    async fn connect(&self, pod: &str) -> Result<Exec, KubernetesError> {
        let context = json!({
            "runAsUser": 0, "runAsGroup": 0, "runAsNonRoot": false,
            "allowPrivilegeEscalation": false, "readOnlyRootFilesystem": true,
            "capabilities": { "add": ["NET_ADMIN"], "drop": ["ALL"] },
            "seccompProfile": { "type": "RuntimeDefault" },
        });
        let wanted = Wanted {
            kind: &TAP,
            pod,
            pod_uid: &self.uid,
            fields: json!({ "securityContext": context }),
        };
        let client = Client {
            kubernetes: &self.agent.kubernetes,
            namespace: &self.namespace,
        };
        ephemeral::connect(client, &wanted).await
    }

    /// Returns the message for developers, and whether only an operator can mend the cause.
    fn explain(&self, error: &KubernetesError) -> (String, bool) {
        let KubernetesError::Rejected(why) = error else {
            return (error.to_string(), !error.may_pass());
        };
        let message = if why.contains("violates PodSecurity") {
            format!(
                "Pod Security of the namespace {} forbids the tap, which needs root and NET_ADMIN: enforce the level privileged there, or {FALLBACK}",
                self.namespace
            )
        } else {
            let remedy = match Installer::of_agent() {
                Installer::None => "grant the rights of `mesh kube install --tap`".into(),
                Installer::Helm | Installer::KubeInstall => format!(
                    "check {} and the cluster's admission policies",
                    Remedy::Tap.name()
                ),
            };
            format!("{error}; {remedy}, or {FALLBACK}")
        };
        (message, true)
    }

    fn update(&self, change: impl FnOnce(&mut TapState)) {
        self.service
            .state
            .send_if_modified(|all| all.get_mut(&self.uid).map(change).is_some());
    }

    /// Returns why the channel has ended.
    async fn serve(&self, exec: Exec) -> String {
        tokio::select! {
            biased;
            why = exec.relay => why,
            Err(error) = self.accept_streams(exec.socket) => error.to_string(),
        }
    }

    async fn accept_streams(&self, socket: Box<dyn Socket>) -> io::Result<()> {
        let handshake = server_builder(STREAMS_MAX)
            .max_header_list_size(HEAD_BYTES_MAX)
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .handshake::<_, Bytes>(socket);
        let mut connection = timeout(HANDSHAKE_TIMEOUT, handshake)
            .await?
            .map_err(io::Error::other)?;
        let mut heartbeat = pin!(channel::heartbeat(connection.ping_pong()));
        let (mut streams, mut plans) = (Tasks::new("stream of a tap"), None);
        loop {
            let accepted = tokio::select! {
                biased;
                Err(error) = &mut heartbeat => return Err(error),
                ended = or_pending(plans.as_mut()) => return ended,
                () = streams.reap() => continue,
                accepted = connection.accept() => accepted.ok_or(io::ErrorKind::UnexpectedEof)?,
            };
            let (request, respond) = accepted.map_err(io::Error::other)?;
            if request.uri().path() == PLANS_PATH {
                plans = Some(Box::pin(self.send_plans(request.into_body(), respond)));
            } else if streams.len() < 2 * STREAMS_MAX as usize {
                streams.spawn(self.clone().serve_stream(request, respond));
            }
        }
    }

    async fn send_plans(
        &self,
        receive: RecvStream,
        mut respond: SendResponse<Bytes>,
    ) -> io::Result<()> {
        let send = respond
            .send_response(Response::new(()), false)
            .map_err(io::Error::other)?;
        let (socket, far) = pipe::pair();
        let (input, mut output) = tokio::io::split(socket);
        let plans = async {
            let mut assignment = self.assignment.clone();
            loop {
                let plan = assignment.borrow_and_update().plan.clone();
                plan::write(&mut output, &plan).await?;
                assignment.changed().await.map_err(io::Error::other)?;
            }
        };
        let statuses = plan::documents(input, STATUS_BYTES_MAX).try_for_each(|status| {
            self.update(|state| {
                *state = TapState {
                    status,
                    retrying: None,
                }
            });
            std::future::ready(Ok(()))
        });
        tokio::select! {
            biased;
            () = channel::bridge(far, send, receive) => Err(io::ErrorKind::UnexpectedEof.into()),
            ended = plans => ended,
            ended = statuses => ended,
        }
    }

    /// Connects a stream to a session. The tap is not trusted: it reaches only the intercepts of its plan.
    async fn serve_stream(
        mut self,
        request: Request<RecvStream>,
        mut respond: SendResponse<Bytes>,
    ) {
        let id = request
            .uri()
            .path()
            .strip_prefix(INTERCEPTS_PATH)
            .and_then(|id| id.parse().ok());
        let id = id.filter(|id| self.assignment.borrow().plan.ids().contains(id));
        let intercept = id.and_then(|id| self.agent.intercepts.get(id));
        let mut refusal = Response::new(());
        *refusal.status_mut() = StatusCode::SERVICE_UNAVAILABLE;
        let Some(intercept) = intercept else {
            return drop(respond.send_response(refusal, true));
        };
        let session = match intercept.connect().await {
            Ok(session) => session,
            Err(error) => {
                if let ConnectError::Refused(why) = error
                    && let Ok(why) = HeaderValue::try_from(
                        utf8_percent_encode(&why, NON_ALPHANUMERIC).to_string(),
                    )
                {
                    *refusal.status_mut() = StatusCode::BAD_GATEWAY;
                    refusal.headers_mut().insert(REASON_HEADER, why);
                }
                return drop(respond.send_response(refusal, true));
            }
        };
        let Ok(send) = respond.send_response(Response::new(()), false) else {
            return;
        };
        // An intercept that ends has its own rules for open connections.
        let is_revoked = |now: &Assignment| {
            !now.plan.ids().contains(&intercept.id) && !intercept.ended.is_cancelled()
        };
        tokio::select! {
            biased;
            _ = self.assignment.wait_for(is_revoked) => {}
            () = channel::bridge(session, send, request.into_body()) => {}
        }
    }
}
