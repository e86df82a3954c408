//! UDP ports, each of which forwards its flows to one target of an agent.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use mesh_config::{IngressProtocol, UdpSpec};
use mesh_io::net::UdpPath;
use mesh_io::tasks::Tasks;
use mesh_io::throttle::Throttle;
use mesh_link::flow::{self, FlowEnd, FlowOrigin};
use mesh_proto::flow::IDLE_TIMEOUT;
use mesh_proto::refusal::Reason;
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::ports::UdpPort;
use super::revocation::describe_refusal;
use super::{Ingress, IngressSettings};
use crate::context::lifecycle::Phase;
use crate::log_target;
use crate::router::{DialRequest, FlowVerdict, on_verdict};

/// The label of this kind in the metrics.
const KIND: &str = "udp";

/// An ingress logs refusals of one reason at most this often, because each packet of a flood can cause one.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Serves the ports until a drain has ended their flows. Unlike a connection, a flow needs its port, so it ends at once
/// when the ingress is removed.
pub(super) async fn serve(ports: Vec<Arc<UdpPort>>, ingress: Arc<Ingress>, gauge: IntGauge) {
    let mut reloads = ingress.settings.changes();
    let flows_max = || ingress.settings().config.connections_max as usize;
    let flows = ingress
        .context
        .udp_ports
        .add(flows_max(), "ingress.connections_max", Some(gauge));
    let (leaving, logs) = (CancellationToken::new(), Arc::default());
    let mut tasks = Tasks::new("UDP port of an ingress");
    for (offset, port) in (0..).zip(ports) {
        let origin = Origin {
            ingress: ingress.clone(),
            offset,
            logs: Arc::clone(&logs),
        };
        let (flows, leaving) = (flows.clone(), leaving.clone());
        tasks.spawn(async move {
            let _reader = port.reader.acquire().await;
            flows.serve(port.clone(), origin, leaving).await;
        });
    }
    let lifecycle = &ingress.context.lifecycle;
    let drain = async {
        lifecycle.wait_for(|phase| phase == Phase::Draining).await;
        leaving.cancel();
        tasks.join_all().await;
    };
    let follow_limit = async {
        loop {
            reloads.changed().await;
            flows.set_flows_max(flows_max());
        }
    };
    tokio::select! {
        biased;
        () = ingress.removed.cancelled() => {}
        () = lifecycle.cut.cancelled() => {}
        () = lifecycle.cut_flows.cancelled() => {}
        () = drain => {}
        () = follow_limit => {}
    }
    tasks.shutdown(Duration::ZERO).await;
}

/// The step that has refused a flow. Refusals of one step do not hide those of another in the log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Step {
    Port,
    Dial,
}

/// One port of an ingress.
#[derive(Clone)]
struct Origin {
    ingress: Arc<Ingress>,
    /// The distance from the first port.
    offset: u16,
    /// For all ports of the ingress.
    logs: Arc<Mutex<BTreeMap<(Step, &'static str), Throttle>>>,
}

impl Origin {
    /// Checks that the port still admits the client of an open flow, and leads to the agent and the target of its dial.
    fn check_flow(&self, path: UdpPath, dial: &DialRequest) -> Result<(), String> {
        let (settings, router) = (self.ingress.settings(), &self.ingress.context.router);
        settings
            .config
            .check_client(Some(path.remote.ip()))
            .map_err(describe_refusal)?;
        let has_target = spec_of(&settings).is_some_and(|UdpSpec { ports, .. }| {
            ports.choice().includes(&dial.agent, router.cluster())
                && ports.targets.at(self.offset).target == dial.target
        });
        if !has_target {
            return Err("the ingress leads to another agent or target".to_owned());
        }
        Ok(())
    }

    /// Counts a refusal, and logs it unless a similar one was logged recently.
    fn report(&self, step: Step, path: UdpPath, reason: Reason, error: &dyn Display) {
        let ingress = &self.ingress;
        ingress.count(KIND, None, Some(reason));
        let due = self
            .logs
            .lock()
            .entry((step, reason.as_str()))
            .or_insert(Throttle::every(LOG_INTERVAL))
            .record((), Instant::now());
        if let Some(suppressed) = due
            && let Some(spec) = spec_of(&ingress.settings())
        {
            let (agent, target) = (&spec.ports.agents, spec.ports.targets.at(self.offset));
            tracing::info!(target: log_target::INGRESS, listen = %ingress.name, peer = %path.remote, %agent, %target, reason = reason.as_str(), %error, suppressed, "refused a flow");
        }
    }
}

impl FlowOrigin for Origin {
    fn admits(&self, path: UdpPath) -> bool {
        let checked = self
            .ingress
            .settings()
            .config
            .check_client(Some(path.remote.ip()));
        if let Err(why) = checked {
            self.refused(path, Reason::NotAllowed, &format!("the address is {why}"));
        }
        checked.is_ok()
    }

    fn idle_timeout(&self) -> Duration {
        spec_of(&self.ingress.settings()).map_or(IDLE_TIMEOUT, |spec| spec.idle_timeout)
    }

    async fn dial(&self, path: UdpPath, first: Option<&[u8]>) -> Result<Box<dyn FlowEnd>, Reason> {
        let backend = spec_of(&self.ingress.settings())
            .ok_or(Reason::Internal)?
            .ports
            .backend(self.offset);
        let (context, client) = (&self.ingress.context, path.remote.ip().to_canonical());
        let started = Instant::now();
        let dialled = context
            .router
            .dial_backend_flow(
                &backend,
                &self.ingress.anonymous,
                client,
                self.ingress.entry(None),
                first,
            )
            .await;
        match &dialled {
            Ok(_) => self.ingress.count(KIND, None, None),
            Err(error) => {
                self.report(Step::Dial, path, error.reason, &error.diagnosis.to_string());
                self.ingress
                    .record_outcome(Some(error.reason), true, Duration::ZERO);
            }
        }
        let (dialled, request) = dialled.map_err(|error| error.reason)?;
        let origin = self.clone();
        let (ingress, took) = (self.ingress.clone(), started.elapsed());
        let end = on_verdict(dialled.end, move |verdict| {
            let refused = (verdict == FlowVerdict::Refused).then_some(Reason::Refused);
            ingress.record_outcome(refused, true, took);
        });
        Ok(flow::until(end, async move {
            let router = &origin.ingress.context.router;
            let check_port = || origin.check_flow(path, &request);
            router
                .revoker
                .flow_revoked(&request, dialled.direct, check_port)
                .await;
        }))
    }

    fn refused(&self, path: UdpPath, reason: Reason, message: &str) {
        self.report(Step::Port, path, reason, &message);
    }
}

/// Returns the keys of the kind. Another kind would be another ingress.
fn spec_of(settings: &IngressSettings) -> Option<&UdpSpec> {
    let IngressProtocol::Udp(spec) = &settings.config.protocol else {
        return None;
    };
    Some(spec)
}
