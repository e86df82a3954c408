//! The state that the streams of an agent share, and its link to the pool of proxy connections.
//!
//! The pool (`mesh_pool`) keeps the connections to the proxies, but knows nothing about targets. It calls the agent
//! through the trait [`PoolOwner`], which is implemented here: to serve each stream that a proxy opens, and to get the
//! services and the health that it announces to the proxies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_api::expiry::Lifetime;
use mesh_config::AgentSpec;
use mesh_develop::DevelopContext;
use mesh_develop::kubernetes::DiscoveredService;
use mesh_io::tasks::Tasks;
use mesh_link::targets::AttemptLimits;
use mesh_pool::{IncomingStream, OwnerChanges, PoolContext, PoolOwner};
use mesh_proto::name::ServiceName;
use mesh_proto::wire::{Members, Protocol, SERVICES_MAX, Service};

use super::embedded::EmbeddedServices;
use super::health::HealthChecks;
use super::resume::ResumableStreams;
use super::share::{ShareOptions, ShareState};
use crate::identity::IdentityContext;
use crate::identity::signer::sso;

/// Everything that is needed to serve a *dial*, a proxy's request for a stream to a target. An agent has one context,
/// which the tasks of all its streams share.
///
/// It lasts as long as the agent, and is not replaced by a reload: [`Self::config`] returns the current settings.
#[derive(Debug)]
pub(crate) struct ServeContext {
    pub(crate) health: Arc<HealthChecks>,
    /// The open streams that can continue through another proxy connection.
    pub(crate) resumable: ResumableStreams,
    /// The listeners of an application that embeds the agent.
    pub(super) embedded: EmbeddedServices,
    /// The state of `mesh share`, a command that runs an agent to publish one local port. Other agents do not use it.
    pub(super) share: ShareState,
    /// Limits the unanswered TCP connection attempts to each target.
    pub(super) attempts: AttemptLimits,
    /// The agent's certificate, and its signer if this agent signs certificates.
    pub(super) identity: Arc<IdentityContext>,
    /// Developer sessions, their intercepts, and the services that were discovered in Kubernetes.
    pub(super) develop: Arc<DevelopContext>,
    /// The proxy connections, and the agent's name, config and metrics.
    pub(super) pool: Arc<PoolContext>,
}

impl ServeContext {
    pub(crate) fn new(
        pool: Arc<PoolContext>,
        develop: Arc<DevelopContext>,
        identity: Arc<IdentityContext>,
        share: Option<ShareOptions>,
    ) -> Arc<Self> {
        Arc::new(Self {
            health: Arc::new(HealthChecks::new(&pool, identity.service_errors.clone())),
            resumable: ResumableStreams::new(pool.cut.clone(), pool.random.bytes()),
            share: ShareState::new(share),
            embedded: EmbeddedServices::default(),
            attempts: AttemptLimits::default(),
            identity,
            develop,
            pool,
        })
    }

    pub(super) fn config(&self) -> Arc<AgentSpec> {
        self.pool.config()
    }
}

impl PoolOwner for ServeContext {
    /// Spawns a task for every stream, even while the agent shuts down: it still accepts dials for a while then, so
    /// [`super::authorize`] decides for each dial.
    fn spawn_stream(self: Arc<Self>, stream: IncomingStream<'_>, tasks: &mut Tasks) {
        let task = super::stream(self, stream.connection.clone(), stream.send, stream.recv);
        tasks.spawn_until(stream.cut, task);
    }

    /// Returns the services that the agent announces to its proxies: at most [`SERVICES_MAX`], each name once. If names
    /// collide or there are too many, the earlier of these kinds win:
    ///
    /// 1. the listeners of an application that embeds the agent;
    /// 2. the services in the config, and those discovered in Kubernetes;
    /// 3. the ports that developers expose as services during a session, and the service for single sign-on;
    /// 4. the bare name of a Kubernetes Service with several ports, such as `db`, which leads to its default port.
    fn announced_services(&self) -> Vec<Service> {
        let services = self.develop.services();
        let mut exposed = self.develop.intercepts.exposed_names();
        // The service for single sign-on is announced like an exposed port: with the same rank, and as HTTP.
        exposed.extend(sso::offered_name(&self.identity).filter(|name| !exposed.contains(name)));
        // A reload can add a service with the name of an exposed port. The port is then about to be withdrawn, so only
        // the service is announced.
        exposed.retain(|name| services.iter().all(|service| service.name != *name));

        let discovered = self.develop.kubernetes.services.now();
        let defaults = discovered.iter().filter_map(DiscoveredService::as_default);
        // An alias is a second name of a discovered port, such as `db-5432` for the only port of `db`. It is announced
        // as a part of its service.
        let aliases: BTreeMap<_, _> = discovered
            .iter()
            .filter_map(|found| Some((&found.config.name, found.alias.as_ref()?)))
            .collect();

        let mut seen = BTreeSet::new();
        let embedded = self.embedded.names().into_iter();
        embedded
            .map(|name| (name, Protocol::Tcp))
            .chain(
                services
                    .iter()
                    .map(|service| (service.name.clone(), service.protocol)),
            )
            .chain(exposed.into_iter().map(|name| (name, Protocol::Http)))
            .chain(defaults.map(|service| (service.name, service.protocol)))
            .filter(|(name, _)| seen.insert(name.clone()))
            .take(SERVICES_MAX)
            .map(|(name, protocol)| {
                let alias = aliases.get(&name).copied();
                Service {
                    name,
                    protocol,
                    ext: Vec::new(),
                }
                .with_alias(alias)
            })
            .collect()
    }

    fn failing_services(&self) -> Arc<Vec<ServiceName>> {
        self.health.failing.now()
    }

    /// If the agent has renewed its certificate only in memory, this returns the validity of the old one in its files,
    /// which a restart would use.
    fn outdated_files(&self) -> Option<Lifetime> {
        *self.identity.outdated_files.now()
    }

    fn changes(&self) -> Option<OwnerChanges> {
        Some(OwnerChanges {
            intercepts: self.develop.intercepts.changes(),
            outdated_files: self.identity.outdated_files.changes(),
            services: self.develop.kubernetes.services.changes(),
            listeners: self.embedded.changes.watch(),
            health: self.health.failing.changes(),
        })
    }

    fn is_share(&self) -> bool {
        self.share.is_enabled()
    }

    /// A proxy sends the public URLs of `mesh share` along with the list of its cluster's members.
    fn on_members(&self, members: &Members) {
        self.share.members(members);
    }

    /// A proxy has refused the agent, because another process has its name. Only `mesh share` reacts to that here.
    fn on_name_in_use(&self) {
        self.share.name_in_use();
    }

    /// Only the agent of `mesh share` gives up, when a proxy reports that its name is in use.
    fn has_given_up(&self) -> bool {
        self.share.is_refused()
    }
}
