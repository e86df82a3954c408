//! The interface between a pool and its *owner*: the agent that runs it, or the tunnel of a proxy to another cluster.
//!
//! The pool only maintains connections. The task of each connection calls [`PoolOwner`] for everything else: to serve
//! the streams that the proxy opens, and to get the *announcement*, that is, the services, their health and the
//! validity of the certificate, which it sends to the proxy.

use std::sync::Arc;

use mesh_api::expiry::Lifetime;
use mesh_io::changes::Watcher;
use mesh_io::tasks::Tasks;
use mesh_link::quic::{RecvStream, SendStream};
use mesh_proto::name::ServiceName;
use mesh_proto::wire::{Members, Service};
use tokio_util::sync::CancellationToken;

use super::connections::ProxyConnectionHandle;

/// Serves the streams of a pool, and supplies what the pool announces to proxies. The default methods announce nothing.
///
/// An agent holds the context of its pool. To avoid a reference cycle, the context does not hold the owner: only the
/// pool's tasks do. They call it concurrently, from several threads.
pub trait PoolOwner: Send + Sync {
    /// Spawns the task that serves a stream, into the `tasks` of its connection.
    ///
    /// The owner spawns the task itself, because returning a boxed future would cost each stream one more allocation.
    fn spawn_stream(self: Arc<Self>, stream: IncomingStream<'_>, tasks: &mut Tasks);

    /// Returns the services that the owner offers.
    fn announced_services(&self) -> Vec<Service> {
        Vec::new()
    }

    /// Returns the services that fail their health checks.
    fn failing_services(&self) -> Arc<Vec<ServiceName>> {
        Arc::default()
    }

    /// Returns the validity of the certificate on disk, if that is older than the one in use.
    ///
    /// This happens when a renewed certificate exists only in memory. A restart would load the old one, so the pool
    /// announces the validity of that.
    fn outdated_files(&self) -> Option<Lifetime> {
        None
    }

    /// Returns watchers for everything that can change the announcement, except the config, which the pool watches.
    fn changes(&self) -> Option<OwnerChanges> {
        None
    }

    /// Whether the owner is the agent of the command `mesh share`. The hello reports this to the proxy.
    fn is_share(&self) -> bool {
        false
    }

    /// Called for each `Members` frame, in which a proxy lists the proxies of its cluster.
    fn on_members(&self, _members: &Members) {}

    /// Called when a proxy refuses the hello, because another process has the name.
    fn on_name_in_use(&self) {}

    /// Whether the owner is about to exit because of [`Self::on_name_in_use`]. Failed attempts to connect are then
    /// neither counted nor logged.
    fn has_given_up(&self) -> bool {
        false
    }
}

/// A stream that a proxy has opened. Nothing has been read from it yet.
pub struct IncomingStream<'a> {
    pub send: SendStream,
    pub recv: RecvStream,
    /// The connection that carries the stream.
    pub connection: &'a Arc<ProxyConnectionHandle>,
    /// Whether the agent has sent `Leaving` on that connection. It is `false` if the connection was only replaced or
    /// surplus, because such a connection still serves the streams that the proxy had already opened.
    pub(crate) is_leaving: bool,
    /// The stream's task must end when this is cancelled.
    pub cut: &'a CancellationToken,
}

/// Watchers of the owner's state. After a change, a connection checks whether to send its announcement again.
pub struct OwnerChanges {
    /// The *intercepts*: rules with which developers redirect a service's traffic to their own machines.
    pub intercepts: Watcher,
    /// The result of [`PoolOwner::outdated_files`].
    pub outdated_files: Watcher,
    /// The services that the agent has found in Kubernetes.
    pub services: Watcher,
    /// The services that an embedding application serves itself.
    pub listeners: Watcher,
    /// The result of [`PoolOwner::failing_services`].
    pub health: Watcher,
}

impl OwnerChanges {
    /// Waits for a change. Cancel-safe.
    ///
    /// Returns `true` if the announcement must be sent even if its list of services is unchanged. The proxy then closes
    /// the idle HTTP connections that it keeps through this agent.
    pub(crate) async fn next(&mut self) -> bool {
        tokio::select! {
            biased;
            // An intercept redirects only new streams, so requests on the proxy's idle connections would bypass it.
            () = self.intercepts.changed() => true,
            () = self.outdated_files.changed() => false,
            () = self.services.changed() => true,
            () = self.listeners.changed() => true,
            () = self.health.changed() => true,
        }
    }
}
