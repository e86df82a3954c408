//! The test dial, and its steps from the peers to the target.

use std::collections::BTreeSet;
use std::time::Duration;

use mesh_api::admin_api::StepState;
use mesh_proto::name::{AgentName, NodeName};
use mesh_proto::refusal::Reason;
use mesh_proto::target::IpProtocol;
use mesh_proto::wire::MemberState;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::Instant;

use super::speed::explain_link;
use super::suggestions::{COMPARED_MAX, similar};
use crate::context::member_state::{is_active, state_name};
use crate::report::steps::{Progress, Steps, explain_hops};
use crate::report::{ProxyReporter, View};
use crate::router::{Destination, DialRequest, FailedDial, Journal, SearchScope};

/// How long a target may take to close a connection that carried no data.
const CLOSE_TIMEOUT: Duration = Duration::from_millis(500);

/// UDP has no handshake, and a packet of another protocol could disturb the target.
const UDP_REMEDY: &str = "test it with its own client, through `mesh forward`";

impl ProxyReporter {
    /// Dials the target and reports the path. Succeeds if the target, or the agent if no target was named, was
    /// reached.
    pub(super) async fn explain_dial(
        &self,
        steps: &mut Steps,
        request: &DialRequest,
        journal: &Journal,
        destination: &Destination,
        names_target: bool,
    ) -> Result<(), FailedDial> {
        let agent = &request.agent;
        let name = destination.name();
        if let Some(name) = &name {
            self.explain_peers(steps);
            self.explain_route(steps, name);
            self.explain_check(steps, agent, &request.dial_target());
        }

        let started = Instant::now();
        let dialled = match request.protocol {
            IpProtocol::Tcp => {
                let mut request = Box::new(request.clone());
                request.extensions.is_connect_only = true;
                let dialled = self.router.dial(&request, SearchScope::Mesh, None).await;
                dialled.map(Some)
            }
            IpProtocol::Udp => {
                let dialled =
                    Box::pin(self.router.dial_flow(request, SearchScope::Mesh, None)).await;
                dialled.map(|mut flow| {
                    flow.end.close(None);
                    None
                })
            }
        };
        let took = started.elapsed();
        let progress = explain_hops(steps, &journal.read());
        let onward = match &dialled {
            Ok(Some(stream)) => stream.meter().dial().1.onward,
            Ok(None) | Err(_) => None,
        };
        explain_link(steps, &journal.read(), onward);
        let error = match dialled {
            Ok(None) => {
                let target = request.protocol.to(&request.target);
                let found = format!(
                    "{target} is allowed; no packet was sent, so it is unknown whether it answers"
                );
                steps.add("target", StepState::Warning, found, Some(UDP_REMEDY.into()));
                steps.took(took);
                return Ok(());
            }
            Ok(Some(stream)) => {
                steps.ok("target", format!("{} is connected", request.target));
                steps.took(took);
                close_stream(stream).await;
                return Ok(());
            }
            Err(error) => error,
        };
        if !names_target && error.reason == Reason::BadTarget {
            steps.ok("target", format!("none was named; {agent} answers"));
            steps.took(took);
            return Ok(());
        }
        match progress {
            // The steps of the hops already contain the cause.
            Progress::Failed => {}
            Progress::NoHop if name.is_some() => {
                let view = self.view_of(request.actor());
                self.explain_no_hop(steps, &error, name.as_ref(), &view);
            }
            // Without a name, this proxy dials the target itself.
            Progress::Answered | Progress::NoHop => {
                let mut diagnosis = error.diagnosis.clone();
                // The remedy of another node arrives as a part of its text. Scripts expect one for each blocked step.
                if progress == Progress::Answered && diagnosis.remedy().is_none() {
                    diagnosis
                        .add_clause(format!("this is the answer of {agent}, so act on its host"));
                }
                steps.add_diagnosis("target", StepState::Blocked, &diagnosis);
                steps.took(took);
            }
        }
        Err(error)
    }

    fn explain_peers(&self, steps: &mut Steps) {
        let members = self.membership.members();
        let disconnected: Vec<String> = members
            .iter()
            .filter(|known| self.links.best(&known.profile.name).is_none())
            .filter(|known| is_active(known.state) || known.state == MemberState::Down)
            .map(|known| format!("{} ({})", known.profile.name, state_name(known.state)))
            .collect();
        let connected = self.links.all().len();
        if !disconnected.is_empty() {
            let found = format!(
                "{connected} connected; not connected: {}",
                disconnected.join(", ")
            );
            let remedy =
                "agents that are connected only to those cannot be reached: see `mesh peers`";
            steps.add("peers", StepState::Warning, found, Some(remedy.into()));
        } else if connected == 0 && !self.settings.config().peers.is_empty() {
            let found = "none is connected, but proxy.peers is not empty";
            let remedy = "see `mesh status` and `mesh peers`";
            steps.add("peers", StepState::Warning, found, Some(remedy.into()));
        } else if connected == 0 {
            steps.ok("peers", "there is no other proxy");
        } else {
            steps.ok("peers", format!("connected to all others ({connected})"));
        }
    }

    fn explain_route(&self, steps: &mut Steps, agent: &AgentName) {
        let holders = self.route(agent).holders;
        if holders.is_empty() {
            // Not a problem yet: a peer may hold the agent without claiming it, which the dial finds out.
            steps.ok("route", format!("no proxy claims {agent}"));
            return;
        }
        let proxies: Vec<String> = holders
            .iter()
            .map(|holder| match (holder.here, holder.reachable) {
                (true, _) => format!("{} (here)", holder.proxy),
                (false, true) => holder.proxy.clone(),
                (false, false) => format!("{} (not connected)", holder.proxy),
            })
            .collect();
        steps.ok(
            "route",
            format!("{agent} is held by {}", proxies.join(", ")),
        );
    }

    /// Reports why there was no hop to the agent.
    fn explain_no_hop(
        &self,
        steps: &mut Steps,
        error: &FailedDial,
        agent: Option<&AgentName>,
        view: &View,
    ) {
        let Some(agent) = agent.filter(|_| error.reason == Reason::NoAgent) else {
            return steps.add_diagnosis("route", StepState::Blocked, &error.diagnosis);
        };
        let (found, remedy) = match agent.node() {
            Some(name) => self.absent(&name, view),
            None => (
                format!("no proxy of {agent} is connected to this cluster"),
                "check there that a tunnel to this cluster is connected (`mesh tunnel ls`), and read the log of its proxies".to_owned(),
            ),
        };
        steps.add("route", StepState::Blocked, found, Some(remedy.into()));
    }

    /// Describes an agent that is connected to no proxy, with the remedy.
    fn absent(&self, agent: &NodeName, view: &View) -> (String, String) {
        let remedy = "check that it runs, and read its log; `mesh doctor` on its host shows why it cannot connect".to_owned();
        if let Some(end) = self.agent(agent, false).and_then(|agent| agent.end) {
            let ago = humantime::format_duration(Duration::from_secs(end.ago_seconds as u64));
            let found = format!(
                "{agent} is gone: it was connected to {} until {ago} ago; {}",
                end.proxy, end.why
            );
            return (found, remedy);
        }
        let connections = self.directory.connections.all();
        let here = connections.iter().map(|connection| &connection.agent);
        let at_peers = self.directory.agent_routes.agents(None, COMPARED_MAX);
        let is_shown = |name: &&AgentName| self.shows(view, name);
        let names = here.chain(&at_peers).filter(is_shown);
        let names: BTreeSet<&str> = names.map(AgentName::as_str).collect();
        let similar = similar(agent.as_str(), names.into_iter());
        let found = format!("no proxy of the cluster holds an agent {agent}{similar}");
        (found, remedy)
    }
}

/// Closes the connection in order if the target cooperates, so that the service does not log a failure.
pub(super) async fn close_stream(mut stream: impl AsyncRead + AsyncWrite + Unpin) {
    let closing = async {
        stream.shutdown().await?;
        let mut greeting = [0; 1024];
        while stream.read(&mut greeting).await? > 0 {}
        std::io::Result::Ok(())
    };
    // The result does not matter: the target was reached.
    let _ = tokio::time::timeout(CLOSE_TIMEOUT, closing).await;
}
