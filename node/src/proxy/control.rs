//! Serves the control stream of one agent, from the hello to the end of the connection.

mod share;

mod error;

use std::sync::Arc;
use std::time::Duration;

use certs::Identity;
use mesh_proto::close::CloseCode;
use mesh_proto::name::{AgentName, NodeName};
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{
    AgentFrame, AgentHello, Answer, Member, Members, Open, Opened, ProxyFrame, ProxyHello, Refused,
    Released,
};
use rand::Rng as _;
use tokio::time::Instant;

use self::error::HelloError;
use super::agent_connection::{AgentConnection, NewAgentConnection, Registration};
use super::directory::AgentDirectory;
use super::disconnect::DisconnectReason;
use super::environment::Environment;
use super::lifecycle::Lifecycle;
use super::mesh::{Mesh, REFRESH_INTERVAL};
use super::router::Router;
use super::routing::RouteGuard;
use super::settings::ProxySettings;
use super::spread::spread_ms;
use super::{Phase, agent_dials, check, trusted};
use crate::config::DuplicateNames;
use crate::io::tasks::Tasks;
use crate::link::connect::Fingerprint;
use crate::link::final_end;
use crate::link::hooks::Connected;
use crate::link::quic::frames::{FrameError, FrameReader};
use crate::link::quic::{Connection, ReadError, RecvStream, SendStream, transport};
use crate::link::trust::Side;
use crate::observe::metrics::GaugeGuard;

/// How long changes of the members are collected before agents are notified.
const COALESCE_INTERVAL: Duration = Duration::from_millis(200);

struct ControlStream {
    send: SendStream,
    recv: RecvStream,
    reader: FrameReader,
    /// The members that this agent has received last.
    sent_members: Vec<Member>,
    /// The certificate of this proxy that the agent knows of.
    sent_certificate: Fingerprint,
    /// The route that announces the agent to peers.
    route: Option<RouteGuard>,
    /// The name of the agent, if it is a share.
    share: Option<AgentName>,
}

/// Serves the connections of agents, and those of the proxies of other clusters.
#[derive(Debug)]
pub(super) struct AgentServer {
    pub(super) env: Arc<Environment>,
    pub(super) settings: Arc<ProxySettings>,
    pub(super) lifecycle: Arc<Lifecycle>,
    pub(super) directory: Arc<AgentDirectory>,
    pub(super) mesh: Arc<Mesh>,
    pub(super) router: Arc<Router>,
}

impl AgentServer {
    /// Serves an agent's connection, or that of another cluster's proxy, until it ends.
    pub(super) async fn serve(&self, quic: Connection, identity: Identity) {
        let agent = self.name_of(&identity);
        let proxy = agent.is_cluster().then(|| identity.name.clone());
        let timeout = self.settings.handshake_timeout();
        let hellos = tokio::time::timeout(timeout, self.greet(&quic, &agent, identity))
            .await
            .unwrap_or(Err(HelloError::Timeout(timeout)));
        let (control, mut registration) = match hellos {
            Ok(hellos) => hellos,
            Err(HelloError::CheckOnly) => return check::keep_open(&quic).await,
            Err(error) => {
                let (code, refusal) = error.classify();
                self.env.metrics.refused(refusal);
                tracing::warn!(
                    %agent, cluster_proxy = proxy.as_ref().map(NodeName::as_str), remote = %quic.remote_address(), %error,
                    "an agent connected but did not become a session"
                );
                quic.close(code.code().into(), error.to_string().as_bytes());
                return;
            }
        };
        let connection = registration.connection.clone();
        match (&proxy, agent.node()) {
            (Some(proxy), _) => {
                tracing::info!(cluster = %agent, cluster_proxy = %proxy, session = connection.id, remote = %connection.remote, version = connection.version, "a proxy of another cluster connected");
            }
            (None, node) => {
                tracing::info!(%agent, session = connection.id, remote = %connection.remote, version = connection.version, "agent connected");
                if let Some(agent) = node {
                    self.env.hooks.connected(&Connected {
                        agent,
                        proxy: self.settings.name.clone(),
                        remote: connection.remote,
                    });
                }
            }
        }

        let mut dials = Tasks::new("dial of an agent");
        registration.reason = self
            .serve_control_stream(&quic, control, &registration, &mut dials)
            .await;
        if let Some(why) = final_end::close_reason(&quic, &self.env.clock) {
            connection.distrust(&why);
        }
        if let Some((reason, _)) = connection.ended() {
            registration.reason = reason;
        }
        let reason = registration.reason;
        if reason == DisconnectReason::ProtocolError {
            quic.close(
                CloseCode::ProtocolError.code().into(),
                b"protocol error on the control stream",
            );
        }
        self.directory
            .absent
            .ended(&self.settings.name, &connection, reason);
        drop(registration);
        self.directory.changes.notify(&agent);
        log_disconnect(&connection, reason);
        // Their streams have ended with the connection.
        dials.join_all().await;
    }

    /// The certificate alone decides the name. The proxies of another cluster share the name of that cluster.
    pub(super) fn name_of(&self, identity: &Identity) -> AgentName {
        if identity.cluster == self.settings.cluster {
            AgentName::from(&identity.name)
        } else {
            AgentName::from(&identity.cluster)
        }
    }

    /// Exchanges hellos. The agent is registered before it receives the answer, so that dials work as soon as it knows
    /// that it is connected.
    async fn greet(
        &self,
        quic: &Connection,
        agent: &AgentName,
        identity: Identity,
    ) -> Result<(ControlStream, Registration), HelloError> {
        let (mut send, mut recv) = quic.accept_bi().await?;
        let mut reader = FrameReader::default();
        let Open::Control(open) = reader.next(&mut recv).await? else {
            return Err(HelloError::NotControl);
        };
        if open.is_check_only() {
            send.write_all(&check::answer(&self.env)?).await?;
            return Err(HelloError::CheckOnly);
        }
        let AgentFrame::Hello(hello) = reader.next(&mut recv).await? else {
            return Err(HelloError::NotHello);
        };
        let connections = &self.directory.connections;
        trusted::record_agent_successor(&self.settings, connections, agent, hello.instance, quic);
        self.check_unique(agent, &hello, &mut send).await?;
        let share = (hello.is_share() && !agent.is_cluster()).then(|| agent.clone());
        let AgentHello {
            instance,
            version,
            services,
            ..
        } = hello.clone();
        let registration = connections.register(NewAgentConnection {
            agent: agent.clone(),
            proxy: agent.is_cluster().then(|| identity.name.clone()),
            instance,
            version,
            host: hello.host(),
            streams_max: hello.streams_max(),
            services,
            quic: quic.clone(),
        });
        // Trust may have changed since the handshake. Later changes find this connection among the registered ones.
        if let Some(cluster) = agent.cluster()
            && let Err(why) = self.settings.trust.verify(&cluster, quic, Side::Client)
        {
            return Err(HelloError::Untrusted(why));
        }
        self.settings
            .check_connection(quic)
            .map_err(HelloError::Denied)?;
        self.directory.absent.connected(agent);
        // Dials go to the newest connection first.
        self.directory.changes.notify(agent);
        if connections.of(agent).iter().any(|it| it.quic.is_silent()) {
            // The routes do not change, but peers must give up their idle streams on the silent connection.
            self.directory.changes.notify_reconfigured(agent);
        }
        let route = self
            .directory
            .routes_of(agent)
            .add_route(registration.connection.agent.clone(), instance);
        route.confirmed().await;
        if share.is_some() {
            // Another share may have passed the first check at the same time, on another shard or at a peer.
            self.check_unique(agent, &hello, &mut send).await?;
        }
        let config = self.settings.config();
        let sent_members = self.mesh.view();
        let mut answer = self.env.hooks.encode(&Answer::Opened(Opened::default()))?;
        answer.extend(self.env.hooks.encode(&ProxyFrame::Hello(ProxyHello {
            name: config.common.name.clone(),
            cluster: config.common.cluster.clone(),
            epoch: self.mesh.start().epoch,
            group: config.group.clone(),
            generation: config.generation,
            agent_connection_count: config.agent_connection_count,
            version: env!("CARGO_PKG_VERSION").into(),
            ext: Vec::new(),
        }))?);
        let sent_certificate = self.settings.fingerprint();
        let members = self.members(quic, sent_members.clone(), share.as_ref(), sent_certificate);
        answer.extend(self.env.hooks.encode(&members)?);
        send.write_all(&answer).await?;
        reader.skip_without_limit();
        let streams =
            agent_dials::agent_streams(&self.settings.policy(), &config.common.quic, agent);
        transport::admit(quic, &config.common.quic, streams);
        let control = ControlStream {
            send,
            recv,
            reader,
            sent_members,
            sent_certificate,
            route: Some(route),
            share,
        };
        Ok((control, registration))
    }

    /// Refuses a second process of one name, if the config or the agent requires that.
    async fn check_unique(
        &self,
        agent: &AgentName,
        hello: &AgentHello,
        send: &mut SendStream,
    ) -> Result<(), HelloError> {
        let (error, why) = if hello.is_share() {
            (
                HelloError::DuplicateShare,
                "another process is connected under this name; issue the share its own certificate",
            )
        } else if self.settings.config().duplicate_names == DuplicateNames::Refuse {
            (
                HelloError::Duplicate,
                "another process is connected under this name, and proxy.duplicate_names is \"refuse\"; stop it, or issue this one its own certificate",
            )
        } else {
            return Ok(());
        };
        let instances = self.directory.instances(agent);
        // The proxies of another cluster share one name here.
        if agent.is_cluster() || instances.iter().all(|other| *other == hello.instance) {
            return Ok(());
        }
        let refused = Answer::Refused(Refused::new(Reason::NotAllowed, why));
        send.write_all(&self.env.hooks.encode(&refused)?).await?;
        Err(error)
    }

    async fn serve_control_stream(
        &self,
        quic: &Connection,
        mut control: ControlStream,
        registration: &Registration,
        dials: &mut Tasks,
    ) -> DisconnectReason {
        let connection = &registration.connection;
        let mut phase = self.lifecycle.phases();
        let mut is_drain_sent = false;
        let mut is_silent = false;
        let mut changes = self.mesh.changes();
        let mut config_changes = self.settings.changes();
        // A random fraction, so that agents that connected together are not all notified together.
        let fraction = self.env.random.generator().random_range(0.5..1.0);
        let refresh_interval = REFRESH_INTERVAL * slowness(quic);
        let mut refresh = Instant::now() + refresh_interval.mul_f64(fraction);
        let mut notify_at: Option<Instant> = None;
        // After this time, the connection of an earlier process of the same name has ended.
        let clone_check = {
            let config = self.settings.config();
            let own = &config.common.quic;
            let idle_timeout = quic
                .granted_timers()
                .map_or(own.idle_timeout, |it| it.idle_timeout);
            tokio::time::sleep(idle_timeout + own.keepalive)
        };
        tokio::pin!(clone_check);
        let mut clones_checked = false;
        let mut cloned = None;
        loop {
            if !is_drain_sent && matches!(*phase.borrow_and_update(), Phase::Draining) {
                is_drain_sent = true;
                let notice = self.lifecycle.draining_frame(Duration::ZERO);
                if self.send(&mut control.send, &notice).await.is_err() {
                    return write_failure(quic);
                }
            }
            tokio::select! {
                biased;
                frame = control.reader.next::<AgentFrame>(&mut control.recv) => match frame {
                    Ok(AgentFrame::Services(services)) => {
                        if let Some(end) = services.certificate_end() {
                            connection.set_certificate_lifetime(services.certificate_start(), end);
                        }
                        connection.set_failing(services.failing(), &self.env.metrics.checks_failing);
                        connection.set_services(services.services);
                        // An agent sends its services after each change of its config or of their health.
                        self.directory.changes.notify_reconfigured(&connection.agent);
                    }
                    Ok(AgentFrame::Connections(connections)) => {
                        connection.set_connections(connections.desired, connections.connected);
                    }
                    Ok(AgentFrame::Leaving(leaving)) => {
                        // Reports omit a replaced connection, so that one in use must not count as such.
                        let is_replaced = leaving.deadline_ms == u64::MAX && !leaving.accepts_dials();
                        if is_replaced && !connection.is_leaving() {
                            connection.set_replaced(true);
                            tracing::info!(agent = %connection.agent, session = connection.id, "the agent has replaced a connection; its streams continue");
                        } else if !connection.is_leaving() {
                            tracing::info!(agent = %connection.agent, session = connection.id, deadline_ms = leaving.deadline_ms, "agent leaves");
                        }
                        let accepts_dials = leaving.accepts_dials();
                        connection.set_leaving(accepts_dials);
                        control.route = None;
                        self.directory.changes.notify(&connection.agent);
                        if !accepts_dials && self.send(&mut control.send, &ProxyFrame::Released(Released::default())).await.is_err() {
                            return write_failure(quic);
                        }
                    }
                    Ok(AgentFrame::Hello(_)) => {
                        tracing::warn!(agent = %connection.agent, session = connection.id, "the agent sent a second hello");
                        return DisconnectReason::ProtocolError;
                    }
                    Err(FrameError::Read(ReadError::ConnectionLost(error))) => return DisconnectReason::of(&error),
                    Err(error) => {
                        // A closing connection ends its streams first.
                        if let Some(reason) = quic.close_reason() {
                            return DisconnectReason::of(&reason);
                        }
                        tracing::warn!(agent = %connection.agent, session = connection.id, %error, "the agent violated the protocol on its control stream");
                        return DisconnectReason::ProtocolError;
                    }
                },
                stream = quic.accept_bi() => match stream {
                    Ok((send, recv)) => {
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
                    notify_at = Some(Instant::now() + COALESCE_INTERVAL);
                }
                () = config_changes.changed() => {
                    if control.share.is_some() || control.sent_certificate != self.settings.fingerprint() {
                        notify_at = Some(Instant::now());
                    }
                }
                () = tokio::time::sleep_until(notify_at.unwrap_or(refresh)) => {
                    let all = self.mesh.view();
                    let updates: Vec<Member> = match notify_at.take() {
                        Some(_) => changed_members(&control.sent_members, &all),
                        None => {
                            refresh = Instant::now() + refresh_interval;
                            all.clone()
                        }
                    };
                    control.sent_members = all;
                    connection.quic.count_packets(&self.env.node_metrics);
                    if cloned.is_some() && self.directory.instances(&connection.agent).len() < 2 {
                        connection.set_cloned(false);
                        cloned = None;
                    }
                    control.sent_certificate = self.settings.fingerprint();
                    let members = self.members(quic, updates, control.share.as_ref(), control.sent_certificate);
                    if self.send(&mut control.send, &members).await.is_err() {
                        return write_failure(quic);
                    }
                }
                () = &mut clone_check, if !clones_checked && connection.proxy.is_none() => {
                    clones_checked = true;
                    let instances = self.directory.instances(&connection.agent).len();
                    if instances > 1 {
                        connection.set_cloned(true);
                        self.env.metrics.clones.inc();
                        cloned = Some(GaugeGuard::new(&self.env.metrics.cloned));
                        tracing::warn!(
                            agent = %connection.agent, session = connection.id, remote = %connection.remote, instances,
                            "several live processes have one agent's identity: issue each its own certificate, or stop the wrong one; the newest session is dialled"
                        );
                    }
                }
                changed = phase.changed(), if !is_drain_sent => {
                    // The sender lives as long as the proxy, which then closes the connection.
                    if changed.is_err() {
                        return DisconnectReason::of(&quic.closed().await);
                    }
                }
            }
        }
    }

    /// Encodes `members` for agents, with the settings that agents receive beside them.
    fn members(
        &self,
        quic: &Connection,
        mut members: Vec<Member>,
        share: Option<&AgentName>,
        certificate: Fingerprint,
    ) -> ProxyFrame {
        let config = self.settings.config();
        let agents = u64::try_from(self.env.metrics.agents.get()).unwrap_or(0);
        let urls = share.map(|agent| share::urls(&self.settings, agent));
        let slowness = u64::from(slowness(quic));
        for member in &mut members {
            member.ttl_ms *= slowness;
        }
        let members = Members {
            members,
            agent_connection_count: config.agent_connection_count,
            // Even if all agents of this proxy move to one other proxy, it receives at most this rate.
            reconnect_spread_ms: spread_ms(agents, config.reconnects_per_second),
            ext: Vec::new(),
        };
        let members = members
            .with_share_urls(&urls.unwrap_or_default())
            .with_rebalancing(self.settings.config().rebalance.announced);
        ProxyFrame::Members(members.with_certificate(certificate))
    }

    async fn send(&self, stream: &mut SendStream, frame: &ProxyFrame) -> Result<(), HelloError> {
        stream.write_all(&self.env.hooks.encode(frame)?).await?;
        Ok(())
    }
}

/// Returns the factor for the interval and the lifetime of the list of members. With slow timers, that list would
/// otherwise be most of the traffic.
fn slowness(quic: &Connection) -> u32 {
    if quic.granted_timers().is_some() {
        10
    } else {
        1
    }
}

/// The members of `all` that are missing in `sent_members` or differ from it. Both are ordered by name. Not
/// quadratic, because each agent of each proxy receives each change.
fn changed_members(sent_members: &[Member], all: &[Member]) -> Vec<Member> {
    let is_sent = |member: &&Member| {
        let at = sent_members.binary_search_by(|sent| sent.name.cmp(&member.name));
        at.is_ok_and(|at| sent_members[at] == **member)
    };
    let updates = all.iter().filter(|member| !is_sent(member));
    updates.cloned().collect()
}

/// The disconnect reason after a failed write to the control stream: that of the connection, or a protocol error if only the
/// stream was closed.
fn write_failure(quic: &Connection) -> DisconnectReason {
    quic.close_reason()
        .map_or(DisconnectReason::ProtocolError, |reason| {
            DisconnectReason::of(&reason)
        })
}

fn log_disconnect(connection: &AgentConnection, reason: DisconnectReason) {
    let (agent, proxy) = (&connection.agent, &connection.proxy);
    match reason {
        DisconnectReason::Left | DisconnectReason::Drained => {
            tracing::info!(%agent, session = connection.id, reason = reason.as_str(), "agent disconnected");
        }
        DisconnectReason::Untrusted if proxy.is_none() => {
            tracing::warn!(%agent, session = connection.id, why = connection.ended().map(|(_, why)| why), "ended a session of an agent");
        }
        DisconnectReason::Untrusted => {
            tracing::warn!(
                cluster = %agent, cluster_proxy = proxy.as_ref().map(NodeName::as_str), session = connection.id, why = connection.ended().map(|(_, why)| why),
                "ended a session of another cluster, which is no longer trusted"
            );
        }
        DisconnectReason::Kicked => {
            tracing::info!(%agent, session = connection.id, why = connection.ended().map(|(_, why)| why), "closed a session of an agent for an operator");
        }
        DisconnectReason::IdleTimeout
        | DisconnectReason::ClosedByAgent
        | DisconnectReason::Reset
        | DisconnectReason::ProtocolError
        | DisconnectReason::TransportError => {
            let why = connection
                .quic
                .close_reason()
                .map(|reason| reason.to_string());
            tracing::warn!(
                %agent, session = connection.id, reason = reason.as_str(), why,
                "agent lost; it will reconnect unless its host or network is down"
            );
        }
    }
}
