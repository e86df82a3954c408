//! The interfaces of a proxy to its process: network, time, randomness, hooks and metrics.

use std::sync::Arc;

use mesh_config::CommonConfig;
use mesh_io::changes::Changes;
use mesh_io::clock::WallClock;
use mesh_io::net::Network;
use mesh_link::hooks::{Authorizations, Hooks, Rounds};
use mesh_link::observe::metrics::NodeMetrics;
use mesh_link::quic::endpoint::EndpointParts;
use mesh_link::targets::AttemptLimits;
use mesh_quic::keys::EndpointKeys;
use mesh_quic::random::Random;

use super::metrics::ProxyMetrics;

/// The [`crate::start::ProxyAssembly`] of a running proxy. Its only state is that of the attempts to connect to targets,
/// and of the calls of hooks.
#[derive(Debug)]
pub struct Environment {
    pub network: Arc<dyn Network>,
    pub clock: WallClock,
    pub random: Random,
    pub(crate) attempts: AttemptLimits,
    pub(crate) hooks: Hooks,
    pub(crate) authorizations: Arc<Authorizations>,
    pub(crate) rounds: Rounds,
    /// Notified when an answer of the hook `admit` that is on its way may be outdated.
    pub(crate) admission_changes: Changes,
    pub metrics: Arc<ProxyMetrics>,
    pub node_metrics: NodeMetrics,
}

impl Environment {
    /// The parts from which endpoints are created.
    pub(crate) fn endpoint_parts<'a>(
        &'a self,
        common: &'a CommonConfig,
        keys: &'a EndpointKeys,
    ) -> EndpointParts<'a> {
        EndpointParts {
            network: &*self.network,
            random: &self.random,
            clock: &self.clock,
            credentials: &common.credentials,
            config: &common.quic,
            keys,
        }
    }
}
