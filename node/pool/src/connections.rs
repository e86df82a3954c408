//! The agent's open connections to proxies, for its own dials and the admin API.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use mesh_config::AgentSpec;
use mesh_config::api::admin_api::{ConnectedProxy, ConnectedProxyFields};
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

/// All connections whose hello has arrived.
#[derive(Debug)]
pub struct ProxyConnections {
    inner: Mutex<Inner>,
    count: watch::Sender<usize>,
}

#[derive(Debug)]
struct Inner {
    by_proxy: ConnectionMap<NodeName, ProxyConnectionHandle>,
    down_since: Instant,
}

impl ProxyConnections {
    pub(super) fn new() -> Self {
        Self {
            inner: Mutex::new(Inner {
                by_proxy: ConnectionMap::default(),
                down_since: Instant::now(),
            }),
            count: watch::Sender::new(0),
        }
    }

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
        self.count.send_modify(|count| *count += 1);
        connection
    }

    pub(super) fn remove(&self, connection: &Arc<ProxyConnectionHandle>) {
        self.lock().by_proxy.remove(&connection.proxy, connection);
        self.stop_counting(connection);
    }

    /// Removes a connection from [`Self::count`], because it was replaced or has ended.
    pub(super) fn stop_counting(&self, connection: &ProxyConnectionHandle) {
        if connection.is_counted.swap(false, Ordering::Relaxed) {
            self.count.send_modify(|count| {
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

    /// Returns when the last counted connection ended, or the agent started.
    pub(super) fn down_since(&self) -> Instant {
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

    /// Returns the open connections in the order in which a dial should try them: by round-trip time, but draining and
    /// unresponsive proxies last.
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
#[derive(Debug)]
pub struct ProxyConnectionHandle {
    pub proxy: NodeName,
    /// Its `streams` are the agent's own dials, and the paths of resumable streams. The `ProxyConnection` closes that tracker when the agent leaves the proxy.
    pub quic: TrackedConnection,
    /// Cancelled when the agent has sent `Leaving`.
    pub leaving: CancellationToken,
    /// See [`Self::idle_end`].
    idle_end: Mutex<CancellationToken>,
    pub(super) since: Instant,
    draining: AtomicBool,
    timed_out: AtomicBool,
    is_counted: AtomicBool,
    /// It has carried a resumable stream, so that its proxy knows the close code `EXITED`.
    pub has_resumable: AtomicBool,
    pub clones: CloneReport,
}

impl ProxyConnectionHandle {
    /// Returns a token that delays an orderly close, or `None` if the agent is leaving the proxy.
    pub(super) fn acquire(&self) -> Option<TaskTrackerToken> {
        // Taken before the check, so that a connection that starts to leave meanwhile sees it.
        let token = self.quic.streams.token();
        (!self.quic.streams.is_closed()).then_some(token)
    }

    /// Returns the token for a new stream to one of the agent's own services. Once it is cancelled, the stream must close
    /// as soon as it is idle. Its client then opens another one.
    pub fn idle_end(&self) -> CancellationToken {
        self.idle_end.lock().clone()
    }

    /// Cancels the [`Self::idle_end`] of the streams that are open now.
    pub fn close_idle_streams(&self) {
        let mut current = self.idle_end.lock();
        if !current.is_cancelled() {
            std::mem::take(&mut *current).cancel();
        }
    }

    /// Records that the agent has sent `Leaving`.
    pub(super) fn set_leaving(&self, leave: Leave) {
        self.leaving.cancel();
        if leave.accepts_dials {
            self.close_idle_streams();
        } else {
            // Also for the dials that are still in flight.
            self.idle_end().cancel();
        }
    }

    /// Closes the connection if its proxy is denied.
    pub(super) fn enforce_denial(&self, config: &AgentSpec) {
        if let Err(why) = denied::check_with_successor(config, &self.quic) {
            tracing::warn!(target: "node::agent::connections", remote = %self.quic.remote_address(), why, "ending a connection to a proxy");
            self.quic
                .close(CloseCode::Untrusted.code().into(), why.as_bytes());
        }
    }

    /// Sets whether the proxy failed to answer the last dial in time.
    pub(super) fn set_timed_out(&self, timed_out: bool) {
        self.timed_out.store(timed_out, Ordering::Relaxed);
    }

    /// Marks the proxy as about to leave.
    pub(super) fn set_draining(&self) {
        self.draining.store(true, Ordering::Relaxed);
    }

    pub fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Relaxed)
    }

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
