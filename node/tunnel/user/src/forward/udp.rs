//! Forwards local UDP ports.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_io::net::{FlowSocket, UdpPath};
use mesh_io::tasks::when_woken;
use mesh_link::flow::{FlowEnd, FlowOrigin, FlowPorts};
use mesh_proto::refusal::Reason;
use mesh_proto::target::IpProtocol;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::Forwarder;
use crate::refusals::RefusalThrottle;
use crate::{Event, Request, UserDialer};

/// The time that flows have for their last packets after a stop. Unlike a connection, a flow has no end to wait for.
const FLOW_GRACE: Duration = Duration::from_secs(1);

impl Forwarder {
    /// Serves bound UDP ports, each with the address that programs use for it, and its target. They count as one forward in the reports of refusals.
    ///
    /// `flows` has their limit. [`Self::open`] does not count flows.
    #[doc(hidden)]
    pub fn add_flows(
        &mut self,
        flows: &Arc<FlowPorts>,
        ports: impl IntoIterator<Item = (SocketAddr, Arc<dyn FlowSocket>, Request)>,
        idle_timeout: Duration,
    ) {
        let (context, refusals) = (&self.context, Arc::default());
        for (local, socket, request) in ports {
            let forward = UdpForward {
                dialer: context.dialer.clone(),
                local,
                request,
                idle_timeout,
                refusals: Arc::clone(&refusals),
            };
            let (flows, stop) = (flows.clone(), context.stop.clone());
            self.tasks.spawn_until(&context.cut, async move {
                let grace = async {
                    stop.cancelled().await;
                    tokio::time::sleep(FLOW_GRACE).await;
                };
                tokio::select! {
                    biased;
                    () = flows.serve(socket, forward, stop.clone()) => {}
                    () = when_woken(grace) => {}
                }
            });
        }
    }
}

/// The target of one UDP port.
struct UdpForward {
    dialer: UserDialer,
    local: SocketAddr,
    request: Request,
    idle_timeout: Duration,
    refusals: Arc<Mutex<RefusalThrottle>>,
}

impl UdpForward {
    fn report(&self, reason: &'static str, message: &str) {
        let count = self.refusals.lock().count(reason, Instant::now());
        if let Some(untold) = count {
            let Request { agent, target } = &self.request;
            self.dialer.report(&Event::Refused {
                local: self.local.to_string(),
                remote: format!("{agent}/{}", IpProtocol::Udp.to(target)),
                reason,
                message: message.to_owned(),
                untold,
            });
        }
    }
}

impl FlowOrigin for UdpForward {
    fn idle_timeout(&self) -> Duration {
        self.idle_timeout
    }

    async fn dial(&self, _: UdpPath, first: Option<&[u8]>) -> Result<Box<dyn FlowEnd>, Reason> {
        let dialled = self.dialer.dial_flow(&self.request, first).await;
        dialled.map_err(|error| {
            self.report(error.reason(), &error.to_string());
            error.reason().parse().unwrap_or(Reason::Lost)
        })
    }

    fn refused(&self, _: UdpPath, reason: Reason, message: &str) {
        self.report(reason.as_str(), message);
    }
}
