//! The list of the agent's open connections to proxies.
//!
//! Each connection is served by its own task (`proxy_connection.rs`), which adds a [`ProxyConnectionHandle`] to the
//! list after the proxy's hello, and removes it at the end. Other tasks read the list: the [dialer](crate::dialer)
//! chooses a connection from it, and the admin API reports it.
//!
//! Proxies send dials to the agent, and the agent's *own* dials go in the other direction.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mesh_api::admin_api::{ConnectedProxy, ConnectedProxyFields};
use mesh_config::AgentSpec;
use mesh_link::connections::{ConnectionMap, TrackedConnection};
use mesh_link::denied;
use mesh_link::quic::Connection;
use mesh_proto::close::CloseCode;
use mesh_proto::name::NodeName;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::clones::CloneReport;
use super::leave::Leave;
use crate::log_target;

/// All connections on which the proxy's hello has arrived.
///
/// There can be several to one proxy, because a *replaced* connection stays open for its remaining streams while a new
/// one carries the new streams.
///
/// The list has every connection until it ends. [`Self::count`] can be lower: it omits the connections that were
/// replaced, or that the pool is closing because it has too many.
#[derive(Debug)]
pub struct ProxyConnections {
    inner: Mutex<Inner>,
    /// The number of handles whose `is_counted` is set.
    count: watch::Sender<usize>,
}

#[derive(Debug)]
struct Inner {
    by_proxy: ConnectionMap<NodeName, ProxyConnectionHandle>,
    /// When the count last fell to zero, or else when the pool was created.
    down_since: Instant,
    /// When the count last rose from zero, or else when the pool was created.
    up_since: Instant,
}

impl ProxyConnections {
    pub(super) fn new() -> Self {
        Self {
            inner: Mutex::new(Inner {
                by_proxy: ConnectionMap::default(),
                down_since: Instant::now(),
                up_since: Instant::now(),
            }),
            count: watch::Sender::new(0),
        }
    }

    /// Adds and counts a connection. The caller must pass the handle to [`Self::remove`] when the connection ends.
    pub(super) fn insert(
        &self,
        proxy: NodeName,
        connection: Connection,
    ) -> Arc<ProxyConnectionHandle> {
        let connection = Arc::new(ProxyConnectionHandle {
            proxy: proxy.clone(),
            quic: TrackedConnection::new(connection),
            leaving: CancellationToken::new(),
            idle_end: Mutex::default(),
            since: Instant::now(),
            draining: AtomicBool::new(false),
            timed_out: AtomicBool::new(false),
            is_counted: AtomicBool::new(true),
            has_resumable: AtomicBool::new(false),
            clones: CloneReport::default(),
        });
        self.lock().by_proxy.insert(proxy, connection.clone());
        self.count.send_modify(|count| {
            if *count == 0 {
                self.lock().up_since = Instant::now();
            }
            *count += 1;
        });
        connection
    }

    /// Removes a connection that has ended from the list and from the count.
    pub(super) fn remove(&self, connection: &Arc<ProxyConnectionHandle>) {
        self.lock().by_proxy.remove(&connection.proxy, connection);
        self.stop_counting(connection);
    }

    /// Removes a connection from [`Self::count`], because it was replaced, is surplus, or has ended. Further calls have
    /// no effect.
    pub(super) fn stop_counting(&self, connection: &ProxyConnectionHandle) {
        if connection.is_counted.swap(false, Ordering::Relaxed) {
            self.count.send_modify(|count| {
                debug_assert!(*count > 0, "a counted connection is part of the count");
                *count -= 1;
                if *count == 0 {
                    self.lock().down_since = Instant::now();
                }
            });
        }
    }

    /// Watches the number of connections, without replaced ones, which carry no new dials.
    pub fn count(&self) -> watch::Receiver<usize> {
        self.count.subscribe()
    }

    /// Returns since when there has been a counted connection, if there is one now.
    pub fn up_since(&self) -> Option<Instant> {
        let is_up = *self.count.borrow() > 0;
        is_up.then(|| self.lock().up_since)
    }

    /// Returns when the last counted connection ended, or the agent started.
    pub fn down_since(&self) -> Instant {
        self.lock().down_since
    }

    /// Returns all connections, sorted by the proxy's name.
    pub fn all(&self) -> Vec<Arc<ProxyConnectionHandle>> {
        self.lock().by_proxy.all()
    }

    /// Returns the connections to one proxy, oldest first.
    pub(super) fn of(&self, proxy: &NodeName) -> Vec<Arc<ProxyConnectionHandle>> {
        self.lock().by_proxy.get(proxy).to_vec()
    }

    /// Returns the open connections in the order in which a dial should try them.
    ///
    /// The best have the shortest round-trip time. Behind all of those come the connections on which the last dial
    /// timed out, then those to draining proxies, and last the [silent](mesh_proto::silence) ones.
    pub(super) fn by_preference(&self) -> Vec<Arc<ProxyConnectionHandle>> {
        let mut connections = self.all();
        connections.retain(|connection| connection.quic.is_open());
        // The keys are cached, because other threads may change them during the sort.
        connections.sort_by_cached_key(|connection| {
            let timed_out = connection.timed_out.load(Ordering::Relaxed);
            (
                connection.quic.is_silent(),
                connection.is_draining(),
                timed_out,
                connection.quic.rtt(),
            )
        });
        connections
    }

    fn lock(&self) -> MutexGuard<'_, Inner> {
        self.inner.lock()
    }
}

/// The part of a connection to a proxy that dials, streams and reports share.
///
/// A handle can outlive its connection, and holding one does not delay the close. A token from `acquire` does.
#[derive(Debug)]
pub struct ProxyConnectionHandle {
    pub proxy: NodeName,
    /// The QUIC connection. Its task tracker `streams` has a token for each of the agent's own dials, and for each
    /// resumable stream that currently uses this connection. The connection's task closes that tracker when the agent
    /// leaves the proxy, and then waits for the tokens.
    pub quic: TrackedConnection,
    /// Cancelled when the agent has sent `Leaving`, the frame that begins the orderly end of the connection.
    pub leaving: CancellationToken,
    /// See [`Self::idle_end`].
    idle_end: Mutex<CancellationToken>,
    /// When the connection was added to the list, just after the proxy's hello.
    pub(super) since: Instant,
    /// Whether the proxy has announced that it is about to stop.
    draining: AtomicBool,
    /// Whether the last of the agent's own dials on this connection has timed out.
    timed_out: AtomicBool,
    /// Whether [`ProxyConnections::count`] includes this connection.
    is_counted: AtomicBool,
    /// Whether the connection has carried a resumable stream, one that can continue on another connection. Only
    /// streams that end in this process count: those that pass through a tunnel can resume after its proxy has exited.
    pub has_resumable: AtomicBool,
    /// The proxy's last report about other processes with this agent's identity.
    pub clones: CloneReport,
}

impl ProxyConnectionHandle {
    /// Returns a token that delays an orderly close, or `None` if the agent is leaving the proxy.
    pub(super) fn acquire(&self) -> Option<TaskTrackerToken> {
        // The token is taken before the check, so that a connection that starts to leave in between waits for it.
        let token = self.quic.streams.token();
        (!self.quic.streams.is_closed()).then_some(token)
    }

    /// Returns the signal to close when idle, for a new stream to a service that is built into the agent, such as its
    /// access to the Kubernetes API.
    ///
    /// Such a stream may stay open between requests, which would delay the end of the connection. Once the token is
    /// cancelled, the stream must close as soon as it is idle. Its client then opens another stream.
    pub fn idle_end(&self) -> CancellationToken {
        self.idle_end.lock().clone()
    }

    /// Cancels the [`Self::idle_end`] of the streams that are open now. Later streams get a new token, unless the agent
    /// accepts no more dials on this connection.
    pub fn close_idle_streams(&self) {
        let mut current = self.idle_end.lock();
        // A cancelled token was left in place by `set_leaving`, and must stay. Otherwise `take` installs a new one.
        if !current.is_cancelled() {
            std::mem::take(&mut *current).cancel();
        }
    }

    /// Records that the agent has sent `Leaving`, and closes idle streams, so that they do not delay the end.
    pub(super) fn set_leaving(&self, leave: Leave) {
        self.leaving.cancel();
        if leave.accepts_dials {
            self.close_idle_streams();
        } else {
            // The cancelled token stays in place, so that it also applies to the dials that are still in flight.
            self.idle_end().cancel();
        }
    }

    /// Closes the connection if the deny list names its proxy, its certificate, or a newer certificate that the proxy
    /// has presented on another connection.
    pub(super) fn enforce_denial(&self, config: &AgentSpec) {
        if let Err(why) = denied::check_with_successor(config, &self.quic) {
            tracing::warn!(target: log_target::POOL, remote = %self.quic.remote_address(), why, "ending a connection to a proxy");
            self.quic
                .close(CloseCode::Untrusted.code().into(), why.as_bytes());
        }
    }

    /// Sets whether the proxy failed to answer the last dial in time.
    pub(super) fn set_timed_out(&self, timed_out: bool) {
        self.timed_out.store(timed_out, Ordering::Relaxed);
    }

    /// Records that the proxy has announced that it is about to stop.
    pub(super) fn set_draining(&self) {
        self.draining.store(true, Ordering::Relaxed);
    }

    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

    /// Describes the connection for the admin API.
    pub fn report(&self) -> ConnectedProxy {
        let state = if self.quic.streams.is_closed() {
            "leaving"
        } else if self.is_draining() {
            "draining"
        } else {
            "connected"
        };
        ConnectedProxyFields {
            name: self.proxy.to_string(),
            state: state.into(),
            remote: self.quic.remote_address().to_string(),
            age_seconds: self.since.elapsed().as_secs_f64(),
            rtt_seconds: self.quic.rtt().as_secs_f64(),
        }
        .build()
    }
}
