//! The state that the streams of an agent share, and the agent as the owner of its pool.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_config::AgentSpec;
use mesh_config::api::expiry::Lifetime;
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

#[derive(Debug)]
pub(crate) struct ServeContext {
    pub(crate) health: Arc<HealthChecks>,
    pub(crate) resumable: ResumableStreams,
    pub(super) embedded: EmbeddedServices,
    pub(super) share: ShareState,
    pub(super) attempts: AttemptLimits,
    pub(super) identity: Arc<IdentityContext>,
    pub(super) develop: Arc<DevelopContext>,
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
            resumable: ResumableStreams::new(pool.cut.clone()),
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
    /// A leaving agent still accepts dials for a while, so [`super::authorize`] decides for each one.
    fn spawn_stream(self: Arc<Self>, stream: IncomingStream<'_>, tasks: &mut Tasks) {
        let task = super::stream(self, stream.connection.clone(), stream.send, stream.recv);
        tasks.spawn_until(stream.cut, task);
    }

    fn announced_services(&self) -> Vec<Service> {
        let services = self.develop.services();
        let mut exposed = self.develop.intercepts.exposed_names();
        exposed.extend(sso::offered_name(&self.identity).filter(|name| !exposed.contains(name)));
        // An exposed port whose name or place a reload has taken is about to end.
        exposed.retain(|name| services.iter().all(|service| service.name != *name));
        let discovered = self.develop.kubernetes.services.now();
        let defaults = discovered.iter().filter_map(DiscoveredService::as_default);
        let aliases: BTreeMap<_, _> = discovered
            .iter()
            .filter_map(|it| Some((&it.config.name, it.alias.as_ref()?)))
            .collect();
        let mut seen = BTreeSet::new();
        let embedded = self.embedded.names().into_iter();
        embedded
            .map(|name| (name, Protocol::Tcp))
            .chain(services.iter().map(|it| (it.name.clone(), it.protocol)))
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

    fn on_members(&self, members: &Members) {
        self.share.members(members);
    }

    fn on_name_in_use(&self) {
        self.share.name_in_use();
    }

    fn has_given_up(&self) -> bool {
        self.share.is_refused()
    }
}
