//! The handle of a running node.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use certs::Credentials;
use mesh_agent::Agent;
use mesh_config::{ConfigErrors, DenyList, Reloaded, Settings, Sources};
use mesh_io::tasks::Tasks;
use mesh_link::observe::problems::Rejection;
use mesh_link::program::Error;
#[cfg(feature = "proxy")]
use mesh_proxy::Proxy;
use parking_lot::{Mutex, MutexGuard};
use prometheus::Registry;
use tokio_util::sync::CancellationToken;

use crate::admin::{self, DrainControl, Readiness};
use crate::metrics::ExportedMetrics;
use crate::{ReloadHandle, start};

/// A running node, from [`start`](crate::start()).
///
/// Clones are cheap, and each can change or stop the node. Dropping the last one ends the node at once and cuts its
/// streams, unless the program has kept a clone of its proxy or agent, which then continues without metrics. To end it in order, call [`Self::shutdown`].
#[derive(Clone)]
#[must_use = "the node ends when this is dropped"]
pub struct Bound(pub(crate) Arc<BoundNode>);

pub(crate) struct BoundNode {
    pub(crate) role: Role,
    pub(crate) registry: Registry,
    /// Set while the metrics are in a registry of the program.
    pub(crate) exported: Mutex<Option<ExportedMetrics>>,
    pub(crate) readiness: Readiness,
    pub(crate) reload: ReloadHandle,
    pub(crate) drain: DrainControl,
    /// Held while the program changes the settings, so that concurrent changes do not undo each other.
    pub(crate) changing: Mutex<()>,
    /// The tasks of the listeners. `None` once the shutdown has begun.
    pub(crate) servers: Mutex<Option<Tasks>>,
    pub(crate) stop_servers: CancellationToken,
    /// Cancelled when the shutdown has ended, or was cancelled itself.
    pub(crate) stopped: CancellationToken,
}

pub(crate) enum Role {
    #[cfg(feature = "proxy")]
    Proxy(Proxy),
    Agent(Agent),
}

impl Bound {
    /// Returns the proxy, or `None` if the node is an agent.
    #[cfg(feature = "proxy")]
    #[must_use]
    pub fn proxy(&self) -> Option<&Proxy> {
        match &self.0.role {
            Role::Proxy(proxy) => Some(proxy),
            Role::Agent(_) => None,
        }
    }

    /// Returns the agent, or `None` if the node is a proxy.
    #[must_use]
    pub fn agent(&self) -> Option<&Agent> {
        match &self.0.role {
            Role::Agent(agent) => Some(agent),
            #[cfg(feature = "proxy")]
            Role::Proxy(_) => None,
        }
    }

    /// The answer of `/readyz`. A proxy is ready when it knows the agents of its peers, until its shutdown begins. An agent
    /// is ready while it has a connection.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        !self.0.stopped.is_cancelled() && self.0.readiness.check().is_ok()
    }

    /// Returns the bound address of the admin listener, or `None` if it is a Unix socket or absent.
    #[must_use]
    pub fn admin_addr(&self) -> Option<SocketAddr> {
        self.0.reload.listeners.admin_addr()
    }

    /// Returns the bound address of the metrics listener, if there is one.
    #[must_use]
    pub fn metrics_addr(&self) -> Option<SocketAddr> {
        self.0.reload.listeners.metrics_addr()
    }

    /// Returns the registry of the node's metrics. It has none of the process.
    #[must_use]
    pub fn registry(&self) -> &Registry {
        &self.0.registry
    }

    /// Returns the credentials that new connections use.
    #[must_use]
    pub fn credentials(&self) -> Arc<Credentials> {
        self.0.reload.credentials()
    }

    /// Returns a copy of the settings in force.
    #[must_use]
    pub fn settings(&self) -> Settings {
        self.0.reload.settings()
    }

    /// Changes the settings in force, with the effects of [`Self::apply`]. Concurrent calls take turns, so `edit` must not
    /// change the node itself. The status keeps showing the result of the last reload.
    ///
    /// # Errors
    /// The error of `edit`, or one of [`Self::apply`].
    pub fn update(
        &self,
        edit: impl FnOnce(&mut Settings) -> Result<(), Box<dyn std::error::Error + Send + Sync>>,
    ) -> Result<Reloaded, Error> {
        let _changing = self.begin_change()?;
        let reload = &self.0.reload;
        let mut settings = self.settings();
        edit(&mut settings).map_err(Error::new)?;
        start::check(&settings)?;
        reload.keep_denials(&mut settings)?;
        let applied = reload.apply_reload_keeping_renewal(settings);
        applied.map_err(Error::new)
    }

    /// Replaces the settings that a running node can change. The result lists the others, which need a restart. Open
    /// connections continue, unless the new settings do not allow them.
    ///
    /// Entries of `Settings::deny` stay in force, and only a later `config::load` lifts a line of `tls.deny`.
    ///
    /// # Errors
    /// If the settings are invalid, do not fit the running node, or are from an earlier load than the last one. If they are
    /// from a new load, it is then handled as by [`Self::reject`]. Nothing else has changed.
    pub fn apply(&self, mut settings: Settings) -> Result<Reloaded, Error> {
        let _changing = self.begin_change()?;
        let reload = &self.0.reload;
        let load_number = settings.0.deny.load_number;
        reload.keep_denials(&mut settings)?;
        let result = match start::check(&settings) {
            Ok(()) => reload.apply(settings).map_err(Error::new),
            Err(error) => {
                reload.reloaded(Err(Rejection::from_message(error.to_string())));
                Err(error)
            }
        };
        result.inspect_err(|_| reload.take_access_away(load_number, None))
    }

    /// Loads the config again and applies it, or passes its errors to [`Self::reject`]. It blocks to read the files.
    ///
    /// This undoes the changes that the program has made to its settings, except denials. To keep them, call `config::load`
    /// yourself, repeat them, and call [`Self::apply`].
    ///
    /// # Errors
    /// The errors of the config, or one of [`Self::apply`].
    pub fn reload(&self, sources: &Sources) -> Result<Reloaded, Error> {
        match mesh_config::load(sources) {
            Ok(loaded) => self.apply(loaded.into_settings()),
            Err(errors) => Err(self.reject(errors)),
        }
    }

    /// Handles a config that could not be loaded, as `mesh` does, and returns its errors.
    ///
    /// Tokens and authorities that were removed from their files stop working, and valid new lines of `tls.deny` apply.
    /// It blocks to read those files. The status and the metrics show a failed reload until new settings apply.
    pub fn reject(&self, errors: ConfigErrors) -> Error {
        let reload = &self.0.reload;
        if let Ok(_changing) = self.begin_change() {
            reload.take_access_away(DenyList::next_load_number(), Some(&errors));
        }
        Error::new(reload.reject(errors))
    }

    fn begin_change(&self) -> Result<MutexGuard<'_, ()>, Error> {
        match self.0.stopped.is_cancelled() {
            true => Err(Error::new("the node has stopped")),
            false => Ok(self.0.changing.lock()),
        }
    }

    /// Shuts the node down in order, within its drain deadline. Health and metrics are served until the end. Returns the
    /// number of streams that were cut at the deadline.
    ///
    /// Dropping the future ends the node at once. Further calls wait for the first, and return 0.
    pub async fn shutdown(&self) -> u64 {
        let node = &self.0;
        let servers = node.servers.lock().take();
        let Some(mut servers) = servers else {
            node.stopped.cancelled().await;
            return 0;
        };
        let _stopped = StopGuard(node);
        node.drain.begin();
        let streams_cut = match &node.role {
            #[cfg(feature = "proxy")]
            Role::Proxy(proxy) => proxy.shutdown().await,
            Role::Agent(agent) => agent.shutdown().await,
        };
        node.stop_servers.cancel();
        servers.shutdown(admin::CLOSE_GRACE).await;
        streams_cut
    }
}

/// Completes the end of a node, also if the program cancels its shutdown.
struct StopGuard<'a>(&'a BoundNode);

impl Drop for StopGuard<'_> {
    fn drop(&mut self) {
        self.0.exported.lock().take();
        self.0.stopped.cancel();
    }
}

/// For the command line, and for tests.
#[doc(hidden)]
impl Bound {
    /// Returns the readiness that `/readyz` reports.
    pub fn readiness(&self) -> Readiness {
        self.0.readiness.clone()
    }

    pub fn reload_handle(&self) -> ReloadHandle {
        self.0.reload.clone()
    }

    /// Completes when a drain is requested over the admin API. The request can be cancelled until
    /// [`Bound::notice`] returns.
    pub async fn drain_requested(&self) {
        self.0.drain.requested().await;
    }

    /// Runs the first part of a requested drain: the node serves everything, but `/readyz` fails. Returns `false`
    /// if the drain was cancelled; nothing has changed then. Otherwise, call [`Bound::shutdown`] next.
    pub async fn notice(&self) -> bool {
        let drain = &self.0.drain;
        let deadline = drain.requested().await;
        match &self.0.role {
            #[cfg(feature = "proxy")]
            Role::Proxy(proxy) => {
                proxy.set_drain_deadline(deadline);
                let has_begun = tokio::select! {
                    biased;
                    () = drain.cancelled() => false,
                    () = proxy.notice() => drain.begin_requested().is_ok(),
                };
                if !has_begun {
                    proxy.cancel_notice();
                }
                has_begun
            }
            Role::Agent(agent) => {
                agent.set_drain_deadline(deadline);
                drain.begin_requested().is_ok()
            }
        }
    }
}

impl fmt::Debug for Bound {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bound")
            .field("identity", self.credentials().identity())
            .finish_non_exhaustive()
    }
}
