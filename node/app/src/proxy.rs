//! Assembles a proxy from the tunnel's proxy and the HTTP edge, which `mesh-proxy` does not depend on.

use std::sync::Arc;

use mesh_io::clock::WallClock;
use mesh_io::net::{Network, SystemNetwork};
use mesh_link::hooks::Hooks;
use mesh_proxy::ProxyAssembly;
use mesh_quic::random::Random;
use mesh_store::Store;
use prometheus::Registry;
use tokio::runtime::Handle;

/// The parts from which a proxy is created, besides its config. The defaults are those of the `mesh` binary.
#[derive(Debug)]
pub struct ProxyParts {
    /// The network for all sockets.
    pub network: Arc<dyn Network>,
    /// The registry for the metrics.
    pub registry: Registry,
    /// The source of randomness.
    pub random: Random,
    /// The clock that decides whether certificates are valid.
    pub clock: WallClock,
    /// The hooks of the embedding application.
    pub hooks: Hooks,
    /// The store for tunnel resources, instead of the one in `[store]`. The proxy does not close it.
    pub store: Option<Arc<dyn Store>>,
    /// One runtime per shard; the first one also accepts the connections of ingresses, and all of them serve those.
    pub shards: Vec<Handle>,
}

impl ProxyParts {
    /// The network and clock of the system, no hooks, and one shard on the runtime of the caller.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    #[must_use]
    pub fn new() -> Self {
        Self {
            network: Arc::new(SystemNetwork),
            registry: Registry::new(),
            random: Random::system(),
            clock: WallClock::system(),
            hooks: Hooks::default(),
            store: None,
            shards: vec![Handle::current()],
        }
    }
}

impl Default for ProxyParts {
    fn default() -> Self {
        Self::new()
    }
}

impl From<ProxyParts> for ProxyAssembly {
    fn from(parts: ProxyParts) -> Self {
        Self {
            network: parts.network,
            registry: parts.registry,
            random: parts.random,
            clock: parts.clock,
            hooks: parts.hooks,
            store: parts.store,
            shards: parts.shards,
            edge: mesh_edge::create,
        }
    }
}
