//! The state that the tasks of an agent, or of a tunnel's pool, share.

use std::sync::Arc;

use mesh_core::api::expiry::Lifetime;
use mesh_core::config::{AgentSpec, AuthFiles, DenyList, Reloaded, ServiceConfig};
use mesh_core::link::connect::Transports;
use mesh_core::link::denied::{AddEntryError, DenyAdditions, Repetition};
use mesh_core::link::drain::DrainGate;
use mesh_core::link::hooks::Hooks;
use mesh_core::link::quic::keys::EndpointKeys;
use mesh_core::link::quic::stall::StallBudget;
use mesh_core::link::renewal::RenewalHistory;
use mesh_core::link::targets::AttemptLimits;
use mesh_core::observe::metrics::NodeMetrics;
use mesh_core::observe::problems::{LastReload, Rejection};
use mesh_io::clock::WallClock;
use mesh_io::http::abandoned::HalfClosedClients;
use mesh_io::live::Live;
use mesh_io::net::Network;
use mesh_proto::name::{Cluster, NodeName};
use mesh_proto::sorted::SortedSet;
use mesh_quic::random::Random;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::connections::ProxyConnections;
use super::foreign::ForeignCluster;
use super::health::HealthChecks;
use super::intercepts::Intercepts;
use super::intercepts::split::Copies;
use super::kubernetes::KubernetesState;
use super::lease::PoolState;
use super::leave::Leave;
use super::metrics::AgentMetrics;
use super::resume::ResumableStreams;
use super::share::ShareState;
use super::signer::Signer;
use super::workload::VolumeMounts;

/// The most streams to the workload API at one time. Each developer session keeps one open. Reverse connections
/// count only until their upgrade.
const WORKLOAD_STREAMS_MAX: usize = 256;

/// The memory for all waiting copies of requests, in bytes.
const COPIES_BYTES_MAX: usize = 64 << 20;

/// The dependencies of a pool. All tunnels of a proxy have the same.
#[derive(Debug, Clone)]
pub struct PoolParts {
    pub network: Arc<dyn Network>,
    pub random: Random,
    pub clock: WallClock,
    pub hooks: Hooks,
    /// Identifies this process to the proxies, so that they can group its connections.
    pub instance: [u8; 16],
    pub keys: EndpointKeys,
    pub node_metrics: NodeMetrics,
    /// Those of tunnels are not registered, because several pools write them.
    pub metrics: AgentMetrics,
    pub budget: Arc<StallBudget>,
    pub shards: Vec<Handle>,
}

/// The state that all parts of an agent share.
#[derive(Debug)]
pub struct AgentContext {
    /// It can be replaced while the agent runs, so do not keep a copy.
    pub(super) config: Arc<Live<AgentSpec>>,
    pub(super) denials: Arc<DenyAdditions>,
    pub(super) transports: Arc<Transports>,
    pub(super) health: Arc<HealthChecks>,
    pub(super) kubernetes: Arc<KubernetesState>,
    pub(super) share: ShareState,
    pub(super) attempts: AttemptLimits,
    pub(super) signer: Option<Arc<Signer>>,
    pub renewals: RenewalHistory,
    /// The validity of the certificate in the agent's files, while a renewed one is only in memory.
    pub(super) outdated_files: Live<Option<Lifetime>>,
    pub(super) copies: Copies,
    pub(super) half_closed: HalfClosedClients,
    pub(super) resumable: ResumableStreams,
    /// Limits the streams to the workload API.
    pub(super) workload_streams: tokio::sync::Semaphore,
    pub(super) intercepts: Arc<Intercepts>,
    pub(super) volumes: VolumeMounts,
    pub(super) name: NodeName,
    /// The cluster of the proxies.
    pub(super) cluster: Cluster,
    /// Set if this is the pool of a tunnel.
    pub(super) foreign: Option<ForeignCluster>,
    pub(super) network: Arc<dyn Network>,
    pub(super) random: Random,
    pub(super) clock: WallClock,
    pub(super) pool: Arc<PoolState>,
    pub(super) connections: ProxyConnections,
    pub(super) hooks: Hooks,
    /// Distinguishes this process from others with the same identity.
    pub(super) instance: [u8; 16],
    pub(super) keys: EndpointKeys,
    pub(super) node_metrics: NodeMetrics,
    pub(super) metrics: AgentMetrics,
    pub(super) budget: Arc<StallBudget>,
    pub(super) started: Instant,
    pub last_reload: LastReload,
    /// Set when the agent starts to leave.
    pub(super) leaving: watch::Sender<Option<Leave>>,
    pub(super) gate: DrainGate,
    /// Cancelled at the deadline, to cut the remaining connections and streams.
    pub(super) cut: CancellationToken,
}

impl AgentContext {
    pub(super) fn new(
        parts: PoolParts,
        config: AgentSpec,
        foreign: Option<ForeignCluster>,
        cut: CancellationToken,
    ) -> Arc<Self> {
        let cluster = match &foreign {
            Some(foreign) => foreign.cluster.clone(),
            None => config.common.cluster.clone(),
        };
        let live = Arc::new(Live::new(config));
        let config = live.now();
        Arc::new(Self {
            pool: Arc::new(PoolState::new(&config, &cluster, parts.random.generator())),
            connections: ProxyConnections::new(),
            name: config.common.name.clone(),
            transports: Transports::new(
                live.clone(),
                parts.network.clone(),
                parts.random.clone(),
                parts.node_metrics.clone(),
            ),
            denials: Arc::new(DenyAdditions::new(cluster.clone(), config.deny.clone())),
            signer: Signer::new(&config.renewal),
            renewals: RenewalHistory::new(&config.renewal),
            outdated_files: Live::new(None),
            kubernetes: Arc::new(KubernetesState::new(
                live.clone(),
                parts.network.clone(),
                parts.clock.clone(),
            )),
            health: Arc::new(HealthChecks::new(live.clone(), &parts)),
            config: live,
            share: ShareState::default(),
            attempts: AttemptLimits::default(),
            copies: Copies::new(cut.clone(), COPIES_BYTES_MAX),
            half_closed: HalfClosedClients::default(),
            resumable: ResumableStreams::new(cut.clone()),
            workload_streams: tokio::sync::Semaphore::new(WORKLOAD_STREAMS_MAX),
            volumes: VolumeMounts::default(),
            intercepts: Intercepts::new(parts.clock.clone(), parts.metrics.clone()),
            cluster,
            foreign,
            network: parts.network,
            random: parts.random,
            clock: parts.clock,
            hooks: parts.hooks,
            instance: parts.instance,
            keys: parts.keys,
            node_metrics: parts.node_metrics,
            metrics: parts.metrics,
            budget: parts.budget,
            started: Instant::now(),
            last_reload: LastReload::default(),
            leaving: watch::Sender::new(None),
            gate: DrainGate::default(),
            cut,
        })
    }

    /// Returns the current config.
    pub fn config(&self) -> Arc<AgentSpec> {
        self.config.now()
    }

    /// Returns the services of the config, and then those found in Kubernetes.
    pub(super) fn services(&self) -> Vec<ServiceConfig> {
        let (config, discovered) = (self.config(), self.kubernetes.services.now());
        let own: SortedSet<_> = config.services.iter().map(|own| &own.name).collect();
        let discovered = discovered
            .iter()
            .map(|service| &service.config)
            .filter(|found| !own.contains(&found.name));
        config.services.iter().chain(discovered).cloned().collect()
    }

    /// Adds an entry to `tls.deny` on behalf of `who`.
    pub(crate) async fn deny(&self, entry: &str, who: &str) -> Result<(), AddEntryError> {
        let enforce = |deny| self.set_deny_list(&deny);
        self.denials
            .add(entry, who, Repetition::MovesTime, enforce)
            .await
    }

    /// Applies the parts of a new config of the same identity that a running agent can change. Open connections
    /// continue, except those to proxies that the new config does not trust.
    pub fn reload(&self, new: AgentSpec) -> Reloaded {
        let (config, reloaded) = self.config().apply_reload(new);
        self.node_metrics
            .set_credentials(&config.common.credentials);
        self.pool
            .configure(config.proxies.clone(), config.connection_count);
        self.replace_config(Some(config.deny.clone()), config);
        reloaded
    }

    /// Applies a deny list, and nothing else.
    pub fn revoke(&self, deny: &Arc<DenyList>) {
        self.denials
            .apply(Some(deny.clone()), |deny| self.set_deny_list(&deny));
    }

    fn set_deny_list(&self, deny: &Arc<DenyList>) {
        self.config.edit(|config| config.deny = deny.clone());
    }

    fn replace_config(&self, loaded: Option<Arc<DenyList>>, config: AgentSpec) {
        self.denials.apply(loaded, |deny| {
            self.config.replace(AgentSpec { deny, ..config });
        });
    }

    /// Limits the tokens in force to those that `files` contain.
    pub fn limit_auth(&self, files: &AuthFiles) {
        let mut config = AgentSpec::clone(&self.config());
        if config.limit_auth(files) {
            self.replace_config(None, config);
        }
    }

    /// Stores the result of a reload of the config.
    pub fn reloaded(&self, result: Result<(), Rejection>) {
        let now = self.clock.unix_seconds();
        self.node_metrics.reloaded(result.is_ok(), now);
        self.last_reload.set(result, now);
    }
}
