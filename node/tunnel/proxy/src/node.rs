//! The parts of a running proxy, and their orderly end.
//!
//! # Shutdown
//!
//! All of it happens within `drain_deadline`, plus about three seconds to close connections:
//!
//! 1. During `drain_notice`, the proxy serves everything, but `/readyz` fails and users with a certificate are notified.
//!    If no other proxy serves, users are notified only at its end, and it lasts until no long stream is open
//!    or the deadline is near. A proxy in this phase does not count as serving for its peers.
//!    `mesh drain --cancel` can end the drain only in this phase.
//! 2. Ingresses close, and new dials of users are refused. Peers and agents are notified. An agent connects to another
//!    proxy before it leaves; until then, peers can still dial it through this proxy.
//! 3. When all agents have left and no stream is open, or at the deadline, the remaining streams are cut and counted. The
//!    proxy does not wait for agents if no other proxy serves.
//! 4. Gossip announces the end, connections close, and all tasks are joined.
//!
//! Agents move at the rate of `reconnects_per_second`. If they need longer than the default deadline, the proxy extends
//! it. A deadline that the operator has chosen is kept, and the agents then move faster.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_io::tasks::{Tasks, sleep_until};
use mesh_link::connect::CLOSE_GRACE;
use mesh_proto::close::CloseCode;
use mesh_proto::drain::{Drain, Stop};
use mesh_quic::keys::EndpointKeys;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::clients::users::UserServer;
use crate::context::environment::Environment;
use crate::context::lifecycle::Lifecycle;
use crate::context::settings::ProxySettings;
use crate::context::spread::drain_time;
use crate::directory::AgentDirectory;
use crate::directory::absent::file::AgentsFile;
use crate::directory::members::SharedMembership;
use crate::ingress::Ingresses;
use crate::listen::websocket::WebSocketServer;
use crate::log_target;
use crate::peers::commands::Commands;
use crate::report::ProxyReporter;
use crate::router::Router;
use crate::tunnels::Tunnels;

/// Time for gossip to announce that this proxy leaves.
const LEAVE_GRACE: Duration = Duration::from_millis(20);

/// Time for the only proxy to send its refusals to the clients that it has held.
const REFUSAL_GRACE: Duration = Duration::from_millis(500);

/// The parts of a proxy, which all clones of its [`Proxy`](crate::Proxy) share.
#[derive(Debug)]
pub(crate) struct ProxyNode {
    pub(crate) env: Arc<Environment>,
    pub(crate) settings: Arc<ProxySettings>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) directory: Arc<AgentDirectory>,
    pub(crate) agents_file: Option<AgentsFile>,
    pub(crate) membership: Arc<SharedMembership>,
    pub(crate) router: Arc<Router>,
    pub(crate) users: Arc<UserServer>,
    pub(crate) commands: Arc<Commands>,
    pub(crate) reporter: ProxyReporter,
    pub(crate) quic_addr: SocketAddr,
    pub(crate) keys: EndpointKeys,
    pub(crate) ingresses: Arc<Mutex<Ingresses>>,
    pub(crate) drain: Mutex<DrainState>,
    /// Emptied at the end, so that the port becomes free even if the program keeps a handle.
    pub(crate) endpoints: Arc<Mutex<Vec<mesh_link::quic::Endpoint>>>,
    pub(crate) websocket: Arc<WebSocketServer>,
    pub(crate) tunnels: Arc<Tunnels>,
    /// `None` once the shutdown has begun.
    pub(crate) tasks: Mutex<Option<ProxyTasks>>,
}

#[derive(Debug, Default)]
pub(crate) struct DrainState {
    /// Overrides the drain deadline of the config.
    pub(crate) deadline: Option<Duration>,
    /// The time that the agents need to move. It never shrinks during a drain, although their number does.
    needed: Duration,
    /// The drain and its start, from the notice on.
    begun: Option<(Arc<Mutex<Drain>>, Instant)>,
}

#[derive(Debug)]
pub(crate) struct ProxyTasks {
    pub(crate) connections: Tasks,
    pub(crate) background: Tasks,
    pub(crate) tunnels: Tasks,
}

/// Ends a proxy at once when it is dropped, so that a cancelled shutdown leaves nothing open.
struct EndGuard<'a>(&'a ProxyNode);

impl Drop for EndGuard<'_> {
    fn drop(&mut self) {
        self.0.lifecycle.cut.cancel();
        self.0
            .close_connections(CloseCode::Done, b"the proxy was dropped");
        self.0.endpoints.lock().clear();
        self.0.websocket.port.close();
    }
}

impl ProxyNode {
    /// Returns the time limit of the drain that is beginning or running.
    fn drain_deadline(&self) -> Duration {
        let config = self.settings.config();
        // The agents of the only proxy cannot move, and wait for its next start.
        let can_move = self.membership.has_substitute();
        let agents = self.env.metrics.agent_count();

        let mut drain = self.drain.lock();
        if let Some(deadline) = drain.deadline {
            return deadline;
        }
        if !config.has_default_drain_deadline() {
            return config.common.drain_deadline;
        }
        if can_move {
            let needed = drain_time(config.drain_notice, agents, config.reconnects_per_second);
            drain.needed = drain.needed.max(needed);
        }
        drain.needed.max(config.common.drain_deadline)
    }

    /// Begins or continues the notice. Returns how it has ended, and when it began.
    pub(crate) async fn serve_notice(&self) -> (Stop, Instant) {
        let config = self.settings.config();
        let deadline = self.drain_deadline();
        let begin = || {
            let notice = config.drain_notice.min(deadline);
            tracing::info!(target: log_target::PROXY, ?notice, ?deadline, "draining");
            let until = self.env.clock.unix_seconds() + deadline.as_secs();
            self.env.node_metrics.set_draining(until);
            self.lifecycle
                .begin_notice(!self.membership.has_substitute());
            self.membership.set_notice(!notice.is_zero());
            let drain = Mutex::new(Drain::proxy(notice, deadline));
            (Arc::new(drain), Instant::now())
        };
        let (drain, since) = self.drain.lock().begun.get_or_insert_with(begin).clone();
        let close_idle = || self.lifecycle.drain_rounds.notify();
        let has_substitute = || self.membership.has_substitute();
        let gate = &self.lifecycle.gate;
        let stop = gate.run(&drain, since, has_substitute, close_idle).await;
        (stop, since)
    }

    pub(crate) fn cancel_notice(&self) {
        *self.drain.lock() = DrainState::default();
        self.env.node_metrics.set_not_draining();
        self.lifecycle.cancel_notice();
        self.membership.set_notice(false);
        tracing::info!(target: log_target::PROXY, "cancelled the drain");
    }

    /// Drains the proxy: `/readyz` fails for `drain_notice`, then the proxy refuses new work. Open streams may
    /// continue until `drain_deadline`, counted from the start of the notice; then they are cut. All tasks have
    /// been joined when this returns.
    pub(crate) async fn shutdown(&self) -> u64 {
        let Some(mut tasks) = self.tasks.lock().take() else {
            return 0;
        };
        // Declared after the tasks, so that it is dropped first.
        let _end = EndGuard(self);
        let (stop, since) = self.serve_notice().await;
        // Another proxy or a reload may have changed the deadline during the notice.
        let deadline = self.drain_deadline();
        let until = since + deadline;
        let remaining = deadline.saturating_sub(since.elapsed());
        self.env
            .node_metrics
            .set_draining(self.env.clock.unix_seconds() + remaining.as_secs());
        // The only proxy has already waited for its clients, and further ones wait for its next process.
        if stop == Stop::HandOver {
            self.lifecycle.stop_accepting(until).await;
        }
        self.lifecycle.begin_drain(until, stop);
        self.membership.drain();
        // From here on, reloads start no ingress.
        let mut ingress_tasks =
            std::mem::replace(&mut self.ingresses.lock().tasks, Tasks::new("ingress"));
        // If this future is dropped, the connections of those tasks must already see that the proxy has cut them.
        let _cut = self.lifecycle.cut.clone().drop_guard();
        let listeners_done = tokio::time::timeout_at(until, async {
            // The only proxy has waited for all work, so its other clients are in a handshake, or are being refused.
            let grace = (stop == Stop::Alone).then(|| Instant::now() + REFUSAL_GRACE);
            tokio::select! {
                biased;
                () = ingress_tasks.join_all() => {}
                () = sleep_until(grace) => {}
            }
            // Tunnels leave the other clusters as agents do, each within its own deadline.
            tasks.tunnels.join_all().await;
            self.agents_have_left().await;
            self.env.node_metrics.no_streams().await;
        });
        let streams_cut = match listeners_done.await {
            Ok(()) => 0,
            Err(_) => u64::try_from(self.env.node_metrics.streams_open()).unwrap_or(0),
        };
        if streams_cut > 0 {
            self.env.node_metrics.set_drain_deadline_passed();
            self.env
                .node_metrics
                .cut_at_drain_deadline
                .inc_by(streams_cut);
            tracing::warn!(
                target: log_target::PROXY,
                streams_cut,
                "the drain deadline has passed: streams that were still open are cut; raise proxy.drain_deadline if they should have longer"
            );
        }
        self.membership.leave();
        // Gossip sends its last packets meanwhile.
        let grace = tokio::time::sleep(LEAVE_GRACE);
        if let Some(file) = &self.agents_file {
            file.flush().await;
        }
        grace.await;
        self.lifecycle.cut.cancel();
        ingress_tasks.shutdown(CLOSE_GRACE).await;
        tasks.tunnels.shutdown(CLOSE_GRACE * 2).await;
        self.close_connections(CloseCode::Draining, b"the proxy has left");
        tasks.connections.shutdown(CLOSE_GRACE).await;
        let endpoints = self.endpoints.lock().clone();
        for endpoint in endpoints {
            let _ = tokio::time::timeout(CLOSE_GRACE, endpoint.wait_idle()).await;
        }
        tasks.background.shutdown(Duration::ZERO).await;
        // The program may bind the port again as soon as this returns.
        let endpoints = std::mem::take(&mut *self.endpoints.lock());
        for endpoint in endpoints {
            let _ = tokio::time::timeout(CLOSE_GRACE, endpoint.release()).await;
        }
        if let Some(resources) = &self.reporter.tunnels {
            resources.close().await;
        }
        tracing::info!(target: log_target::PROXY, streams_cut, "drained");
        streams_cut
    }

    fn close_connections(&self, code: CloseCode, reason: &[u8]) {
        for endpoint in &*self.endpoints.lock() {
            endpoint.close(code.code().into(), reason);
        }
        self.websocket.close(code, reason);
    }

    /// Completes when all agents have left this draining proxy, or when no other proxy serves to which they could
    /// move.
    async fn agents_have_left(&self) {
        let mut changes = self.membership.changes();
        let left = self.directory.connections.at_most(0);
        tokio::pin!(left);
        while self.membership.has_substitute() {
            tokio::select! {
                biased;
                () = &mut left => return,
                () = changes.changed() => {}
            }
        }
    }
}

impl Drop for ProxyNode {
    fn drop(&mut self) {
        drop(EndGuard(self));
    }
}
