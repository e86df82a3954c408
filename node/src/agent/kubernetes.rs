//! Reads services and variables from the Kubernetes API. Only a build with the cargo feature `kubernetes` accepts
//! the config that enables this.

mod client;
mod container_ports;
mod discovery;
mod hosts;
mod objects;
mod secret;
mod server;
mod service_objects;
mod services;
mod variables;
mod watch;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_proto::name::{NodeName, ServiceName};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};

use self::client::{Client, KubernetesError, TIMEOUT};
pub(super) use self::discovery::run;
pub(super) use self::secret::save as save_in_secret;
pub(super) use self::services::DiscoveredService;
pub(super) use self::variables::{Variable, Variables};
use super::AgentContext;
use crate::api::workload::WorkloadService;
use crate::io::live::Live;

/// How long all sessions of a workload share the variables that were read for one of them.
const VARIABLES_AGE_MAX: Duration = Duration::from_secs(5);

/// What an agent has read from the API.
pub(super) struct KubernetesState {
    pub(super) services: Live<Vec<DiscoveredService>>,
    /// The namespaces whose first attempt to list the Services has ended. An entry stays `Ok` after the first success.
    listed: Live<BTreeMap<NodeName, Result<(), String>>>,
    /// The time before which the API server wants no request.
    paused_until: Mutex<Option<Instant>>,
    variables: Mutex<VariableCache>,
}

/// By namespace and workload.
type VariableCache = BTreeMap<(NodeName, ServiceName), Arc<SharedRead>>;

/// One attempt to read variables, which concurrent requests share.
#[derive(Default)]
struct SharedRead {
    previous: Option<Variables>,
    /// With the time at which the attempt ended.
    result: OnceCell<(Instant, Result<Variables, String>)>,
}

/// The part of a workload that comes from the API.
#[derive(Default)]
pub(super) struct DiscoveredWorkload {
    /// The namespace of the workload's short names.
    pub(super) namespace: Option<NodeName>,
    pub(super) services: Vec<WorkloadService>,
    pub(super) variables: Variables,
}

/// Returns the services, and the variables of the Deployment `name`. Both are empty without `[kubernetes]`.
pub(super) async fn workload(
    agent: &AgentContext,
    name: &ServiceName,
) -> Result<DiscoveredWorkload, String> {
    let Some(namespace) = &namespace(agent) else {
        return Ok(DiscoveredWorkload::default());
    };
    let (state, client) = (&agent.kubernetes, Client { agent, namespace });
    let services = state.session_services(namespace).await?;
    let variables = Box::pin(state.variables(client, name)).await?;
    Ok(DiscoveredWorkload {
        namespace: Some(namespace.clone()),
        services,
        variables,
    })
}

/// The first of [`namespaces`], which is the default.
fn namespace(agent: &AgentContext) -> Option<NodeName> {
    namespaces(agent).into_iter().next()
}

/// The constant condition lets the compiler leave the client out of a build without the feature.
fn namespaces(agent: &AgentContext) -> Vec<NodeName> {
    if !cfg!(feature = "kubernetes") {
        return Vec::new();
    }
    agent.config().sessions.kubernetes.namespaces.clone()
}

impl KubernetesState {
    pub(super) fn new() -> Self {
        Self {
            services: Live::new(Vec::new()),
            listed: Live::new(BTreeMap::new()),
            paused_until: Mutex::default(),
            variables: Mutex::default(),
        }
    }

    /// Returns the services of all namespaces for a workload in `namespace`, once that one has been listed.
    async fn session_services(&self, namespace: &NodeName) -> Result<Vec<WorkloadService>, String> {
        let mut changes = self.listed.changes();
        let deadline = Instant::now() + TIMEOUT * 2;
        loop {
            if let Some(result) = self.listed.now().get(namespace) {
                result.clone()?;
                return Ok(services::seen_from(&self.services.now(), namespace));
            }
            let changed = tokio::time::timeout_at(deadline, changes.changed()).await;
            changed.map_err(|_| {
                format!("the Services of {namespace} are not listed yet: try again")
            })?;
        }
    }

    /// Returns the previous variables while the API is unavailable, but not after it has denied access.
    async fn variables(&self, client: Client<'_>, name: &ServiceName) -> Result<Variables, String> {
        let shared = self.current_read(client.namespace, name);
        let read = || async {
            let read = timeout(TIMEOUT, Box::pin(variables::read(client, name.as_str()))).await;
            let result = match read.unwrap_or_else(|elapsed| Err(elapsed.into())) {
                Err(error @ KubernetesError::Unavailable(_)) => {
                    shared.previous.clone().ok_or(error)
                }
                other => other,
            };
            (Instant::now(), result.map_err(|error| error.to_string()))
        };
        let (_, result) = shared.result.get_or_init(read).await;
        result.clone()
    }

    /// Returns the attempt that is in progress or has recently succeeded, or else a new one.
    fn current_read(&self, namespace: &NodeName, name: &ServiceName) -> Arc<SharedRead> {
        let mut cache = self.cache();
        let shared = cache.entry((namespace.clone(), name.clone())).or_default();
        if let Some((ended, result)) = shared.result.get()
            && (result.is_err() || ended.elapsed() >= VARIABLES_AGE_MAX)
        {
            *shared = Arc::new(SharedRead {
                previous: result.clone().ok(),
                result: OnceCell::new(),
            });
        }
        shared.clone()
    }

    fn cache(&self) -> MutexGuard<'_, VariableCache> {
        self.variables.lock()
    }
}

/// Leaves out the variables, which may be secrets.
impl std::fmt::Debug for KubernetesState {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("KubernetesState")
            .finish_non_exhaustive()
    }
}
