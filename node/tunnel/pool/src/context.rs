//! The state that the tasks of a pool share.
//!
//! An agent, or a *tunnel* (a proxy's connections to another cluster), creates one [`PoolContext`] from [`PoolParts`]
//! and its config, and passes it to [`crate::run`]. The creator keeps a reference, through which it changes the config,
//! reads the pool's state, and stops the pool.

use std::sync::Arc;

use mesh_config::AgentSpec;
use mesh_io::clock::WallClock;
use mesh_io::live::Live;
use mesh_io::net::Network;
use mesh_link::connect::ConnectErrorKind;
use mesh_link::connect::{RememberedAddresses, Transports};
use mesh_link::denied::Denials;
use mesh_link::drain::DrainGate;
use mesh_link::hooks::{Authorizations, Hooks};
use mesh_link::observe::metrics::NodeMetrics;
use mesh_link::quic::stall::StallBudget;
use mesh_proto::name::{Cluster, NodeName};
use mesh_quic::keys::EndpointKeys;
use mesh_quic::random::Random;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::address_check::AddressEvidence;
use super::connections::ProxyConnections;
use super::foreign::ForeignCluster;
use super::lease::PoolState;
use super::leave::Leave;
use super::problems::ReportedProblems;
use crate::metrics::AgentMetrics;

/// The dependencies of a pool. A proxy passes clones of the same parts to the pools of all its tunnels.
#[derive(Debug, Clone)]
pub struct PoolParts {
    pub network: Arc<dyn Network>,
    pub random: Random,
    pub clock: WallClock,
    pub hooks: Hooks,
    /// Identifies this process to the proxies, so that they can group its connections.
    pub instance: [u8; 16],
    pub keys: EndpointKeys,
    pub node_metrics: NodeMetrics,
    /// For tunnels, these metrics are not registered, because several pools would write the same series.
    pub metrics: AgentMetrics,
    /// The node's memory budget for stalled streams, whose readers do not take their data.
    pub budget: Arc<StallBudget>,
    /// The runtimes over which the connections are distributed.
    pub shards: Vec<Handle>,
}

/// The state of the pool of an agent or of a tunnel. The fields that come from [`PoolParts`] are described there.
///
/// To stop the pool in order, set [`Self::leaving`], wait for [`crate::run`] until the deadline, and then cancel
/// [`Self::cut`]. A pool that has stopped does not start again.
#[derive(Debug)]
pub struct PoolContext {
    /// The config. A reload can replace it while the pool runs, so do not keep a copy.
    pub config: Arc<Live<AgentSpec>>,
    /// The agent's own name.
    pub name: NodeName,
    /// The cluster of the proxies.
    pub cluster: Cluster,
    /// The other cluster, if this is the pool of a tunnel.
    pub(super) foreign: Option<Arc<ForeignCluster>>,
    /// The deny list of that cluster. The pool's creator loads it, and puts it into `config`.
    pub denials: Arc<Denials>,
    /// The state machine that decides which proxies to connect to.
    pub state: Arc<PoolState>,
    /// The open connections.
    pub connections: ProxyConnections,
    /// What is known about UDP and WebSocket on the path to the proxies.
    pub transports: Arc<Transports>,
    /// The addresses at which the agent has connected before. It falls back on them while no configured address
    /// answers. Empty for a tunnel, whose addresses an operator can change at any time.
    pub remembered: Arc<RememberedAddresses>,
    pub network: Arc<dyn Network>,
    pub random: Random,
    pub clock: WallClock,
    pub hooks: Hooks,
    /// Distinguishes this process from others with the same identity.
    pub instance: [u8; 16],
    pub(super) keys: EndpointKeys,
    pub node_metrics: NodeMetrics,
    pub metrics: AgentMetrics,
    pub budget: Arc<StallBudget>,
    /// Set when the agent starts to leave its proxies, and again when it stops accepting dials.
    pub leaving: watch::Sender<Option<Leave>>,
    /// Counts the agent's work in progress, for which a shutdown waits.
    pub gate: DrainGate,
    /// The program's authorizer, and its decisions about the open streams.
    pub authorizations: Arc<Authorizations>,
    /// The kind and the text of the last failed attempt to connect, until one succeeds.
    pub failed_attempt: Mutex<Option<(ConnectErrorKind, String)>>,
    /// The problems that the agent reports to its proxies.
    pub problems: ReportedProblems,
    /// The proxies that show that the configured addresses work: see [`crate::address_check`].
    pub(super) address_evidence: AddressEvidence,
    /// Cancelled at the deadline of a shutdown, to end the remaining connections and streams at once.
    pub cut: CancellationToken,
}

impl PoolContext {
    /// Creates the context of an agent's pool, or with `foreign` that of a tunnel to that cluster.
    pub fn new(
        parts: PoolParts,
        config: AgentSpec,
        foreign: Option<Arc<ForeignCluster>>,
        denials: Arc<Denials>,
        cut: CancellationToken,
    ) -> Arc<Self> {
        let cluster = match &foreign {
            Some(foreign) => foreign.cluster.clone(),
            None => config.common.cluster.clone(),
        };
        let live = Arc::new(Live::new(config));
        let config = live.now();
        Arc::new(Self {
            state: Arc::new(PoolState::new(&config, &cluster, parts.random.generator())),
            connections: ProxyConnections::new(),
            name: config.common.name.clone(),
            transports: Transports::new(
                live.clone(),
                parts.network.clone(),
                parts.random.clone(),
                parts.node_metrics.clone(),
            ),
            remembered: Arc::default(),
            config: live,
            cluster,
            foreign,
            denials,
            network: parts.network,
            random: parts.random,
            clock: parts.clock,
            authorizations: Authorizations::new(&parts.hooks),
            failed_attempt: Mutex::default(),
            hooks: parts.hooks,
            instance: parts.instance,
            keys: parts.keys,
            node_metrics: parts.node_metrics,
            metrics: parts.metrics,
            budget: parts.budget,
            leaving: watch::Sender::new(None),
            gate: DrainGate::default(),
            problems: ReportedProblems::default(),
            address_evidence: AddressEvidence::default(),
            cut,
        })
    }

    /// Returns the current config.
    pub fn config(&self) -> Arc<AgentSpec> {
        self.config.now()
    }

    /// Completes when the agent leaves, and accepts no more dials.
    pub async fn refuses_dials(&self) {
        let mut leaving = self.leaving.subscribe();
        let refuses = leaving.wait_for(|leave| leave.is_some_and(|leave| !leave.accepts_dials));
        // The wait cannot fail, because the context owns the sender.
        let _ = refuses.await;
    }
}
