//! Chooses among the agents of a backend, and fails over from one to the next.
//!
//! A [`Backend`] is the destination of a site or port: a target, and the agents through which it can be reached. The
//! code that serves the client drives [`Attempts`], each of which is an ordinary dial through one agent.
//!
//! | word | meaning |
//! |---|---|
//! | *main* agents | the agents that the backend names, often by a pattern |
//! | *standby* | further agents, which serve only when no main agent is healthy |
//! | *candidates* | the main and standby agents that are connected to any proxy of the cluster |
//! | *allowed* agents | the main candidates that the client's grants let it use |
//! | *healthy*, *ready* | in `Condition::Ready`: reachable, not shutting down, not paused, passing health checks |
//! | *sticky* | the backend sends each client address to the same agent, which keeps the client's session |
//! | to *leave* an agent | one sticky client avoids that agent, because its target has stopped responding |
//! | *pause* | the time after a failure during which other agents are preferred for that target |
//!
//! - [`attempts`] takes one client from agent to agent.
//! - [`candidates`] lists the connected agents of a backend, and chooses one by its condition and load.
//! - [`near`] narrows the choice to the nearest agents.
//! - [`usage`] holds the load and the pauses of the agents.
//! - [`stalls`] lets single sticky clients leave a target that has stopped responding.

pub(super) mod attempts;
pub(super) mod candidates;
mod near;
mod stalls;
pub(super) mod usage;

use std::sync::Arc;

use mesh_config::Backend;
use mesh_proto::actor::Actor;
use mesh_proto::name::Cluster;

use self::attempts::Attempts;
use self::candidates::Chooser;
use self::near::DistanceCache;
use self::stalls::Stalls;
use self::usage::AgentUsage;
use super::joining::JoinWait;
use super::record::DialRecorder;
use super::record::trace::Traces;
use crate::context::environment::Environment;
use crate::context::lifecycle::Lifecycle;
use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;
use crate::directory::peer_links::PeerLinks;

/// Chooses the agent for each connection or request of a site or port.
///
/// It makes no dial. Its caller takes requests from [`Self::attempts`], dials them, and reports the results, from which
/// the balancer learns the load and the failures of the agents. Proxies do not share what they have learned.
#[derive(Debug)]
pub(crate) struct Balancer {
    env: Arc<Environment>,
    settings: Arc<ProxySettings>,
    lifecycle: Arc<Lifecycle>,
    directory: Arc<AgentDirectory>,
    links: Arc<PeerLinks>,
    traces: Arc<Traces>,
    recorder: Arc<DialRecorder>,
    join_wait: JoinWait,
    /// The cached lists of the agents that can serve each site or port.
    chooser: Chooser,
    /// The cached round-trip times to those agents.
    distances: DistanceCache,
    /// The load of those agents, and which of them are skipped after a failure.
    usage: Arc<AgentUsage>,
    /// The agents that single clients avoid because the target has stopped responding.
    stalls: Stalls,
}

impl Balancer {
    pub(super) fn new(
        env: Arc<Environment>,
        settings: Arc<ProxySettings>,
        lifecycle: Arc<Lifecycle>,
        directory: Arc<AgentDirectory>,
        links: Arc<PeerLinks>,
        traces: Arc<Traces>,
        recorder: Arc<DialRecorder>,
    ) -> Self {
        Self {
            join_wait: JoinWait::new(settings.clone(), lifecycle.clone()),
            env,
            settings,
            lifecycle,
            directory,
            links,
            traces,
            recorder,
            chooser: Chooser::default(),
            distances: DistanceCache::default(),
            usage: Arc::default(),
            stalls: Stalls::default(),
        }
    }

    /// Begins the attempts at the agents of `backend`. Each dial of a site or a port is built from its backend in this
    /// way.
    pub(crate) fn attempts<'a>(&'a self, backend: &'a Backend, actor: &'a Actor) -> Attempts<'a> {
        Attempts::new(self, backend, actor)
    }

    fn cluster(&self) -> &Cluster {
        &self.settings.cluster
    }
}
