//! Assembles an agent: the tunnel's agent, the signer and developer sessions.

use std::sync::Arc;

use mesh_agent::AgentAssembly;
use mesh_agent::extension::Extensions;
use mesh_io::clock::WallClock;
use mesh_io::net::{Network, SystemNetwork};
use mesh_link::hooks::Hooks;
use mesh_pool::PoolContext;
use mesh_quic::random::Random;
use prometheus::Registry;
use tokio::runtime::Handle;

/// The dependencies of an agent, beside its config. The defaults are those of a real node.
#[derive(Debug)]
pub struct AgentParts {
    /// The sockets and the resolver.
    pub network: Arc<dyn Network>,
    /// The registry for the metrics.
    pub registry: Registry,
    /// The source of randomness.
    pub random: Random,
    /// The clock that certificates are checked against.
    pub clock: WallClock,
    /// The application's hooks.
    pub hooks: Hooks,
    /// The runtimes over which connections are distributed.
    pub shards: Vec<Handle>,
}

impl AgentParts {
    /// Uses the system's network and clock, no hooks, and the caller's runtime.
    ///
    /// # Panics
    /// Panics outside of a tokio runtime.
    #[must_use]
    pub fn new() -> Self {
        Self {
            network: Arc::new(SystemNetwork),
            registry: Registry::new(),
            random: Random::system(),
            clock: WallClock::system(),
            hooks: Hooks::default(),
            shards: vec![Handle::current()],
        }
    }
}

impl Default for AgentParts {
    fn default() -> Self {
        Self::new()
    }
}

/// Every way to start an agent passes through this conversion, so each agent has all extensions.
impl From<AgentParts> for AgentAssembly {
    fn from(parts: AgentParts) -> Self {
        Self {
            network: parts.network,
            registry: parts.registry,
            random: parts.random,
            clock: parts.clock,
            hooks: parts.hooks,
            shards: parts.shards,
            extend,
        }
    }
}

/// The order of these calls is that of the services' precedence, and of the start of their tasks.
fn extend(pool: &Arc<PoolContext>, extensions: &mut Extensions) {
    mesh_signer::register(pool, extensions);
    mesh_develop::register(pool, extensions);
}
