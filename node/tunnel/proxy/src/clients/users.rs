//! Users that connect by QUIC with a certificate.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use certs::{Terms, format_utc};
use mesh_api::kube;
use mesh_io::clock::WallClock;
use mesh_io::tasks::Tasks;
use mesh_link::connections::ConnectionMap;
use mesh_link::observe::metrics::{NodeMetrics, Packets};
use mesh_link::quic::transport::StreamLimit;
use mesh_link::quic::{Connection, ConnectionError, RecvStream, SendStream, frames, identity};
use mesh_proto::actor::Actor;
use mesh_proto::name::NodeName;
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{Isolation, Open, Opened, Refused, UserFrame};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::administer::{self, Caller};
use super::trusted;
use crate::context::lifecycle::{Lifecycle, Phase};
use crate::context::settings::ProxySettings;
use crate::log_target;
use crate::router::{InboundStream, Router, SearchScope};

const LEAVING: &str = "this proxy is about to leave: connect to another one";

/// Serves the connections of users.
#[derive(Debug)]
pub(crate) struct UserServer {
    pub(crate) settings: Arc<ProxySettings>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) router: Arc<Router>,
    pub(crate) node_metrics: NodeMetrics,
    pub(crate) admin_api: administer::AdminApi,
    pub(crate) clock: WallClock,
    pub(crate) is_isolated: watch::Receiver<bool>,
    pub(crate) connections: Arc<UserConnections>,
}

/// The open connections of users.
pub(crate) type UserConnections = Mutex<ConnectionMap<NodeName, Connection>>;

/// Keeps a connection in [`UserConnections`] until it is dropped.
struct ListedUser<'a> {
    connections: &'a UserConnections,
    name: &'a NodeName,
    connection: Arc<Connection>,
}

impl<'a> ListedUser<'a> {
    fn new(connections: &'a UserConnections, name: &'a NodeName, connection: &Connection) -> Self {
        let connection = Arc::new(connection.clone());
        connections.lock().insert(name.clone(), connection.clone());
        Self {
            connections,
            name,
            connection,
        }
    }
}

impl Drop for ListedUser<'_> {
    fn drop(&mut self) {
        self.connections.lock().remove(self.name, &self.connection);
    }
}

/// A user's connection.
struct User {
    name: NodeName,
    /// As in the certificate of the handshake. A new certificate needs a new connection.
    actor: Actor,
    /// See [`Terms::has_authority_key`].
    has_authority_key: bool,
    /// When the certificate of the handshake expires, in Unix seconds.
    not_after: Option<i64>,
    is_expiry_logged: AtomicBool,
    /// Whether it has a control stream.
    has_control_stream: AtomicBool,
    /// Its open requests to the admin API.
    admin_requests: administer::AdminRequests,
}

impl UserServer {
    /// Serves a user's connection until it ends.
    pub(crate) async fn serve(self: &Arc<Self>, connection: Connection, user: NodeName) {
        let Some(certificate) = identity::certificate(&connection) else {
            return;
        };
        let actor = identity::user(user.clone(), &certificate);
        let has_authority_key = Terms::of(&certificate).has_authority_key;
        drop(certificate);
        let mut limit = {
            let config = self.settings.config();
            let quic = &config.common.quic;
            StreamLimit::admit(&connection, quic, quic.streams_max)
        };
        tracing::debug!(target: log_target::PROXY, %user, remote = %connection.remote_address(), "user connected");
        let user = Arc::new(User {
            name: user,
            actor,
            has_authority_key,
            not_after: identity::not_after(&connection),
            is_expiry_logged: AtomicBool::new(false),
            has_control_stream: AtomicBool::new(false),
            admin_requests: administer::AdminRequests::default(),
        });
        let listed = ListedUser::new(&self.connections, &user.name, &connection);
        let mut tasks = Tasks::new("stream of a user");
        let packets = Packets::default();
        let mut config_changes = self.settings.changes();
        trusted::enforce_denial(&self.settings, &connection);
        loop {
            tokio::select! {
                biased;
                stream = connection.accept_bi() => match stream {
                    // A denial has closed the connection while this request waited.
                    Ok(_) if connection.close_reason() == Some(ConnectionError::LocallyClosed) => {}
                    Ok((send, recv)) => {
                        packets.count(&self.node_metrics, &connection);
                        tasks.spawn_until(&self.lifecycle.cut, self.clone().serve_stream(user.clone(), send, recv));
                        limit.in_use(&connection, tasks.len());
                    }
                    Err(error) => {
                        tracing::debug!(target: log_target::PROXY, user = %user.name, %error, "user disconnected");
                        break;
                    }
                },
                () = tasks.reap() => {}
                () = config_changes.changed() => {
                    trusted::enforce_denial(&self.settings, &connection);
                }
            }
        }
        packets.count(&self.node_metrics, &connection);
        drop(listed);
        if let Err(why) = self.settings.check_connection(&connection) {
            self.router
                .refusals
                .record_connection(&user.actor.principal, &why);
        }
        // Their streams have ended with the connection. Notices of refusals can take a minute longer.
        tasks.join_all().await;
    }

    async fn serve_stream(self: Arc<Self>, user: Arc<User>, send: SendStream, recv: RecvStream) {
        let who = format!("user:{}", user.name);
        let Some((inbound, open)) = InboundStream::accept(&self.router, who, send, recv).await
        else {
            return;
        };
        if let Some(message) = self.expiry_message(&user) {
            let principal = user.actor.principal.clone();
            let Some(dial) = open.into_dial() else {
                return inbound.refuse(Reason::NotAllowed, &message).await;
            };
            return Box::pin(inbound.refuse_dial(dial, principal, &message)).await;
        }
        match open {
            Open::Dial(dial) | Open::Flow(dial) | Open::Resume(_, dial) | Open::WithId(dial) => {
                // The user repeats it at another proxy, so the target would get two connections.
                if dial.has_head_start() && self.lifecycle.sends_users_away(self.lifecycle.phase())
                {
                    let refused = Refused::new(Reason::Draining, LEAVING);
                    return inbound.refuse_with(refused.by_leaving_proxy()).await;
                }

                // The certificate decides the principal and its groups; those in the frame are ignored.
                let end = user.not_after.filter(|_| kube::is_target(&dial.target));
                tokio::select! {
                    biased;
                    () = inbound.dial(dial, user.actor.clone(), SearchScope::Mesh) => {}
                    why = self.settings.kube_access_expired(end) => {
                        tracing::warn!(target: log_target::PROXY, user = %user.name, why, "ended a stream of a user");
                    }
                }
            }
            Open::Admin(_) => {
                let caller = if user.has_authority_key {
                    Caller::Operator("the CA key".to_owned())
                } else {
                    Caller::Remote(user.actor.clone())
                };
                administer::serve(&self.admin_api, caller, &user.admin_requests, inbound).await;
            }
            Open::Control(_) => self.control(&user, inbound).await,
            Open::Routes(_) | Open::Find(_) | Open::ClusterRoutes(_) => {
                let message = "a user may dial and administer, and nothing else";
                inbound.refuse(Reason::Unsupported, message).await;
            }
        }
    }

    /// Returns the refusal for a user whose certificate has expired since the handshake.
    fn expiry_message(&self, user: &User) -> Option<String> {
        let not_after = user.not_after.filter(|end| self.clock.unix_time() > *end)?;
        let expired = format_utc(not_after);
        if !user.is_expiry_logged.swap(true, Ordering::AcqRel) {
            tracing::warn!(target: log_target::PROXY, user = %user.name, expired, "refusing new requests of a user whose certificate has expired");
        }
        let remedy = if user.actor.attributes.is_sso() {
            "run `mesh login`"
        } else {
            "replace its files with new ones of `mesh certs issue user`"
        };
        Some(format!(
            "the certificate of user:{} expired at {expired}: {remedy}",
            user.name
        ))
    }

    /// Notifies the user when this proxy is isolated or about to leave. It still serves then, so that a client can
    /// switch to another proxy without a failure. The stream stays open as long as the connection.
    async fn control(&self, user: &User, inbound: InboundStream<'_>) {
        if user.has_control_stream.swap(true, Ordering::AcqRel) {
            let message = "this connection has a control stream already";
            return inbound.refuse(Reason::Unsupported, message).await;
        }
        let is_leaving = |phase: Phase| self.lifecycle.sends_users_away(phase);
        if is_leaving(self.lifecycle.phase()) {
            return inbound.refuse(Reason::Draining, LEAVING).await;
        }
        let mut isolation = self.is_isolated.clone();
        let mut opened = Opened::default();
        if *isolation.borrow_and_update() {
            opened = opened.by_isolated_proxy();
        }
        let Some((mut send, _recv)) = inbound.opened_with(opened).await else {
            return;
        };
        // The stream stays open after the notice of a drain, because clients may depend on it.
        let mut is_drain_announced = false;
        loop {
            let notice = tokio::select! {
                biased;
                // Otherwise this task would keep the slot of a closed connection until the proxy ends.
                _ = send.stopped() => return,
                () = self.lifecycle.wait_for(is_leaving), if !is_drain_announced => {
                    is_drain_announced = true;
                    let deadline = self.settings.config().common.drain_deadline;
                    frames::encode(&self.lifecycle.draining_frame(deadline))
                }
                Ok(()) = isolation.changed() => frames::encode(&UserFrame::Isolation(Isolation {
                    is_isolated: *isolation.borrow_and_update(),
                    ext: Vec::new(),
                })),
            };
            let Ok(notice) = notice else { return };
            if send.write_all(&notice).await.is_err() {
                return;
            }
        }
    }
}
