//! The cluster that a tunnel's pool connects to, and the handler of the dials that arrive from there.
//!
//! With a *tunnel*, a proxy connects to the proxies of another, *foreign* cluster as if it were an agent there. The
//! proxy passes a [`ForeignCluster`] to [`TunnelPool::start`](crate::tunnel::TunnelPool::start), and implements
//! [`StreamHandler`], so that this crate need not know how a proxy routes dials.

use std::fmt;
use std::sync::Arc;

use certs::{ForeignAuthority, TrustedClusters as _};
use mesh_io::net::BoxFuture;
use mesh_io::tasks::Tasks;
use mesh_link::quic::{Connection, RecvStream, SendStream};
use mesh_link::trust::{Side, Trust};
use mesh_proto::close::CloseCode;
use mesh_proto::name::{Cluster, NodeName};

use super::{IncomingStream, PoolOwner};
use crate::log_target;

/// Another cluster, whose proxies dial into this one.
///
/// It is the [`PoolOwner`] of a tunnel's pool: it announces no services, and passes each stream to `handler`.
#[derive(Debug)]
pub struct ForeignCluster {
    pub cluster: Cluster,
    /// The clusters that this proxy trusts, which a reload can change. It supplies the authority of `cluster`.
    pub trust: Arc<Trust>,
    pub handler: Arc<dyn StreamHandler>,
}

/// Serves the streams that proxies of another cluster open.
pub trait StreamHandler: fmt::Debug + Send + Sync {
    /// Returns the task that serves a stream that `proxy` has opened. The task must refuse the stream if `leaving` is
    /// set, which means that this side has begun to close the connection.
    fn serve(
        &self,
        proxy: &NodeName,
        leaving: bool,
        send: SendStream,
        recv: RecvStream,
    ) -> BoxFuture<'static, ()>;
}

impl ForeignCluster {
    /// Returns the certificate authority of the cluster's proxies, or `None` if the cluster is not trusted.
    pub(crate) fn authority(&self) -> Option<ForeignAuthority> {
        self.trust.authority(&self.cluster)
    }

    /// Closes an open connection if its proxy is no longer trusted.
    pub(crate) fn enforce_trust(&self, connection: &Connection) {
        if let Err(why) = self.trust.verify(&self.cluster, connection, Side::Server) {
            tracing::warn!(target: log_target::POOL, cluster = %self.cluster, remote = %connection.remote_address(), why, "ending a connection of a tunnel");
            connection.close(CloseCode::Untrusted.code().into(), why.as_bytes());
        }
    }
}

impl PoolOwner for ForeignCluster {
    fn spawn_stream(self: Arc<Self>, stream: IncomingStream<'_>, tasks: &mut Tasks) {
        let proxy = &stream.connection.proxy;
        let send = stream.send;
        let recv = stream.recv;
        let task = self.handler.serve(proxy, stream.is_leaving, send, recv);
        tasks.spawn_until(stream.cut, task);
    }
}
