//! The agent's side of developer sessions, and its access to Kubernetes.
//!
//! The agent passes it the streams for the workload API, and queries it for discovered services and for intercepts. It must
//! not know how the agent serves other dials. The tunnel can be read without this crate.
//!
//! | file | contents |
//! |---|---|
//! | `workload/` | the API for developer sessions |
//! | `kubernetes/` | services and variables from the Kubernetes API |
//! | `tap/` | the process that an agent adds to pods, to intercept them |
//! | `intercepts/` | the intercepts of the sessions, and the splitting of traffic |
//! | `remedy.rs` | names the setting that lifts a refusal |
//!
//! This crate is a part of `node`, and only what `node` re-exports is stable.

#![allow(
    missing_docs,
    reason = "most items are public only for other crates of the workspace"
)]
#![cfg_attr(
    not(target_os = "linux"),
    allow(
        dead_code,
        unused_imports,
        reason = "only the tap and the workload API use some items"
    )
)]

#[cfg(any(test, mesh_fuzz))]
#[macro_use]
#[path = "../../../fuzz/target_macro.rs"]
mod target_macro;

pub mod intercepts;
pub mod kubernetes;
pub mod remedy;
pub mod request_error;
pub mod tap;
#[cfg_attr(not(unix), path = "workload/unsupported.rs")]
pub mod workload;

use std::collections::BTreeSet;
use std::sync::Arc;

use mesh_config::{AgentSpec, ServiceConfig};
use mesh_io::clock::WallClock;
use mesh_io::http::abandoned::HalfClosedClients;
use mesh_io::live::Live;
use mesh_io::net::Network;
use mesh_pool::PoolContext;
use mesh_pool::leave::Leave;
use mesh_proto::name::NodeName;
use mesh_quic::random::Random;
use tokio::sync::{Semaphore, watch};

use self::intercepts::Intercepts;
use self::intercepts::split::Copies;
use self::kubernetes::KubernetesState;
use self::workload::VolumeMounts;

/// The most streams to the workload API at one time. Each developer session keeps one open. Reverse connections
/// count only until their upgrade.
const WORKLOAD_STREAMS_MAX: usize = 256;

/// The most connections to the localhost of pods. Each has one to the API server.
const POD_CONNECTIONS_MAX: usize = 1024;

/// The memory for all waiting copies of requests, in bytes.
const COPIES_BYTES_MAX: usize = 64 << 20;

/// The state that workloads, intercepts and taps share.
#[derive(Debug)]
pub struct DevelopContext {
    pub kubernetes: Arc<KubernetesState>,
    pub intercepts: Arc<Intercepts>,
    pub copies: Copies,
    pub half_closed: HalfClosedClients,
    /// Limits the streams to the workload API.
    pub workload_streams: Semaphore,
    pod_connections: Arc<Semaphore>,
    volumes: VolumeMounts,
    config: Arc<Live<AgentSpec>>,
    name: NodeName,
    network: Arc<dyn Network>,
    random: Random,
    clock: WallClock,
    /// Set when the agent starts to leave.
    leaving: watch::Sender<Option<Leave>>,
}

impl DevelopContext {
    pub fn new(pool: &PoolContext) -> Arc<Self> {
        Arc::new(Self {
            kubernetes: Arc::new(KubernetesState::new(
                pool.config.clone(),
                pool.network.clone(),
                pool.clock.clone(),
                pool.random.clone(),
            )),
            intercepts: Intercepts::new(pool.clock.clone(), pool.metrics.clone()),
            copies: Copies::new(pool.cut.clone(), COPIES_BYTES_MAX),
            half_closed: HalfClosedClients::default(),
            workload_streams: Semaphore::new(WORKLOAD_STREAMS_MAX),
            pod_connections: Arc::new(Semaphore::new(POD_CONNECTIONS_MAX)),
            volumes: VolumeMounts::default(),
            config: pool.config.clone(),
            name: pool.name.clone(),
            network: pool.network.clone(),
            random: pool.random.clone(),
            clock: pool.clock.clone(),
            leaving: pool.leaving.clone(),
        })
    }

    /// Returns the services of the config, and then those found in Kubernetes.
    pub fn services(&self) -> Vec<ServiceConfig> {
        let (config, discovered) = (self.config(), self.kubernetes.services.now());
        let own: BTreeSet<_> = config.services.iter().map(|own| &own.name).collect();
        let discovered = discovered
            .iter()
            .map(|service| &service.config)
            .filter(|found| !own.contains(&found.name));
        config.services.iter().chain(discovered).cloned().collect()
    }

    fn config(&self) -> Arc<AgentSpec> {
        self.config.now()
    }
}
