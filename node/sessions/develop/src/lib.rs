//! The agent's side of developer sessions, and its access to Kubernetes.
//!
//! [`register`] adds both to an agent. This crate must not know how the agent serves other dials, and the tunnel can be
//! read without it.
//!
//! | file | contents |
//! |---|---|
//! | `agent/` | the services, the interceptor and the tasks that this crate adds to an agent |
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

mod agent;
mod intercepts;
mod kubernetes;
mod log_target;
mod remedy;
pub mod tap;
#[cfg_attr(not(unix), path = "workload/unsupported.rs")]
pub mod workload;

use std::sync::Arc;

use mesh_agent::targets::{DiscoveredPorts, all_services};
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

pub use self::agent::register;
use self::intercepts::Intercepts;
use self::intercepts::split::Copies;
use self::kubernetes::KubernetesState;
use self::workload::VolumeMounts;

/// The most streams to the workload API at one time. Each developer session keeps one open. Reverse connections
/// count only until their upgrade.
const WORKLOAD_STREAMS_MAX: usize = 256;

/// The most requests that the HTTP/2 connections of all sessions run in addition to their reserved ones.
const WORKLOAD_SHARED_REQUESTS_MAX: usize = 256;

/// The most connections to the localhost of pods. Each has one to the API server.
const POD_CONNECTIONS_MAX: usize = 1024;

/// The memory for all waiting copies of requests, in bytes.
const COPIES_BYTES_MAX: usize = 64 << 20;

/// The state that workloads, intercepts and taps share.
#[derive(Debug)]
struct DevelopContext {
    kubernetes: Arc<KubernetesState>,
    intercepts: Arc<Intercepts>,
    copies: Copies,
    half_closed: HalfClosedClients,
    /// Limits the streams to the workload API.
    workload_streams: Semaphore,
    workload_requests: Semaphore,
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
    fn new(pool: &PoolContext, discovered: Arc<DiscoveredPorts>) -> Arc<Self> {
        Arc::new(Self {
            kubernetes: Arc::new(KubernetesState::new(
                pool.config.clone(),
                pool.network.clone(),
                pool.clock.clone(),
                pool.random.clone(),
                discovered,
            )),
            intercepts: Intercepts::new(pool.clock.clone(), pool.metrics.clone()),
            copies: Copies::new(pool.cut.clone(), COPIES_BYTES_MAX),
            half_closed: HalfClosedClients::default(),
            workload_streams: Semaphore::new(WORKLOAD_STREAMS_MAX),
            workload_requests: Semaphore::new(WORKLOAD_SHARED_REQUESTS_MAX),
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
    fn services(&self) -> Vec<ServiceConfig> {
        all_services(&self.config(), &self.kubernetes.offered.now())
    }

    fn config(&self) -> Arc<AgentSpec> {
        self.config.now()
    }
}
