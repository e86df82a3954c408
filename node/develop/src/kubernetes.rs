//! Reads services and workloads from the Kubernetes API, and adds containers to pods. Only a build with the cargo feature `kubernetes` accepts
//! the config that enables this.

pub mod access;
mod client;
mod container_ports;
mod discovery;
mod ephemeral;
mod exec;
mod fields;
mod files_container;
mod hosts;
mod lineage;
mod objects;
mod owners;
mod pod;
mod pod_cache;
mod port_forward;
mod secret;
mod server;
mod service_objects;
mod services;
pub mod taps;
mod watch;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_config::api::workload::{WorkloadName, WorkloadService};
use mesh_config::{AgentSpec, NameOrAny, WorkloadConfig};
use mesh_io::clock::WallClock;
use mesh_io::http::executor::TrackedExecutor;
use mesh_io::live::Live;
use mesh_io::net::Network;
use mesh_proto::name::{NodeName, ServiceName};
use mesh_quic::random::Random;
use parking_lot::Mutex;
use rand::Rng as _;
use tokio::sync::{Notify, OnceCell};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use self::client::{Client, KubernetesError, TIMEOUT};
pub use self::discovery::run;
pub(super) use self::exec::Exec;
pub(super) use self::files_container::{FilesError, exec_files};
use self::pod::Selection;
pub(super) use self::pod::{MountPoints, PodContents, PodFile, PodVolume, Variable};
pub(super) use self::port_forward::PodConnection;
pub use self::secret::save as save_in_secret;
use self::server::{ApiConnector, ApiServer};
pub use self::services::{DiscoveredService, port_choices};

/// How long the open sessions of a workload share what was read for one of them.
const CACHE_AGE_MAX: Duration = Duration::from_secs(5);

/// The time after which an open session learns that its values are old.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(12);

/// The longest wait for a selection that changes the services.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

/// The most workloads in the cache. With `*`, users choose their names.
const CACHED_WORKLOADS_MAX: usize = 128;

/// An agent's access to the API, and what it has read.
pub struct KubernetesState {
    config: Arc<Live<AgentSpec>>,
    server: ApiServer,
    /// Runs the connections and the watches of pods, until `stopped` is cancelled.
    executor: TrackedExecutor,
    stopped: CancellationToken,
    clock: WallClock,
    random: Random,
    pub services: Live<Vec<DiscoveredService>>,
    /// The namespaces whose first attempt to list the Services has ended. An entry stays `Ok` after the first success.
    listed: Live<BTreeMap<NodeName, Result<(), String>>>,
    workloads: Mutex<WorkloadCache>,
    owners: owners::OwnerCache,
    pods: pod_cache::PodCache,
    pub(super) taps: taps::Taps,
    /// Ends the pause after a selection of the services.
    select_now: Notify,
}

/// By namespace and workload.
type WorkloadCache = BTreeMap<(NodeName, Selection), Arc<SharedRead>>;

/// One attempt to read a workload, which concurrent requests share.
#[derive(Default)]
struct SharedRead {
    previous: Option<ReadContents>,
    /// With the time at which the attempt ended.
    result: OnceCell<(Instant, Result<ReadContents, String>)>,
    /// Set if the server has postponed the attempt. Open sessions do not repeat it before this time.
    retry_at: OnceCell<Instant>,
}

#[derive(Clone)]
struct ReadContents {
    pod: Arc<PodContents>,
    /// In Unix seconds.
    read_at: i64,
    /// Why a later read has failed.
    failure: Option<String>,
}

/// The part of a workload that comes from the API.
#[derive(Default)]
pub(super) struct DiscoveredWorkload {
    /// The namespace of the workload's short names.
    pub(super) namespace: Option<NodeName>,
    pub(super) services: Vec<WorkloadService>,
    /// The names of the Services that select its pods.
    pub(super) selected_by: Vec<ServiceName>,
    pub(super) pod: Arc<PodContents>,
    /// A warning, if `pod` could not be read again.
    pub(super) outdated: Option<String>,
}

/// Returns the services, and the variables and files of the workload `name`, whose table is `table`. All are empty
/// without `[kubernetes]`. A new session reads `afresh`.
pub(super) async fn workload(
    kubernetes: &Arc<KubernetesState>,
    name: &WorkloadName,
    table: &WorkloadConfig,
    afresh: bool,
) -> Result<DiscoveredWorkload, String> {
    let Some(default) = namespace(kubernetes) else {
        return Ok(DiscoveredWorkload::default());
    };
    let namespace = name.namespace.as_ref().unwrap_or(&default);
    let selection = Selection {
        name: name.name.clone(),
        kind: table.kind.clone(),
        container: table.container.clone(),
        is_by_pattern: table.name == NameOrAny::Any,
        needs_kind: table.name != NameOrAny::Any
            && table.kind.is_none()
            && !lineage::may_name_any_kind(table),
    };
    if selection.is_by_pattern
        && server::own_namespace().map_err(|error| error.to_string())? == namespace.as_str()
    {
        return Err(format!(
            "\"*\" does not cover {namespace}, the agent's own namespace: give the workload a [[workload]] with its name, or move the agent"
        ));
    }
    let client = Client {
        kubernetes,
        namespace,
    };
    let deadline = Instant::now() + TIMEOUT;
    let mut services = kubernetes.session_services(namespace, deadline).await?;
    pod::use_cluster_ips(&mut services, &kubernetes.services.now());
    let ReadContents {
        pod,
        read_at,
        failure,
    } = Box::pin(kubernetes.pod(client, &selection, afresh, deadline)).await?;
    // The config may have changed since the contents were read.
    if let Some(lineage) = &pod.lineage {
        pod::check_name(client, lineage, &selection).map_err(|error| error.to_string())?;
    }
    if let Some(why) = &pod.nothing_readable
        && !table.has_sources()
    {
        return Err(format!(
            "no variable or file of {name} remains, because {why}"
        ));
    }
    Ok(DiscoveredWorkload {
        namespace: Some(namespace.clone()),
        services,
        selected_by: services::selecting(&kubernetes.services.now(), namespace, &pod.labels),
        pod,
        outdated: failure.map(|why| {
            let time = certs::format_utc(read_at);
            format!("the variables and files are from {time} and may be outdated, because {why}")
        }),
    })
}

/// Has the services selected without a pause, for a user who names a Service that may be new.
pub(super) async fn refresh_services(kubernetes: &KubernetesState) {
    let mut changes = kubernetes.services.changes();
    kubernetes.select_now.notify_one();
    let _ = timeout(REFRESH_TIMEOUT, changes.changed()).await;
}

/// Returns whether the agent knows the Services of all its namespaces.
pub(super) fn has_listed_services(kubernetes: &KubernetesState) -> bool {
    let listed = kubernetes.listed.now();
    let is_listed = |namespace| matches!(listed.get(namespace), Some(Ok(())));
    namespaces(kubernetes).iter().all(is_listed)
}

/// The name of the Secret with the agent's identity, in the agent's own namespace. No workload offers it.
fn own_secret(kubernetes: &KubernetesState) -> Option<String> {
    kubernetes.config().sessions.kubernetes.secret.clone()
}

/// The first of [`namespaces`], which is the default.
fn namespace(kubernetes: &KubernetesState) -> Option<NodeName> {
    namespaces(kubernetes).into_iter().next()
}

/// The constant condition lets the compiler leave the client out of a build without the feature.
fn namespaces(kubernetes: &KubernetesState) -> Vec<NodeName> {
    if !cfg!(feature = "kubernetes") {
        return Vec::new();
    }
    kubernetes.config().sessions.kubernetes.namespaces.clone()
}

impl KubernetesState {
    pub(super) fn new(
        config: Arc<Live<AgentSpec>>,
        network: Arc<dyn Network>,
        clock: WallClock,
        random: Random,
    ) -> Self {
        let stopped = CancellationToken::new();
        let executor = TrackedExecutor::new(stopped.clone());
        Self {
            config,
            server: ApiServer::new(
                ApiConnector {
                    network,
                    clock: clock.clone(),
                },
                &executor,
            ),
            executor,
            stopped,
            clock,
            random,
            services: Live::new(Vec::new()),
            listed: Live::new(BTreeMap::new()),
            workloads: Mutex::default(),
            owners: owners::OwnerCache::default(),
            pods: pod_cache::PodCache::default(),
            taps: taps::Taps::default(),
            select_now: Notify::new(),
        }
    }

    fn config(&self) -> Arc<AgentSpec> {
        self.config.now()
    }

    /// Lengthens a wait by up to a quarter, so that the watches that a server has ended together do not return together.
    fn with_jitter(&self, wait: Duration) -> Duration {
        wait.mul_f64(self.random.generator().random_range(1.0..1.25))
    }

    /// Returns the services of all namespaces for a workload in `namespace`, once that one has been listed.
    async fn session_services(
        &self,
        namespace: &NodeName,
        deadline: Instant,
    ) -> Result<Vec<WorkloadService>, String> {
        let mut changes = self.listed.changes();
        loop {
            if let Some(result) = self.listed.now().get(namespace) {
                result.clone()?;
                return Ok(services::seen_from(&self.services.now(), namespace));
            }
            let changed = timeout_at(deadline, changes.changed()).await;
            changed.map_err(|_| {
                format!("the Services of {namespace} are not listed yet: try again")
            })?;
        }
    }

    /// Returns the previous contents while the API is unavailable, but not after it has denied access.
    async fn pod(
        &self,
        client: Client<'_>,
        selection: &Selection,
        afresh: bool,
        mut deadline: Instant,
    ) -> Result<ReadContents, String> {
        let shared = self.current_read((client.namespace.clone(), selection.clone()), afresh);
        let reused = shared
            .previous
            .as_ref()
            .filter(|_| !afresh)
            .map(|it| &*it.pod);
        // After that warning, a slow server gets the whole time.
        if !afresh
            && shared
                .previous
                .as_ref()
                .is_some_and(|it| it.failure.is_none())
        {
            deadline = deadline.min(Instant::now() + UPDATE_TIMEOUT);
        }
        let read = || async {
            let read = timeout_at(deadline, Box::pin(pod::read(client, selection, reused))).await;
            if let Ok(Err(KubernetesError::Postponed(wait))) = &read {
                let _ = shared.retry_at.set(Instant::now() + *wait);
            }
            let result = match (
                read.unwrap_or_else(|elapsed| Err(elapsed.into())),
                &shared.previous,
            ) {
                (Err(error), Some(previous)) if error.is_outage() => Ok(ReadContents {
                    failure: Some(error.to_string()),
                    ..previous.clone()
                }),
                (read, _) => read.map(|pod| ReadContents {
                    pod: Arc::new(pod),
                    read_at: self.clock.unix_time(),
                    failure: None,
                }),
            };
            (Instant::now(), result.map_err(|error| error.to_string()))
        };
        let (_, result) = shared.result.get_or_init(read).await;
        result.clone()
    }

    /// Returns the attempt that is in progress or has recently succeeded, or else a new one. With `afresh` it is always new.
    fn current_read(&self, key: (NodeName, Selection), afresh: bool) -> Arc<SharedRead> {
        let mut cache = self.workloads.lock();
        if cache.len() >= CACHED_WORKLOADS_MAX && !cache.contains_key(&key) {
            // Failures go first, then the oldest.
            let least_useful = cache.iter().min_by_key(|(_, shared)| {
                let result = shared.result.get();
                (
                    result.is_none(),
                    result.map(|(ended, result)| (result.is_ok(), *ended)),
                )
            });
            if let Some(key) = least_useful.map(|(key, _)| key.clone()) {
                cache.remove(&key);
            }
        }
        let shared = cache.entry(key).or_default();
        let last = shared.result.get();
        let is_outdated =
            last.is_some_and(|(ended, result)| result.is_err() || ended.elapsed() >= CACHE_AGE_MAX);
        let is_postponed = shared.retry_at.get().is_some_and(|at| Instant::now() < *at);
        if afresh || (is_outdated && !is_postponed) {
            *shared = Arc::new(SharedRead {
                previous: last.map_or_else(|| shared.previous.clone(), |(_, it)| it.clone().ok()),
                ..SharedRead::default()
            });
        }
        shared.clone()
    }
}

/// Leaves out the workloads, which may contain secrets.
impl std::fmt::Debug for KubernetesState {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("KubernetesState")
            .finish_non_exhaustive()
    }
}
