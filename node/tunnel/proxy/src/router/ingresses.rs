//! Dials the backend of a port or of a TLS site through one of its agents.
//!
//! The HTTP edge pools its connections, so it drives the attempts itself (`edge_dialer.rs`).

use std::net::IpAddr;

use mesh_config::Backend;
use mesh_io::slots::Application;
use mesh_link::dial::EarlyBytes;
use mesh_proto::actor::Actor;
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::TraceContext;

use super::flow::DialledFlow;
use super::stream::Stream;
use super::{DialEntry, DialRequest, FailedDial, Router, SearchScope};

impl Router {
    /// Connects a stream to the target of `backend` through one of its agents. Also returns the trace of the dial.
    pub(crate) async fn dial_backend(
        &self,
        backend: &Backend,
        application: Application,
        actor: &Actor,
        client: Option<IpAddr>,
        entry: DialEntry,
        mut early: EarlyBytes<'_>,
    ) -> Result<(Stream, TraceContext), FailedDial> {
        let mut attempts = self
            .balancer
            .attempts(backend, actor)
            .with_application(application)
            .with_client(client, entry);
        attempts.wait_for_candidates().await;
        loop {
            let mut attempt = attempts.next_attempt()?;
            // The stream keeps a copy of its request, and so counts as load until it ends.
            attempt.request.load.clone_from(&attempt.load);
            // `early` has the client's first bytes, which can travel with the dial. Once sent, they must not go to
            // another agent, even if this one never answers. So they wait for the answer if there are alternatives.
            early.defer(attempt.request.has_alternatives);
            let dial = self.dial_with(&attempt.request, SearchScope::Mesh, &mut early);
            match dial.await {
                Ok(stream) => {
                    let trace = attempt.request.trace;
                    attempts.succeeded(attempt);
                    return Ok((stream, trace));
                }
                Err(error) => {
                    // The target may have received the client's bytes, so no other agent may get them.
                    attempt.request.has_alternatives &= !early.were_sent();
                    attempts.failed(attempt, error);
                }
            }
        }
    }

    /// Like [`Self::dial_backend`], for a UDP flow. Sends its `first` packet. Also returns the request that has
    /// succeeded.
    pub(crate) async fn dial_backend_flow(
        &self,
        backend: &Backend,
        actor: &Actor,
        client: IpAddr,
        entry: DialEntry,
        first: Option<&[u8]>,
    ) -> Result<(DialledFlow, DialRequest), FailedDial> {
        let mut attempts = self
            .balancer
            .attempts(backend, actor)
            .with_client(Some(client), entry)
            .with_protocol(IpProtocol::Udp);
        attempts.wait_for_candidates().await;
        loop {
            let mut attempt = attempts.next_attempt()?;
            attempt.request.load.clone_from(&attempt.load);
            match self
                .dial_flow(&attempt.request, SearchScope::Mesh, first)
                .await
            {
                Ok(flow) => {
                    // `balanced` lets a closed port pause the agent. `movable` ends the flow when its path stops
                    // answering and a better one exists.
                    let flow = flow.balanced(attempt.load, attempt.request.dial_target());
                    return Ok((
                        flow.movable(
                            self.failover.clone(),
                            attempt.request.clone(),
                            backend.clone(),
                        ),
                        attempt.request,
                    ));
                }
                Err(error) => attempts.failed(attempt, error),
            }
        }
    }
}
