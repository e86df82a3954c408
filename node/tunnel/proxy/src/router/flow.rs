//! The result of a dial for UDP. A *flow* is the exchange of packets between one client and one UDP target.
//!
//! A [`DialledFlow`] has a [`FlowEnd`], which sends and receives packets. If an agent serves the target, the router
//! dials a QUIC stream as it does for TCP, with the same checks and the same search for the agent, and wraps that
//! stream. If this proxy reaches the target itself, the end is a UDP socket.
//!
//! UDP has no handshake, so a dial succeeds even if the target is down. [`verdict`] detects that from the flow itself.

pub(super) mod verdict;

use std::sync::Arc;

use mesh_config::Backend;
use mesh_link::flow::{self, FlowAddresses, FlowEnd, FlowError};
use mesh_link::observe::metrics::StreamMeter;
use mesh_proto::target::DialTarget;

use super::failover::Failover;
use super::{DialRequest, FlowVerdict, LoadGuard, SearchScope, StreamRoute, on_verdict};
use crate::log_target;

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
        failover: Arc<Failover>,
        request: DialRequest,
        backend: Backend,
    ) -> Self {
        let route = std::mem::take(&mut self.route);
        self.end = flow::until(self.end, async move {
            failover
                .superseded(&route, &request, SearchScope::Mesh, Some(backend.choice()))
                .await;
        });
        self
    }

    /// Reports the target's health to the load balancer. If the target's port is closed, the agent is *paused*: other
    /// agents are preferred for a while. An answer from the target ends the pause.
    ///
    /// `load` names the agent that the balancer chose. It is `None` if there was no choice, and nothing is reported
    /// then.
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
                    tracing::info!(target: log_target::ROUTER, %agent, %target, %error, ?pause, "pausing an agent that failed");
                }
            });
        }
        self
    }
}
