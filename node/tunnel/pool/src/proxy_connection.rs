//! Serves an open connection to a proxy: its control stream, and the streams that the proxy opens.
//!
//! The task that has connected calls [`run`] after the proxy's hello. From then on, the connection
//!
//! - passes each stream that the proxy opens to the [`PoolOwner`]. That is the agent, or a *tunnel*: a proxy that
//!   connects to another cluster as an agent would;
//! - reports the proxy's frames and the [silences](mesh_proto::silence) of the path to the pool's state machine,
//!   through the [`Lease`] under which the state machine knows the connection;
//! - merges the deny list with that of the proxy, and closes when the list covers the proxy;
//! - sends the agent's services and status to the proxy when they change.
//!
//! The proxy opens a stream for each of its dials, and the agent can make dials of its own in the other direction.
//!
//! An orderly end begins when the agent shuts down, the state machine releases the connection, or a
//! [replacement](crate::replacement) to the same proxy has connected. The agent sends `Leaving`, the proxy stops
//! dialling and answers `Released`, and the agent closes the connection after the last stream, or at the deadline of
//! the [`Leave`].

mod reporter;

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mesh_api::expiry::Lifetime;
use mesh_config::AgentConfig;
use mesh_io::changes::Watcher;
use mesh_io::live::Live;
use mesh_io::tasks::{Tasks, or_pending, sleep_until};
use mesh_link::connect::{AddressUse, CLOSE_GRACE, FrameStream, fingerprint};
use mesh_link::final_end;
use mesh_link::quic::frames::FrameError;
use mesh_link::quic::transport::StreamLimit;
use mesh_link::quic::{CloseReason, ConnectionError, RecvStream, SendStream};
use mesh_proto::close::CloseCode;
use mesh_proto::name::ServiceName;
use mesh_proto::pool::ReleaseReason;
use mesh_proto::wire::denials::DenialStatus;
use mesh_proto::wire::{AgentFrame, Draining, Members, ProxyFrame, Service, Services};
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use self::reporter::ConnectionReporter;
use super::connect::NewProxyConnection;
use super::connections::ProxyConnectionHandle;
use super::failures::FailureKind;
use super::lease::Lease;
use super::leave::Leave;
use super::replacement::{Replacement, Successor};
use super::{IncomingStream, OwnerChanges, PoolContext, PoolOwner};
use crate::log_target;
use crate::metrics::disconnect::DisconnectReason;

/// The age at which a connection clears the recorded failures of its proxy, so that the next one is a warning again.
const SETTLED_AFTER: Duration = Duration::from_secs(60);

/// Serves the connection until it ends, or until the agent has left it, because the agent shuts down or the pool
/// released the connection. `address` is the configured address or the name of the intended proxy.
///
/// Also serves the connections that replace it. `first_addresses` has the addresses of the first connection attempt,
/// which each replacement tries again.
pub(super) async fn run(
    context: &Arc<PoolContext>,
    owner: &Arc<dyn PoolOwner>,
    new: NewProxyConnection,
    lease: Lease,
    address: &str,
    first_addresses: Vec<(String, AddressUse)>,
) {
    // One slot is enough, because only the connection that holds the lease can have a successor.
    let (sender, mut successors) = mpsc::channel(1);
    let serve = |new: NewProxyConnection, lease, registering| {
        let replacement = Replacement::new(
            context.clone(),
            owner.clone(),
            &new,
            first_addresses.clone(),
            sender.clone(),
        );
        run_connection(
            context,
            owner,
            new,
            lease,
            address,
            replacement,
            registering,
        )
    };

    let mut connections = FuturesUnordered::new();
    connections.push(serve(new, lease, None));
    while !connections.is_empty() {
        tokio::select! {
            biased;
            Some(Successor { new, lease, registering }) = successors.recv() => {
                connections.push(serve(new, lease, Some(registering)));
            }
            _ = connections.next() => {}
        }
    }
}

/// Serves one QUIC connection from its hello until its streams and its endpoint have ended.
///
/// If it replaces another connection, that one waits for `registering` to be dropped before it sends `Leaving`.
async fn run_connection(
    context: &Arc<PoolContext>,
    owner: &Arc<dyn PoolOwner>,
    new: NewProxyConnection,
    lease: Lease,
    address: &str,
    replacement: Replacement,
    registering: Option<oneshot::Sender<()>>,
) {
    // While this guard exists, the connection is counted for its transport, UDP or WebSocket.
    let transport = context.transports.accepted(&new.hello.name, &new.outgoing);
    if transport.has_changed {
        context
            .metrics
            .transport_change(new.outgoing.connection.transport());
    }

    let mut lease = Some(lease);
    let mut streams = Tasks::new("stream of a dial");
    let denial_status = Live::new(None);
    let mut connection = ProxyConnection {
        context,
        owner,
        lease: &mut lease,
        replacement: Some(replacement),
        handle: context
            .connections
            .insert(new.hello.name, new.outgoing.connection),
        control: new.control,
        denial_status: &denial_status,
        services: new.services,
        lifetime: new.lifetime,
        sent_leave: None,
        // Applies if the task is aborted or panics.
        disconnect: DisconnectReason::TransportError,
    };
    // The new connection is in the list now, so the one that it replaces may leave.
    drop(registering);
    let handle = connection.handle.clone();

    // An ordinary expiry does not end an open connection. But a certificate can have a *final end* (`--until`), and
    // `final_end::enforce` closes the connection when the proxy's certificate reaches that.
    let result = tokio::select! {
        biased;
        never = final_end::enforce(&connection.handle.quic, &context.clock) => match never {},
        never = enforce_denials(context, &handle) => match never {},
        result = connection.serve(&mut streams, address, &new.failing) => result,
        () = context.denials.follow(&handle.quic, &denial_status, || ()) => Ok(()),
    };

    drop(handle);
    connection.close(result).await;
    drop(transport);
    // The streams have failed with the connection, and their tasks reset the sockets.
    streams.shutdown(CLOSE_GRACE).await;
    let _ = tokio::time::timeout(CLOSE_GRACE, new.outgoing.endpoint.wait_idle()).await;
}

/// Closes the connection when the deny list covers its proxy. [`ProxyConnection::serve`] cannot do that, because the
/// proxy can block it by not reading the control stream.
async fn enforce_denials(context: &PoolContext, handle: &ProxyConnectionHandle) -> Infallible {
    let mut changes = context.config.changes();
    loop {
        handle.enforce_denial(&context.config());
        changes.changed().await;
    }
}

/// A connection that is in the pool's list of connections.
///
/// Call [`Self::serve`], and pass its result to [`Self::close`]. Dropping it removes the connection from the list, and
/// counts its end, also after a panic.
///
/// A replacement is sought only while the connection holds the lease and neither side is leaving.
struct ProxyConnection<'a> {
    context: &'a PoolContext,
    owner: &'a Arc<dyn PoolOwner>,
    /// `None` after another connection has replaced this one.
    lease: &'a mut Option<Lease>,
    /// The attempts to replace this connection. `None` once one has succeeded, or either side leaves the connection.
    replacement: Option<Replacement>,
    handle: Arc<ProxyConnectionHandle>,
    control: FrameStream,
    /// What the proxy has announced about its deny list. A proxy of version 0.6.0 announces nothing.
    denial_status: &'a Live<Option<DenialStatus>>,
    /// The services that were announced last.
    services: Vec<Service>,
    /// The validity of the agent's certificate, as the proxy last received it.
    lifetime: Lifetime,
    /// The last `Leaving` that was sent.
    sent_leave: Option<Leave>,
    /// The reason under which the end of the connection is counted.
    disconnect: DisconnectReason,
}

/// A failure of the control stream. It is a protocol violation unless the connection has ended.
#[derive(Debug, thiserror::Error)]
enum ControlError {
    #[error("it sent a second hello")]
    SecondHello,
    #[error("on its control stream, {0}")]
    Read(#[from] FrameError),
    #[error("its control stream is broken")]
    Broken,
}

impl ProxyConnection<'_> {
    /// Handles the events of the connection, and spawns the tasks of its streams into `streams`.
    ///
    /// Returns `Ok` when the agent has left the proxy, and an error when the control stream or the connection has
    /// failed.
    async fn serve(
        &mut self,
        streams: &mut Tasks,
        address: &str,
        announced_failing: &[ServiceName],
    ) -> Result<(), ControlError> {
        let context = self.context;
        let handle = self.handle.clone();
        let proxy = &handle.proxy;
        let quic = &handle.quic;
        // The proxy may open only a few streams at first. `in_use` raises the limit as it opens more.
        let mut stream_limit = {
            let config = &context.config().common.quic;
            StreamLimit::admit(quic, config, config.streams_max)
        };
        // `foreign` is set for a tunnel, which sends no status reports, but must follow changes of its trusted
        // clusters.
        let foreign = context.foreign.as_ref();
        let mut reporter = foreign.is_none().then(|| ConnectionReporter::new(context));
        let mut trust_changes = foreign.map(|foreign| foreign.trust.changes());
        let mut config_changes = context.config.changes();
        let mut config = context.config();
        let mut owner_changes = self.owner.changes();
        let mut leaving = context.leaving.subscribe();

        let mut settled_at = Some(Instant::now() + SETTLED_AFTER);
        // Whether the proxy has answered `Leaving` with `Released`, after which it sends no more dials.
        let mut released = false;
        let mut is_silent = false;

        // Catch up on changes of trust, config and the results of health checks since the hello.
        self.enforce_trust();
        let has_health_changed = *self.owner.failing_services() != announced_failing;
        self.apply_config(has_health_changed).await?;

        loop {
            self.assert_invariants();
            let agent_leaves = *leaving.borrow_and_update();
            if self.announce_leave(agent_leaves).await? == Some(Leave::REPLACED) {
                // The connection is replaced, or surplus (the pool has more than it wants). It may stay open for long,
                // but carries no new dials.
                context.connections.stop_counting(&handle);
            }

            // The close normally waits for `Released`, but a dead proxy never sends that. So that it cannot delay the
            // agent's restart, a silent connection may also close once the stopping agent refuses dials.
            let may_close =
                released || (is_silent && agent_leaves.is_some_and(|leave| !leave.accepts_dials));
            tokio::select! {
                biased;
                // `streams` has the tasks of the proxy's dials. `quic.streams` tracks the agent's own dials and the
                // resumable streams, and its wait completes once it is closed and empty.
                () = quic.streams.wait(), if may_close && streams.is_empty() => return Ok(()),
                () = context.cut.cancelled() => return Ok(()),
                () = quic.until_silence_is(!is_silent) => {
                    is_silent = !is_silent;
                    self.set_silent(is_silent);
                }
                frame = self.control.next() => match frame? {
                    ProxyFrame::Released(_) => {
                        released = true;
                        quic.streams.close();
                    }
                    ProxyFrame::Members(members) => self.receive_members(members),
                    ProxyFrame::Draining(draining) => self.receive_draining(&draining),
                    ProxyFrame::Hello(_) => return Err(ControlError::SecondHello),
                },
                stream = quic.accept_bi() => {
                    let (send, recv) = stream.map_err(|_| ControlError::Broken)?;
                    self.spawn_stream(streams, send, recv);
                    stream_limit.in_use(quic, streams.len() + quic.streams.len());
                }
                () = streams.reap() => {}
                report = or_pending(reporter.as_mut().map(|reporter| reporter.next(context, quic))) => {
                    self.send(&report).await?;
                }
                () = sleep_until(settled_at) => {
                    settled_at = None;
                    context.state.mark_settled(address, proxy);
                }
                () = config_changes.changed() => {
                    let before = std::mem::replace(&mut config, context.config());
                    // The proxy that runs a tunnel, and an application's authorizer, decide on dials by rules that are
                    // not in this config. Those may have changed too, so the remote proxy is always notified.
                    let has_other_rules = foreign.is_some() || context.hooks.authorizer.is_some();
                    self.apply_config(has_other_rules || concerns_proxies(&before, &config)).await?;
                }
                must_send = or_pending(owner_changes.as_mut().map(OwnerChanges::next)) => self.apply_config(must_send).await?,
                () = or_pending(trust_changes.as_mut().map(Watcher::changed)) => self.enforce_trust(),
                // This branch only wakes the loop, which then calls `announce_leave`.
                _ = leaving.changed(), if self.sent_leave.is_none_or(|leave| leave.accepts_dials) => {}
                new = or_pending(self.replacement.as_mut().map(|next| &mut next.connected)) => {
                    if let Some((replacement, lease)) = self.replacement.take().zip(self.lease.take()) {
                        // The new connection works, even if this one is silent, and it takes over the lease's state.
                        lease.set_silent(false);
                        replacement.hand_over(new, lease).await;
                    }
                }
                // The state machine has released the connection. `announce_leave` handles that too.
                Ok(()) = or_pending(self.lease.as_mut().map(|lease| lease.release.changed())), if self.sent_leave.is_none() => {}
                () = sleep_until(self.sent_leave.and_then(|leave| leave.until)) => return Ok(()),
            }
        }
    }

    /// Passes a `Members` frame, the proxy's view of its cluster, to each part that uses some of it.
    fn receive_members(&mut self, members: Members) {
        let context = self.context;
        let proxy = &self.handle.proxy;
        let quic = &self.handle.quic;
        quic.count_packets(&context.node_metrics);
        // The proxy can ask the agent to close the idle streams to the services that the agent serves itself.
        if members.closes_idle_streams() {
            self.handle.close_idle_streams();
        }
        let denial_status = members.denial_status();
        if denial_status != *self.denial_status.now() {
            self.denial_status.replace(denial_status);
        }
        self.owner.on_members(&members);
        context.address_evidence.members(&members);
        self.handle.clones.set(proxy, &members.clones());
        if let Some(replacement) = &self.replacement {
            replacement.members(&members, &context.config().proxies);
        }
        if let Some(lease) = self.lease {
            lease.members(&context.metrics, proxy, members, quic);
        }
    }

    /// Handles the proxy's announcement that it will stop. The state machine then looks for another proxy.
    fn receive_draining(&mut self, draining: &Draining) {
        let proxy = &self.handle.proxy;
        self.handle.set_draining();
        self.replacement = None;
        if let Some(lease) = self.lease {
            lease.draining(Duration::from_millis(draining.deadline_ms));
        }
        tracing::info!(target: log_target::POOL, %proxy, deadline_ms = draining.deadline_ms, "the proxy is about to leave");
    }

    /// Serves a stream that the proxy has opened.
    fn spawn_stream(&self, streams: &mut Tasks, send: SendStream, recv: RecvStream) {
        let context = self.context;
        let handle = &self.handle;
        handle.quic.count_packets(&context.node_metrics);
        // A replaced connection still serves the dials that were in flight.
        let is_leaving = self
            .sent_leave
            .is_some_and(|leave| leave != Leave::REPLACED);
        let stream = IncomingStream {
            send,
            recv,
            connection: handle,
            is_leaving,
            cut: &context.cut,
        };
        self.owner.clone().spawn_stream(stream, streams);
    }

    /// Handles the start or the end of a silence. The state machine opens a substitute for a silent connection, and may
    /// take the connection back when it answers again.
    fn set_silent(&self, is_silent: bool) {
        let context = self.context;
        let proxy = &self.handle.proxy;
        if !is_silent {
            // `transports` follows the silences of UDP connections, to decide when to try WebSocket.
            context.transports.flow_answered(&self.handle.quic);
        }

        // A connection that is replaced, or that the agent is leaving, needs no substitute.
        let Some(lease) = self.lease.as_ref().filter(|_| self.sent_leave.is_none()) else {
            return;
        };
        if is_silent {
            tracing::info!(target: log_target::POOL, %proxy, "the proxy does not answer; looking for another path");
            context.transports.flow_silent(
                &self.handle.quic,
                self.handle.since,
                context.state.spread(),
            );
            // The cause may be near this host, and affect all connections. Idle ones would notice it only at their next
            // keepalive, so each sends a packet now.
            for other in context.connections.all() {
                other.quic.probe();
            }
        } else if self.handle.quic.close_reason() == Some(ConnectionError::Reset) {
            // A stateless reset has ended the silence, so the proxy has restarted. The state machine may then abandon
            // its running attempts to connect, and begin new ones. That costs time, so it first needs to know whether
            // streams are waiting for a connection (`is_urgent`).
            context.state.set_urgent(context.transports.is_urgent());
            return lease.reset_by_proxy();
        } else {
            tracing::info!(target: log_target::POOL, %proxy, "the proxy answers again");
        }
        lease.set_silent(is_silent);
    }

    /// Sends `Leaving` if the agent shuts down, or if the connection was released or replaced. Returns what it has
    /// sent.
    ///
    /// `agent_leaves` is the current step of the agent's shutdown. The proxy is notified only once of each step.
    async fn announce_leave(
        &mut self,
        agent_leaves: Option<Leave>,
    ) -> Result<Option<Leave>, ControlError> {
        let release = self
            .lease
            .as_mut()
            .and_then(|lease| *lease.release.borrow_and_update());
        let leave = match (agent_leaves, release) {
            // A successor has taken the lease. `REPLACED` refuses new dials, and sets no deadline for open streams.
            _ if self.lease.is_none() => Leave::REPLACED,
            (Some(leave), _) => Leave {
                // A draining proxy waits until its agents have left, so the step that accepts dials would delay it.
                accepts_dials: leave.accepts_dials && !self.handle.is_draining(),
                ..leave
            },
            (None, Some(why)) if self.sent_leave.is_none() => {
                let cluster = &self.context.cluster;
                let proxy = &self.handle.proxy;
                tracing::info!(target: log_target::POOL, %cluster, %proxy, why = why.as_str(), "releasing the connection to a proxy");
                // The proxy of a surplus connection stays, so there is no reason to cut its streams.
                if why == ReleaseReason::Surplus {
                    Leave::REPLACED
                } else {
                    Leave::at_once(Instant::now() + self.context.config().common.drain_deadline)
                }
            }
            (None, _) => return Ok(None),
        };
        // Only the first `Leaving` is sent, and the step from accepting dials to refusing them.
        if !leave.changes(self.sent_leave) {
            return Ok(None);
        }

        tracing::trace!(target: log_target::POOL, proxy = %self.handle.proxy, accepts_dials = leave.accepts_dials, has_deadline = leave.until.is_some(), is_replaced = self.lease.is_none(), "leaving a connection");
        self.sent_leave = Some(leave);
        self.replacement = None;
        self.handle.quic.streams.close();
        self.send(&AgentFrame::Leaving(leave.frame(Instant::now())))
            .await?;
        self.handle.set_leaving(leave);
        Ok(Some(leave))
    }

    /// Applies a change of the config or of the owner's state. Starts a replacement if the agent has a new certificate.
    ///
    /// Sends `Services` if the services or the certificate's validity have changed, or if `must_send` is set. The proxy
    /// then closes its idle connections through this agent, because their targets may have moved or may not be allowed
    /// any more.
    async fn apply_config(&mut self, must_send: bool) -> Result<(), ControlError> {
        let config = self.context.config();
        let credentials = &config.common.credentials;
        if let Some(replacement) = &self.replacement {
            replacement.certificates.check_own(fingerprint(credentials));
        }

        // If a renewed certificate is only in memory, report the validity of the older one in the files. A restart
        // would load that one, so the operator must see when it expires.
        let in_files = self.owner.outdated_files();
        let lifetime = in_files.unwrap_or_else(|| Lifetime::of(credentials));
        let services = self.owner.announced_services();
        if services == self.services && lifetime == self.lifetime && !must_send {
            return Ok(());
        }

        self.services.clone_from(&services);
        self.lifetime = lifetime;
        let mut services = Services::new(services, lifetime.not_after);
        if let Some(start) = lifetime.not_before {
            services = services.with_certificate_start(start);
        }
        let services = services.with_failing(&self.owner.failing_services());
        self.send(&AgentFrame::Services(services)).await
    }

    /// Closes the connection of a tunnel if its proxy is not trusted any more, even while the agent is leaving it.
    fn enforce_trust(&self) {
        if let Some(foreign) = &self.context.foreign {
            foreign.enforce_trust(&self.handle.quic);
        }
    }

    async fn send(&mut self, frame: &AgentFrame) -> Result<(), ControlError> {
        let bytes = self.context.hooks.encode(frame);
        let bytes = bytes.map_err(|_| ControlError::Broken)?;
        let written = self.control.send.write_all(&bytes).await;
        written.map_err(|_| ControlError::Broken)
    }

    /// Checks that no replacement is sought for a connection that is on its way out.
    fn assert_invariants(&self) {
        let is_sought = self.replacement.is_some();
        debug_assert!(
            !is_sought || self.lease.is_some(),
            "a replacement needs a lease to take over"
        );
        debug_assert!(
            !is_sought || self.sent_leave.is_none(),
            "a connection that the agent leaves is not replaced"
        );
        debug_assert!(
            !is_sought || !self.handle.is_draining(),
            "a connection to a draining proxy is not replaced"
        );
    }

    /// Closes the connection unless it has ended, and logs the reason.
    async fn close(mut self, result: Result<(), ControlError>) {
        let context = self.context;
        let quic = &self.handle.quic;
        let (code, text) = match &result {
            Ok(()) => (CloseCode::Left, "the agent has left"),
            Err(ControlError::SecondHello) => (CloseCode::ProtocolError, "a second hello"),
            Err(ControlError::Read(_)) => (
                CloseCode::ProtocolError,
                "protocol error on the control stream",
            ),
            Err(ControlError::Broken) => (CloseCode::ProtocolError, "the control stream is broken"),
        };

        // An error on a connection that is still open is the proxy's violation of the protocol. On a closed one, it is
        // only a consequence of the close.
        let mut violation = None;
        if quic.is_open() {
            let leave = *context.leaving.borrow();
            let exits =
                leave.is_some_and(|leave| !leave.accepts_dials) || context.cut.is_cancelled();
            // Resumable streams cannot continue without this process. `Exited` reports that, so that their other ends
            // do not try to resume them.
            let ends_streams =
                exits && result.is_ok() && self.handle.has_resumable.load(Ordering::Relaxed);
            let code = if ends_streams {
                CloseCode::Exited
            } else {
                code
            };
            quic.close(code.code().into(), text.as_bytes());
            violation = result.err();
        }
        quic.count_packets(&context.node_metrics);
        let reason = quic.closed().await;

        self.disconnect = if self.sent_leave.is_some() {
            DisconnectReason::Left
        } else if violation.is_some() {
            DisconnectReason::ProtocolError
        } else if self.handle.is_draining() {
            DisconnectReason::ProxyLeft
        } else {
            DisconnectReason::of(&reason)
        };

        let cluster = &context.cluster;
        let proxy = &self.handle.proxy;
        if self.lease.is_none() {
            tracing::info!(target: log_target::POOL, %cluster, %proxy, %reason, "the replaced connection has ended");
        } else if self.disconnect == DisconnectReason::Left {
            tracing::info!(target: log_target::POOL, %cluster, %proxy, %reason, "left the proxy");
        } else if self.disconnect == DisconnectReason::ProxyLeft {
            tracing::info!(target: log_target::POOL, %cluster, %proxy, %reason, "the proxy has left");
        } else {
            let is_rejected = matches!(
                CloseReason::of(&reason),
                CloseReason::Peer(Some(CloseCode::Untrusted))
            );
            let reason = match violation {
                Some(violation) => format!("the proxy violated the protocol: {violation}"),
                None => reason.to_string(),
            };
            let pool = &context.state;
            // The status shows the cause, and a denial must not look like a fault of the network.
            let cause = if is_rejected {
                reason.clone()
            } else {
                self.disconnect.as_str().to_owned()
            };
            if pool.record_failure(proxy.as_str(), FailureKind::Disconnect, cause, &reason) {
                tracing::warn!(target: log_target::POOL, %cluster, %proxy, reason, "lost the connection to a proxy; reconnecting");
            } else {
                tracing::debug!(target: log_target::POOL, %cluster, %proxy, reason, "lost the connection to a proxy again");
            }
        }
    }
}

impl Drop for ProxyConnection<'_> {
    fn drop(&mut self) {
        self.context.connections.remove(&self.handle);
        self.context.metrics.disconnect(self.disconnect);
    }
}

/// Whether proxies must be notified of a reload.
///
/// A notified proxy closes its idle connections through this agent. NTLM authenticates a connection and not a request,
/// so a needless notification would end the NTLM logins of the proxy's clients.
fn concerns_proxies(before: &AgentConfig, now: &AgentConfig) -> bool {
    before.allow != now.allow
        || before.services != now.services
        || before.common.credentials.chain() != now.common.credentials.chain()
}
