//! What a node needs besides its settings.

use std::sync::Arc;

use mesh_agent::{Listener, Listeners};
use mesh_io::clock::WallClock;
use mesh_io::net::{Network, SystemNetwork};
use mesh_link::hooks::Hooks;
use mesh_link::program::Error;
use mesh_log::Log;
use mesh_quic::random::Random;
use prometheus::Registry;
use tokio::runtime::Handle;

/// The tokio runtimes that a node uses. A node starts no threads itself.
#[derive(Debug, Clone)]
pub struct Runtimes {
    /// One runtime for each shard. Use single-threaded runtimes: each is 1.5 times as fast as one with two
    /// workers.
    pub shards: Vec<Handle>,
    /// The runtime of the admin and metrics listeners. It is separate, so that scrapes and traffic do not delay
    /// each other.
    pub admin: Handle,
}

impl Runtimes {
    /// Uses the caller's runtime for everything.
    ///
    /// # Panics
    /// Panics outside of a tokio runtime.
    #[must_use]
    pub fn current() -> Self {
        Self {
            shards: vec![Handle::current()],
            admin: Handle::current(),
        }
    }
}

/// What a node needs besides its settings. Begin with [`Parts::current`].
#[derive(Debug, Clone)]
pub struct Parts {
    /// The program's hooks.
    pub hooks: Hooks,
    /// A registry of the program, which has the node's metrics too, until the `Bound` is shut down or dropped. It can hold only one node.
    pub registry: Option<Registry>,
    /// The runtimes that the node uses.
    pub runtimes: Runtimes,
    /// The sockets and the resolver.
    pub network: Arc<dyn Network>,
    /// The source of randomness.
    pub random: Random,
    /// The clock that certificates are checked against.
    #[doc(hidden)]
    pub clock: WallClock,
    /// The store for tunnel resources, instead of the one in `[store]`. The proxy does not close it.
    #[cfg(feature = "proxy")]
    #[doc(hidden)]
    pub store: Option<Arc<dyn mesh_store::Store>>,
    /// The log of the process, if the node may change its filter; `None` if the application owns the log.
    #[doc(hidden)]
    pub log: Option<Log>,
    /// The configuration as text, without secrets, for diagnosis over the admin API.
    #[doc(hidden)]
    pub config_text: String,
    #[doc(hidden)]
    pub listeners: Listeners,
}

impl Parts {
    /// Uses the caller's runtime, the system's network and clock, and no hooks.
    ///
    /// # Panics
    /// Panics outside of a tokio runtime.
    #[must_use]
    pub fn current() -> Self {
        Self {
            hooks: Hooks::default(),
            registry: None,
            runtimes: Runtimes::current(),
            network: Arc::new(SystemNetwork),
            random: Random::system(),
            clock: WallClock::system(),
            #[cfg(feature = "proxy")]
            store: None,
            log: None,
            config_text: String::new(),
            listeners: Listeners::default(),
        }
    }

    /// Like `Agent::listen`, before the agent starts. It then offers `service:NAME` from its first connection on, and
    /// early dials wait for `accept`. A clone of these parts keeps the listener open, for an agent that starts later.
    ///
    /// # Errors
    /// If `name` is invalid, or another listener has it.
    pub fn listen(&self, name: &str) -> Result<Listener, Error> {
        self.listeners.open(name)
    }
}
