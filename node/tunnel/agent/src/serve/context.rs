//! The state that the streams of an agent share, and its link to the pool of proxy connections.
//!
//! The pool (`mesh_pool`) keeps the connections to the proxies, but knows nothing about targets. It calls the agent
//! through the trait [`PoolOwner`], which is implemented here: to serve each stream that a proxy opens, and to get the
//! services and the health that it announces to the proxies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_api::expiry::Lifetime;
use mesh_config::AgentSpec;
use mesh_io::changes::Changes;
use mesh_io::tasks::Tasks;
use mesh_link::hooks::DialInfo;
use mesh_pool::{IncomingStream, OwnerChanges, PoolContext, PoolOwner};
use mesh_proto::name::ServiceName;
use mesh_proto::target::Target;
use mesh_proto::wire::{self, Dial, Members, Protocol, Refused, SERVICES_MAX};

use super::embedded::Listeners;
use super::health::HealthChecks;
use super::resume::ResumableStreams;
use crate::extension::{Accepted, Extensions, Interceptor, Relay, Service, SoleService};
use crate::identity::IdentityContext;
use crate::targets::{DiscoveredPort, TargetConnector};

/// Everything that is needed to serve a dial. An agent has one context, which the tasks of all its streams share.
///
/// It lasts as long as the agent, and is not replaced by a reload: [`Self::config`] returns the current settings.
#[derive(Debug)]
pub(crate) struct ServeContext {
    pub(crate) health: Arc<HealthChecks>,
    /// The open streams that can continue through another proxy connection.
    pub(crate) resumable: ResumableStreams,
    pub(crate) targets: Arc<TargetConnector>,
    /// All services in this process, in their order of precedence. The next two fields are the last of them.
    pub(crate) services: Vec<Arc<dyn Service>>,
    /// The listeners of an application that embeds the agent.
    pub(crate) embedded: Arc<Listeners>,
    pub(super) sole_service: Option<Arc<dyn SoleService>>,
    pub(crate) interceptor: Option<Box<dyn Interceptor>>,
    identity: Arc<IdentityContext>,
    /// The proxy connections, and the agent's name, config and metrics.
    pub(super) pool: Arc<PoolContext>,
}

impl ServeContext {
    pub(crate) fn new(
        pool: Arc<PoolContext>,
        identity: Arc<IdentityContext>,
        extensions: Extensions,
        embedded: Listeners,
        sole_service: Option<Arc<dyn SoleService>>,
    ) -> Arc<Self> {
        let embedded = Arc::new(embedded);
        let mut services = extensions.services;
        services.push(embedded.clone());
        if let Some(sole) = &sole_service {
            services.push(sole.clone());
        }

        let allow_list = extensions.allow_list;
        let health = HealthChecks::new(&pool, extensions.service_errors, allow_list);
        let targets = TargetConnector::new(pool.clone(), extensions.discovered, allow_list);
        Arc::new(Self {
            health: Arc::new(health),
            resumable: ResumableStreams::new(pool.cut.clone(), pool.random.bytes()),
            targets: Arc::new(targets),
            services,
            embedded,
            sole_service,
            interceptor: extensions.interceptor,
            identity,
            pool,
        })
    }

    pub(super) fn config(&self) -> Arc<AgentSpec> {
        self.pool.config()
    }

    /// Describes a dial to this agent for the program's authorizer.
    pub(super) fn dial_info(&self, dial: &Dial) -> DialInfo {
        DialInfo {
            agent: self.pool.name.clone().into(),
            target: dial.target.clone(),
            principal: dial.principal.clone(),
        }
    }

    /// Returns whether `target` names a service that checks the deny list itself.
    pub(super) fn service_checks_deny_list(&self, target: &Target) -> bool {
        let mut services = self.services.iter();
        services.any(|service| service.checks_deny_list() && service.offers(target))
    }

    /// Passes an authorized TCP dial to the first service that offers its target. Returns `None` if there is none.
    pub(super) fn accept_by_service(&self, dial: &Dial) -> Result<Option<Accepted<'_>>, Refused> {
        for service in &self.services {
            if service.offers(&dial.target)
                && let Some(accepted) = service.accept(dial)?
            {
                return Ok(Some(accepted));
            }
        }
        Ok(None)
    }

    /// Returns the interceptor, if `dial` must pass through it.
    ///
    /// A probe bypasses it and tests the real service, unless the target is an exposed port, which has none.
    pub(super) fn interceptor_of(&self, dial: &Dial) -> Option<&dyn Relay> {
        let interceptor = self.interceptor.as_deref()?;
        let applies =
            interceptor.is_enabled() && (!dial.is_probe() || self.is_exposed(&dial.target));
        applies.then_some(interceptor)
    }

    /// Returns whether `target` is an exposed port: see [`Interceptor`].
    pub(super) fn is_exposed(&self, target: &Target) -> bool {
        match (target, &self.interceptor) {
            (Target::Service(name), Some(interceptor)) => interceptor.exposes(name),
            _ => false,
        }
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
    /// 2. the services in the config, and the discovered ones;
    /// 3. exposed ports, and then the services of extensions that have a [`Service::announced_name`];
    /// 4. the bare name of a discovered host with several ports, such as `db`, which leads to its default port.
    fn announced_services(&self) -> Vec<wire::Service> {
        let services = self.targets.services();
        let interceptor = self.interceptor.iter();
        let exposed = interceptor.flat_map(|interceptor| interceptor.exposed_names());
        let extensions = self.services.iter();
        let extensions = extensions.filter_map(|service| service.announced_name());

        let discovered = self.targets.discovered.now();
        let defaults = discovered.iter().filter_map(DiscoveredPort::as_default);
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
            .chain(exposed.chain(extensions).map(|name| (name, Protocol::Http)))
            .chain(defaults.map(|service| (service.name, service.protocol)))
            .filter(|(name, _)| seen.insert(name.clone()))
            .take(SERVICES_MAX)
            .map(|(name, protocol)| {
                let alias = aliases.get(&name).copied();
                wire::Service {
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
        let intercepts = match &self.interceptor {
            Some(interceptor) => interceptor.changes(),
            None => Changes::default().watch(),
        };
        Some(OwnerChanges {
            intercepts,
            outdated_files: self.identity.outdated_files.changes(),
            services: self.targets.discovered.changes(),
            listeners: self.embedded.changes.watch(),
            health: self.health.failing.changes(),
        })
    }

    fn is_share(&self) -> bool {
        self.sole_service.is_some()
    }

    fn on_members(&self, members: &Members) {
        if let Some(sole) = &self.sole_service {
            sole.on_members(members);
        }
    }

    fn on_name_in_use(&self) {
        if let Some(sole) = &self.sole_service {
            sole.on_name_in_use();
        }
    }

    fn has_given_up(&self) -> bool {
        let sole = self.sole_service.as_ref();
        sole.is_some_and(|sole| sole.has_given_up())
    }
}
