//! An agent's access to the Kubernetes API. Only a build with the cargo feature `kubernetes` accepts the config that
//! enables it.
//!
//! The agent uses the API for these purposes:
//!
//! - **Discovery.** The background task [`run`] watches the Services in the configured namespaces, and selects the
//!   ports that the agent offers beside the services of its config.
//! - **Developer sessions.** A session runs a program on a developer's machine as if it were a *workload*: an
//!   application in the cluster, such as a Deployment. The agent reads the variables and files of the workload's pod
//!   for it.
//! - **Containers in pods.** The agent adds containers to running pods, such as a *tap*, which redirects the pod's
//!   traffic to a session that intercepts it ([`taps`]).
//! - **Access for users.** [`access`] forwards their requests to the API server.
//!
//! This file has the state that these share, [`KubernetesState`], and the function `workload`, which the agent's API
//! for sessions calls. Open sessions request their workload again and again, to notice changes. The results are
//! therefore cached, and while the API server is unavailable, sessions get the last result with a warning.

pub(crate) mod access;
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
pub(crate) mod taps;
mod watch;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_agent::targets::DiscoveredPorts;
use mesh_api::workload::{WorkloadName, WorkloadService};
use mesh_config::{AgentSpec, NameOrAny, WorkloadConfig};
use mesh_io::clock::WallClock;
use mesh_io::http::executor::TrackedExecutor;
use mesh_io::live::Live;
use mesh_io::net::Network;
use mesh_proto::name::{NodeName, ServiceName};
use mesh_quic::random::Random;
use parking_lot::Mutex;
use rand::RngExt as _;
use tokio::sync::{Notify, OnceCell};
use tokio::time::{Instant, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use self::client::{Client, KubernetesError, TIMEOUT};
pub(crate) use self::discovery::run;
pub(super) use self::exec::Exec;
pub(super) use self::files_container::{FilesError, exec_files};
use self::pod::Selection;
pub(super) use self::pod::{MountPoints, PodContents, PodFile, PodVolume, Variable};
pub(super) use self::port_forward::PodConnection;
pub(crate) use self::secret::{save as save_in_secret, save_denials};
use self::server::{ApiConnector, ApiServer};
pub(crate) use self::services::DiscoveredService;

/// How long the open sessions of a workload reuse the result of one read, before the next request reads it again.
const CACHE_AGE_MAX: Duration = Duration::from_secs(5);

/// The time limit for reading a workload again for an open session. After it, the session gets the previous values,
/// with a warning that they may be outdated.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(12);

/// The longest that [`refresh_services`] waits for the services to change.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

/// The most workloads in the cache. The config does not bound their number: if it has a `[[workload]]` named `*`, users
/// choose the names.
const CACHED_WORKLOADS_MAX: usize = 128;

/// An agent's connection to the API server, and what it has read from there.
///
/// An agent has one, even without `[kubernetes]` in its config. The task [`run`] keeps the discovered services up to
/// date, and stops all connections and watches when it is dropped. Workloads and pods are read on demand.
pub(crate) struct KubernetesState {
    config: Arc<Live<AgentSpec>>,
    server: ApiServer,
    /// Runs the connections and the watches of pods, until `stopped` is cancelled.
    executor: TrackedExecutor,
    stopped: CancellationToken,
    clock: WallClock,
    random: Random,
    /// The ports of Kubernetes Services that the agent currently offers.
    pub(crate) services: Live<Vec<DiscoveredService>>,
    /// The agent's list of them, without the details that only sessions and taps need. [`run`] writes both.
    pub(crate) offered: Arc<DiscoveredPorts>,
    /// For each namespace, the result of listing its Services. A namespace has no entry until the first attempt has
    /// ended, and its entry stays `Ok` after the first success.
    listed: Live<BTreeMap<NodeName, Result<(), String>>>,
    workloads: Mutex<WorkloadCache>,
    owners: owners::OwnerCache,
    pods: pod_cache::PodCache,
    pub(super) taps: taps::Taps,
    /// Makes [`run`] update `services` at once. That task otherwise pauses between updates, because each change is
    /// announced to all proxies and sessions.
    select_now: Notify,
}

/// The latest read of each workload, by its namespace and by the [`Selection`] that identifies it there.
type WorkloadCache = BTreeMap<(NodeName, Selection), Arc<SharedRead>>;

/// One attempt to read a workload, which concurrent requests share.
///
/// The first request performs the read, and the others wait for `result`. An attempt never changes its result:
/// [`KubernetesState::current_read`] replaces it in the cache with a new attempt.
#[derive(Default)]
struct SharedRead {
    /// The contents from the attempt before this one. They are returned again if the API server is unavailable.
    previous: Option<ReadContents>,
    /// The time at which the attempt ended, and its result. Empty while the attempt is in progress.
    result: OnceCell<(Instant, Result<ReadContents, String>)>,
    /// Set if the API server has asked the agent to retry later. Open sessions start no new attempt before this time.
    retry_at: OnceCell<Instant>,
}

/// The variables and files of a workload's pod, and how current they are.
#[derive(Clone)]
struct ReadContents {
    pod: Arc<PodContents>,
    /// When `pod` was read, in Unix seconds.
    read_at: i64,
    /// Set if `pod` may be outdated: the error with which a later read has failed.
    failure: Option<String>,
}

/// The part of a workload that comes from the API.
#[derive(Default)]
pub(super) struct DiscoveredWorkload {
    /// The workload's namespace. The Services in it can be addressed by their short names, without a namespace.
    pub(super) namespace: Option<NodeName>,
    /// The discovered services, under the names by which the workload addresses them.
    pub(super) services: Vec<WorkloadService>,
    /// The names of the Services that select its pods.
    pub(super) selected_by: Vec<ServiceName>,
    pub(super) pod: Arc<PodContents>,
    /// The warning for the developer if `pod` is from an earlier read, because the latest one has failed.
    pub(super) outdated: Option<String>,
}

/// Returns the services, variables and files of the workload `name`. All are empty without `[kubernetes]`.
///
/// `table` is the `[[workload]]` table of the config that covers the name. A new session sets `afresh`, which starts a
/// new read even if the cache has a recent one.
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

    // The contents may come from the cache, so check that the current config still offers them under this name.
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

/// Updates the discovered services at once, for a user who names a Service that may have just been created.
///
/// The task [`run`] normally pauses between two updates. This ends the pause, and waits until the services change or
/// [`REFRESH_TIMEOUT`] has passed.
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

/// Returns the default namespace, which is the first of [`namespaces`].
fn namespace(kubernetes: &KubernetesState) -> Option<NodeName> {
    namespaces(kubernetes).into_iter().next()
}

/// Returns the namespaces of the config. Without any, the agent discovers no services and reads no workloads.
///
/// In a build without the feature `kubernetes`, the result is a constant, which lets the compiler leave out the client.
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
        offered: Arc<DiscoveredPorts>,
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
            offered,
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

    /// Lengthens a wait by up to a quarter, so that watches that the server has ended together do not reconnect
    /// together.
    fn with_jitter(&self, wait: Duration) -> Duration {
        wait.mul_f64(self.random.generator().random_range(1.0..1.25))
    }

    /// Returns the services of all namespaces, as a workload in `namespace` addresses them. It first waits, at most
    /// until `deadline`, for the Services of that namespace to be listed.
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

    /// Returns the variables and files of a workload's pod, from the cache or from the API server.
    ///
    /// While the server is unavailable, it returns the previous contents with `failure` set. Any other error, such as
    /// denied access, is returned as it is, and discards the previous contents.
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
            .map(|previous| &*previous.pod);

        // An open session should learn soon that its values may be outdated, so its read gets a shorter deadline. Once
        // a read has failed, the sessions have that warning. Later reads get the whole time, so that a server that is
        // only slow can still answer.
        if !afresh
            && shared
                .previous
                .as_ref()
                .is_some_and(|previous| previous.failure.is_none())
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

    /// Returns the attempt whose result a request should use, and puts a new one into the cache if necessary.
    ///
    /// The cached attempt is used if it is still in progress, if it has returned contents within [`CACHE_AGE_MAX`], or
    /// if the server has asked the agent to wait. With `afresh`, the attempt is always a new one.
    fn current_read(&self, key: (NodeName, Selection), afresh: bool) -> Arc<SharedRead> {
        let mut cache = self.workloads.lock();
        if cache.len() >= CACHED_WORKLOADS_MAX && !cache.contains_key(&key) {
            // Evict a failed attempt first, then the one that ended longest ago, and one in progress last.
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
                previous: last.map_or_else(
                    || shared.previous.clone(),
                    |(_, result)| result.clone().ok(),
                ),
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
