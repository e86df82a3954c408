//! Dials of UDP flows. A *flow* is the exchange of packets between one client and one UDP target.
//!
//! The UDP ingress and other nodes request flows through [`Router::dial_flow`]. A flow through an agent is dialled like
//! a stream, with the same checks and the same search, and its stream is then wrapped as a [`FlowEnd`], which sends and
//! receives packets. For a target of this proxy, the end is a UDP socket.
//!
//! - [`verdict`] finds out whether the target of a flow runs, which its dial does not show.

pub(super) mod verdict;

use std::sync::Arc;

use mesh_config::Backend;
use mesh_link::flow::{self, FlowAddresses, FlowEnd, FlowError};
use mesh_link::observe::metrics::StreamMeter;
use mesh_proto::refusal::Reason;
use mesh_proto::target::DialTarget;
use tokio::time::Instant;

use super::stream::Stream;
use super::{
    Destination, DialRequest, FailedDial, FlowVerdict, LoadGuard, Router, SearchScope, StreamRoute,
    on_verdict,
};
use crate::context::metrics::Path;

const LOG_TARGET: &str = "node::proxy::router::flow";

/// A flow whose dial has succeeded.
pub(crate) struct DialledFlow {
    /// Sends packets to the target, and receives its answers.
    pub(crate) end: Box<dyn FlowEnd>,
    pub(super) meter: Arc<StreamMeter>,
    /// The path of the flow, which is watched in case it stops answering.
    pub(super) route: StreamRoute,
    /// Set if this proxy sends to the target itself.
    pub(crate) direct: Option<FlowAddresses>,
}

impl DialledFlow {
    /// Ends the flow when its path has stopped answering and a better one exists. The client's next packet then dials a
    /// new flow, which takes that path.
    pub(super) fn movable(
        mut self,
        router: Arc<Router>,
        request: DialRequest,
        backend: Backend,
    ) -> Self {
        let route = std::mem::take(&mut self.route);
        self.end = flow::until(self.end, async move {
            router
                .superseded(&route, &request, SearchScope::Mesh, Some(backend.choice()))
                .await;
        });
        self
    }

    /// Lets the flow influence the choice among several agents: a closed port pauses the agent, so that other agents
    /// are preferred for a while, and an answer ends the pause. `load` is `None` if there was no choice.
    pub(super) fn balanced(mut self, load: Option<LoadGuard>, target: DialTarget) -> Self {
        if let Some(load) = load {
            self.end = on_verdict(self.end, move |verdict| {
                let usage = load.usage();
                let agent = load.agent();
                let error = FlowError::Refused;
                if verdict == FlowVerdict::Answered {
                    usage.resume(agent, &target);
                } else if verdict == FlowVerdict::Refused
                    && let Some(pause) = usage.pause(agent, &target)
                {
                    tracing::info!(target: LOG_TARGET, %agent, %target, %error, ?pause, "pausing an agent that failed");
                }
            });
        }
        self
    }
}

impl Router {
    /// Like [`Self::dial`], for a request of UDP. Sends the `first` packet.
    pub(crate) async fn dial_flow(
        &self,
        request: &DialRequest,
        scope: SearchScope,
        first: Option<&[u8]>,
    ) -> Result<DialledFlow, FailedDial> {
        // For a target of this proxy, `dial` would connect a TCP socket, so its steps are repeated here for UDP.
        if self.resolve(&request.agent) == Some(Destination::Here) {
            let started = Instant::now();
            let (path, result) = match self.admit(request, scope).await {
                Ok(_) => (
                    Path::Local,
                    self.connect_flow_directly(request, first).await,
                ),
                Err(refusal) => (Path::None, Err(refusal)),
            };
            return self.record(request, path, started, result);
        }

        let stream = self
            .dial(request, scope, Some(flow::early_bytes(first)))
            .await?;
        let route = self.route_of(request, &stream);
        match stream {
            Stream::Tunnel(stream) => Ok(DialledFlow {
                meter: stream.meter().clone(),
                end: flow::over(stream),
                direct: None,
                route,
            }),
            // This is not expected, because targets of this proxy were handled above.
            Stream::Direct(_) => {
                Err(request.error(Reason::Internal, "a flow has reached a TCP socket"))
            }
        }
    }
}
