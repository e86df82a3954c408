//! The tap's ends of the channels to agents.

use std::collections::BTreeMap;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use h2::client::SendRequest;
use http::{Request, StatusCode};
use hyper::rt::Executor as _;
use mesh_api::workload::ReverseQuery;
use mesh_io::http::executor::TrackedExecutor;
use mesh_io::http::http2::client_builder;
use mesh_io::net::{Socket, pipe};
use mesh_proto::intercept::ANSWER_TIMEOUT;
use mesh_proto::name::NodeName;
use parking_lot::Mutex;
use percent_encoding::percent_decode;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use super::channel::{self, STREAM_WINDOW_BYTES, STREAMS_MAX, WINDOW_BYTES};
use super::plan::{self, INTERCEPTS_PATH, PLAN_BYTES_MAX, PLANS_PATH, Plan, REASON_HEADER, Status};
use crate::intercepts::ConnectError;
use crate::intercepts::split::Session;
use crate::log_target;

/// How long a request waits for the agent, which waits for the session.
const AGENT_TIMEOUT: Duration = ANSWER_TIMEOUT.saturating_add(Duration::from_secs(1));

pub(super) type ChannelPlan = (Arc<Channel>, Arc<Plan>);

/// The channels that have a plan, by the order of their start.
#[derive(Default)]
pub(super) struct Channels {
    plans: Mutex<BTreeMap<u64, ChannelPlan>>,
    pub(super) changed: Notify,
}

pub(super) struct Channel {
    pub(super) number: u64,
    agent: SendRequest<Bytes>,
    streams: TrackedExecutor,
    pub(super) status: watch::Sender<Status>,
}

/// An intercept, as the tap reaches it.
#[derive(Clone)]
pub(super) struct RemoteSession {
    pub(super) channel: Arc<Channel>,
    pub(super) id: u64,
    pub(super) query: Arc<ReverseQuery>,
}

impl Channels {
    /// The newest is the first, because a new process of an agent replaces the previous one.
    pub(super) fn newest_first(&self) -> Vec<ChannelPlan> {
        self.plans.lock().values().rev().cloned().collect()
    }

    /// Serves a channel to its end. Its plan ends with it.
    pub(super) async fn serve(
        self: Arc<Self>,
        number: u64,
        socket: Box<dyn Socket>,
        streams: TrackedExecutor,
    ) {
        if let Err(error) = Box::pin(self.run(number, socket, streams)).await {
            tracing::info!(target: log_target::WORKLOAD, why = %error, "an agent has left");
        }
        self.plans.lock().remove(&number);
        self.changed.notify_one();
    }

    async fn run(
        &self,
        number: u64,
        socket: Box<dyn Socket>,
        streams: TrackedExecutor,
    ) -> io::Result<()> {
        let handshake = client_builder(STREAMS_MAX)
            .initial_window_size(STREAM_WINDOW_BYTES)
            .initial_connection_window_size(WINDOW_BYTES)
            .handshake(socket);
        let (agent, mut connection) = handshake.await.map_err(io::Error::other)?;
        let channel = Arc::new(Channel {
            number,
            agent,
            streams,
            status: watch::Sender::default(),
        });
        let heartbeat = channel::heartbeat(connection.ping_pong());
        tokio::select! {
            biased;
            ended = connection => ended.map_err(io::Error::other),
            Err(error) = heartbeat => Err(error),
            ended = self.follow_plans(number, &channel) => ended,
        }
    }

    async fn follow_plans(&self, number: u64, channel: &Arc<Channel>) -> io::Result<()> {
        let socket = channel.open(PLANS_PATH).await?;
        let (input, mut output) = tokio::io::split(socket.map_err(|_| io::ErrorKind::Unsupported)?);
        let mut plans = pin!(plan::documents::<Plan>(input, PLAN_BYTES_MAX));
        let mut status = channel.status.subscribe();
        loop {
            tokio::select! {
                biased;
                plan = plans.try_next() => {
                    let Some(plan) = plan? else { return Ok(()) };
                    tracing::info!(target: log_target::WORKLOAD, service = %plan.service, port = plan.port, intercepts = plan.intercepts.len(), "received a plan");
                    self.plans.lock().insert(number, (channel.clone(), Arc::new(plan)));
                    self.changed.notify_one();
                }
                Ok(()) = status.changed() => {
                    let status = status.borrow_and_update().clone();
                    plan::write(&mut output, &status).await?;
                }
            }
        }
    }
}

impl Channel {
    async fn open(&self, path: &str) -> io::Result<Result<Box<dyn Socket>, ConnectError>> {
        let request = Request::post(format!("http://agent{path}")).body(());
        let mut agent = self.agent.clone().ready().await.map_err(io::Error::other)?;
        let sent = agent.send_request(request.map_err(io::Error::other)?, false);
        let (response, send) = sent.map_err(io::Error::other)?;
        let response = response.await.map_err(io::Error::other)?;
        if let Some(reason) = response.headers().get(REASON_HEADER) {
            let reason = percent_decode(reason.as_bytes()).decode_utf8_lossy();
            return Ok(Err(ConnectError::Refused(reason.into_owned())));
        }
        if response.status() != StatusCode::OK {
            return Ok(Err(ConnectError::Unanswered));
        }
        let (socket, far) = pipe::pair();
        self.streams
            .execute(channel::bridge(far, send, response.into_body()));
        Ok(Ok(socket))
    }
}

impl Session for RemoteSession {
    fn user(&self) -> &NodeName {
        self.query.flag.user()
    }

    fn is_copy(&self) -> bool {
        self.query.copy
    }

    async fn connect(&self) -> Result<Box<dyn Socket>, ConnectError> {
        let path = format!("{INTERCEPTS_PATH}{}", self.id);
        match timeout(AGENT_TIMEOUT, self.channel.open(&path)).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) | Err(_) => Err(ConnectError::Unanswered),
        }
    }
}
