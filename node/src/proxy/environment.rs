//! The interfaces of a proxy to its process: network, time, randomness, hooks and metrics.

use std::sync::Arc;

use mesh_core::config::CommonConfig;
use mesh_core::link::hooks::Hooks;
use mesh_core::link::quic::endpoint::EndpointParts;
use mesh_core::link::quic::keys::EndpointKeys;
use mesh_core::observe::metrics::NodeMetrics;
use mesh_io::clock::WallClock;
use mesh_io::net::Network;

use super::metrics::ProxyMetrics;
use crate::random::Random;

/// The [`super::ProxyParts`] of a running proxy. Contains none of the proxy's state.
#[derive(Debug)]
pub(super) struct Environment {
    pub(super) network: Arc<dyn Network>,
    pub(super) clock: WallClock,
    pub(super) random: Random,
    pub(super) hooks: Hooks,
    pub(super) metrics: Arc<ProxyMetrics>,
    pub(super) node_metrics: NodeMetrics,
}

impl Environment {
    /// The parts from which endpoints are created.
    pub(super) fn endpoint_parts<'a>(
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
