//! The event loop of an agent's connection after the hellos. [`AgentServer::serve`] runs it until the connection ends.
//!
//! | event | reaction |
//! |---|---|
//! | the agent reports its services or its state | the report is stored in its [`AgentConnection`] |
//! | the agent sends `Leaving` | its route is withdrawn; `Released` follows once no dial can be on its way |
//! | the agent opens a stream | a task serves it as a dial of the agent |
//! | the connection falls [silent](mesh_proto::silence) while it has streams | peers are notified |
//! | the proxies of the mesh change, or their refresh is due | the agent receives a `Members` frame |
//! | this proxy's certificate, its deny list, or the URLs for `mesh share`, may have changed | the same |
//! | other processes with the agent's identity (*clones*) appear or end | the same |
//! | this proxy begins to drain | the agent receives `Draining` |
//!
//! A change of the mesh and a drain concern all agents. In a large fleet, each connection therefore waits for its own
//! part of the [`notification_time`].

use std::time::Duration;

use mesh_config::ConfigDigest;
use mesh_io::tasks::Tasks;
use mesh_link::quic::frames::FrameError;
use mesh_link::quic::{Connection, ReadError, SendStream};
use mesh_proto::wire::{AgentFrame, Leaving, ProxyFrame, Released};
use mesh_quic::timers::server_keepalive;
use rand::RngExt as _;
use tokio::time::Instant;

use super::clones::RECHECK_INTERVAL;
use super::error::HelloError;
use super::members::slowness;
use super::{AgentServer, ControlStream};
use crate::clients::agent_dials;
use crate::context::disconnect::DisconnectReason;
use crate::context::lifecycle::Phase;
use crate::context::spread::notification_time;
use crate::directory::agent_connection::{AgentConnection, Registration};
use crate::directory::members::REFRESH_INTERVAL;
use crate::log_target;

/// How long changes of the members are collected before agents are notified.
const COALESCE_INTERVAL: Duration = Duration::from_millis(200);

impl AgentServer {
    /// Serves the connection until it ends or must end, and returns the reason. The tasks of the agent's own dials are
    /// added to `dials`, which the caller joins.
    pub(super) async fn serve_control_stream(
        &self,
        quic: &Connection,
        mut control: ControlStream,
        registration: &Registration,
        dials: &mut Tasks,
    ) -> DisconnectReason {
        let connection = &registration.connection;
        let mut drain_begun = self.lifecycle.drain_begun.watch();
        let mut has_seen_drain = false;
        // Whether `Draining` must precede the next `Members` frame.
        let mut owes_drain = false;
        let mut is_silent = false;
        let mut changes = self.membership.changes();
        let mut config_changes = self.settings.changes();
        let mut denial_changes = self.settings.denials.status.changes();
        let mut drain_rounds = self.lifecycle.drain_rounds.watch();

        // The first refresh comes after a random fraction of the interval, so that agents that connected together are
        // not all notified together.
        let fraction = self.env.random.generator().random_range(0.5..1.0);
        let refresh_interval = REFRESH_INTERVAL * slowness(quic);
        let mut refresh = Instant::now() + refresh_interval.mul_f64(fraction);
        // The place of this connection among all that are notified of one event, from 0 to 1.
        let place = 2.0 * fraction - 1.0;
        // When to send a `Members` frame with the changes, if one is due.
        let mut notify_at: Option<Instant> = None;

        // A restarted agent looks like a clone until the connection of its dead predecessor has timed out. The first
        // check for clones waits for that.
        let clone_check = {
            let config = self.settings.config();
            let own = &config.common.quic;
            let idle_timeout = quic
                .granted_timers()
                .map_or(own.idle_timeout, |timers| timers.idle_timeout);
            tokio::time::sleep(idle_timeout + server_keepalive(own.keepalive))
        };
        let first_check_at = clone_check.deadline();
        tokio::pin!(clone_check);
        let mut clones_checked = false;

        loop {
            // The agent is announced to peers until it leaves.
            debug_assert_eq!(control.route.is_none(), connection.is_leaving());
            // Waiting for an open tracker would never complete, and `Released` would never be sent.
            debug_assert!(!control.awaits_release || connection.unanswered_dials.is_closed());

            if !has_seen_drain && self.lifecycle.phase() == Phase::Draining {
                has_seen_drain = true;
                let delay = self.drain_notification_time().mul_f64(place);
                if !delay.is_zero() {
                    owes_drain = true;
                    notify_at = Some(Instant::now() + delay);
                } else if self.send_draining(&mut control.send).await.is_err() {
                    return write_failure(quic);
                }
            }

            if control.sent_denials != self.denial_status(&connection.agent) {
                notify_at = Some(Instant::now());
            }

            tokio::select! {
                biased;
                frame = control.reader.next::<AgentFrame>(&mut control.recv) => {
                    if let Err(reason) = self.receive(quic, connection, &mut control, frame) {
                        return reason;
                    }
                }
                () = connection.unanswered_dials.wait(), if control.awaits_release => {
                    control.awaits_release = false;
                    if self.send(&mut control.send, &ProxyFrame::Released(Released::default())).await.is_err() {
                        return write_failure(quic);
                    }
                }
                stream = quic.accept_bi() => match stream {
                    Ok((send, recv)) => {
                        // The agent still uses this connection, so reports must list it again.
                        connection.set_replaced(false);
                        dials.spawn_until(&self.lifecycle.cut, agent_dials::serve(self.router.clone(), connection.agent.clone(), send, recv));
                    }
                    Err(error) => return DisconnectReason::of(&error),
                },
                () = dials.reap() => {}
                () = quic.until_silence_is(!is_silent) => {
                    is_silent = !is_silent;
                    if is_silent && connection.streams() > 0 {
                        self.directory.changes.notify_silent(&connection.agent);
                    }
                }
                () = changes.changed(), if notify_at.is_none() => {
                    // A rollout of proxies causes many changes, which are sent together.
                    let delay = notification_time(self.env.metrics.agent_count()).mul_f64(place);
                    notify_at = Some(Instant::now() + COALESCE_INTERVAL + delay);
                }
                () = control.site_certificates.changed(), if control.sent_wait.is_some() => {
                    if connection.agent.node().is_some_and(|agent| self.share_urls(&agent).1 != control.sent_wait) {
                        notify_at = Some(Instant::now());
                    }
                }
                () = config_changes.changed() => {
                    if control.share.is_some() || control.sent_certificate != self.settings.fingerprint() {
                        notify_at = Some(Instant::now());
                    }
                }
                () = tokio::time::sleep_until(notify_at.unwrap_or(refresh)) => {
                    notify_at = None;
                    // A notification also serves as the refresh that is due, or constant changes would prevent it.
                    let is_refresh = Instant::now() >= refresh;
                    if is_refresh {
                        refresh = Instant::now() + refresh_interval;
                    }
                    if std::mem::take(&mut owes_drain) && self.send_draining(&mut control.send).await.is_err() {
                        return write_failure(quic);
                    }
                    connection.quic.count_packets(&self.env.node_metrics);
                    let members = self.next_members(quic, &connection.agent, &mut control, is_refresh);
                    if self.send(&mut control.send, &ProxyFrame::Members(members)).await.is_err() {
                        return write_failure(quic);
                    }
                }
                // The drain of a mesh's only proxy closes idle connections to targets in rounds. The agent is asked to
                // close its idle streams in each round.
                () = drain_rounds.changed() => if connection.streams() > 0 {
                    let members = self.next_members(quic, &connection.agent, &mut control, false).closing_idle_streams();
                    if self.send(&mut control.send, &ProxyFrame::Members(members)).await.is_err() {
                        return write_failure(quic);
                    }
                },
                () = connection.clone_suspected.notified() => {
                    clones_checked = false;
                    clone_check.as_mut().reset(Instant::now());
                }
                () = &mut clone_check, if !clones_checked && connection.proxy.is_none() => {
                    if self.check_clones(connection, &mut control) {
                        notify_at = Some(Instant::now());
                    }
                    // A check that another connection has caused early does not replace the first regular one.
                    clones_checked = control.cloned.is_none() && Instant::now() >= first_check_at;
                    let next = match control.cloned {
                        Some(_) => Instant::now() + RECHECK_INTERVAL,
                        None => first_check_at,
                    };
                    clone_check.as_mut().reset(next);
                }
                // These only wake the loop, which reacts at its top.
                () = denial_changes.changed() => {}
                () = drain_begun.changed(), if !has_seen_drain => {}
            }
        }
    }

    /// Applies a frame of the agent. Returns why the connection must end, if it must.
    fn receive(
        &self,
        quic: &Connection,
        connection: &AgentConnection,
        control: &mut ControlStream,
        frame: Result<AgentFrame, FrameError>,
    ) -> Result<(), DisconnectReason> {
        match frame {
            Ok(AgentFrame::Services(services)) => {
                if let Some(end) = services.certificate_end() {
                    connection.set_certificate_lifetime(services.certificate_start(), end);
                }
                connection.set_failing(services.failing(), &self.env.metrics.checks_failing);
                connection.set_services(services.services);
                self.directory
                    .remember_services(&connection.agent, self.env.clock.unix_time());
                // An agent sends its services after each change of its config or of their health.
                self.directory
                    .changes
                    .notify_reconfigured(&connection.agent);
            }
            Ok(AgentFrame::Connections(connections)) => {
                connection.set_connections(connections.desired, connections.connected);
                connection.set_failed_over(connections.has_failed_over());
                connection.set_config_digest(connections.config_digest().map(ConfigDigest));
                if connection.set_problems(connections.problems()) {
                    self.directory.problem_changes.notify();
                }
                if let Some(quality) = connections.quality() {
                    connection.set_reported_quality(quality);
                }
            }
            Ok(AgentFrame::Leaving(leaving)) => self.receive_leaving(connection, control, &leaving),
            Ok(AgentFrame::Hello(_)) => {
                tracing::warn!(target: log_target::PROXY, agent = %connection.agent, session = connection.id, "the agent sent a second hello");
                return Err(DisconnectReason::ProtocolError);
            }
            Err(FrameError::Read(ReadError::ConnectionLost(error))) => {
                return Err(DisconnectReason::of(&error));
            }
            Err(error) => {
                // A closing connection ends its streams first.
                if let Some(reason) = quic.close_reason() {
                    return Err(DisconnectReason::of(&reason));
                }
                tracing::warn!(
                    target: log_target::PROXY, agent = %connection.agent, session = connection.id, %error,
                    "the agent violated the protocol on its control stream"
                );
                return Err(DisconnectReason::ProtocolError);
            }
        }
        Ok(())
    }

    /// Handles the agent's announcement that it will close this connection, and withdraws its route from the peers.
    ///
    /// An agent whose process stops sends `Leaving` twice: it still accepts dials after the first, and none after the
    /// second. An agent that has replaced the connection with another one accepts no dials on it, and sets no deadline.
    fn receive_leaving(
        &self,
        connection: &AgentConnection,
        control: &mut ControlStream,
        leaving: &Leaving,
    ) {
        // Reports omit a replaced connection, so one that still accepts dials must not count as replaced.
        let is_replaced = leaving.deadline_ms == u64::MAX && !leaving.accepts_dials();
        if is_replaced && !connection.is_leaving() {
            connection.set_replaced(true);
            tracing::info!(target: log_target::PROXY, agent = %connection.agent, session = connection.id, "the agent has replaced a connection; its streams continue");
        } else if !connection.is_leaving() {
            tracing::info!(target: log_target::PROXY, agent = %connection.agent, session = connection.id, deadline_ms = leaving.deadline_ms, "agent leaves");
        }

        connection.set_leaving(leaving.accepts_dials());
        control.awaits_release |= !leaving.accepts_dials();
        control.route = None;
        self.directory.changes.notify(&connection.agent);
    }

    /// Returns the time over which the agents learn of this proxy's drain. Most of the drain remains for their moves.
    fn drain_notification_time(&self) -> Duration {
        let time = notification_time(self.env.metrics.agent_count());
        match self.lifecycle.drain_until() {
            // Without a substitute, the proxy does not wait for its agents.
            Some(until) if !time.is_zero() && self.membership.has_substitute() => {
                time.min(until.saturating_duration_since(Instant::now()) / 4)
            }
            _ => Duration::ZERO,
        }
    }

    async fn send_draining(&self, stream: &mut SendStream) -> Result<(), HelloError> {
        let notice = self.lifecycle.draining_frame(Duration::ZERO);
        stream.write_all(&self.env.hooks.encode(&notice)?).await?;
        Ok(())
    }

    async fn send(&self, stream: &mut SendStream, frame: &ProxyFrame) -> Result<(), HelloError> {
        stream.write_all(&self.env.hooks.encode(frame)?).await?;
        Ok(())
    }
}

/// Returns the disconnect reason after a failed write to the control stream: the close reason of the connection, or a
/// protocol error if only the stream was closed.
fn write_failure(quic: &Connection) -> DisconnectReason {
    quic.close_reason()
        .map_or(DisconnectReason::ProtocolError, |reason| {
            DisconnectReason::of(&reason)
        })
}
