//! The interface between a pool and the agent or tunnel that runs it.

use std::sync::Arc;

use mesh_config::api::expiry::Lifetime;
use mesh_io::changes::Watcher;
use mesh_io::tasks::Tasks;
use mesh_link::quic::{RecvStream, SendStream};
use mesh_proto::name::ServiceName;
use mesh_proto::wire::{Members, Service};
use tokio_util::sync::CancellationToken;

use super::connections::ProxyConnectionHandle;

/// Serves the streams of a pool, and supplies what the pool announces to proxies. The defaults announce nothing.
///
/// An agent holds the context of its pool. To avoid a reference cycle, only the pool's tasks hold the owner.
pub trait PoolOwner: Send + Sync {
    /// Spawns the task that serves a stream. Returning a boxed future would cost each dial one more allocation.
    fn spawn_stream(self: Arc<Self>, stream: IncomingStream<'_>, tasks: &mut Tasks);

    fn announced_services(&self) -> Vec<Service> {
        Vec::new()
    }

    /// Returns the services that fail their health checks.
    fn failing_services(&self) -> Arc<Vec<ServiceName>> {
        Arc::default()
    }

    /// Returns the validity of the certificate in the owner's files, while a renewed one is only in memory.
    fn outdated_files(&self) -> Option<Lifetime> {
        None
    }

    /// Watches the sources of the announcement. The pool watches the config itself.
    fn changes(&self) -> Option<OwnerChanges> {
        None
    }

    /// Whether the owner is the agent of `mesh share`.
    fn is_share(&self) -> bool {
        false
    }

    /// Called for each `Members` frame of a proxy.
    fn on_members(&self, _members: &Members) {}

    /// Called when a proxy refuses the hello, because another process has the name.
    fn on_name_in_use(&self) {}

    /// Whether the owner exits after such a refusal. Failed attempts are then neither counted nor logged.
    fn has_given_up(&self) -> bool {
        false
    }
}

/// A stream that a proxy has opened.
pub struct IncomingStream<'a> {
    pub send: SendStream,
    pub recv: RecvStream,
    pub connection: &'a Arc<ProxyConnectionHandle>,
    /// Whether the pool is leaving that proxy.
    pub(crate) is_leaving: bool,
    /// The stream's task must end when this is cancelled.
    pub cut: &'a CancellationToken,
}

/// The changes after which a connection updates its announcement.
pub struct OwnerChanges {
    pub intercepts: Watcher,
    pub outdated_files: Watcher,
    pub services: Watcher,
    pub listeners: Watcher,
    pub health: Watcher,
}

impl OwnerChanges {
    /// Waits for a change, and returns whether the proxy must be notified even if the services are the same. Cancel-safe.
    pub(crate) async fn next(&mut self) -> bool {
        tokio::select! {
            biased;
            // The idle connections of a proxy would bypass a new intercept.
            () = self.intercepts.changed() => true,
            () = self.outdated_files.changed() => false,
            () = self.services.changed() => true,
            () = self.listeners.changed() => true,
            () = self.health.changed() => true,
        }
    }
}
