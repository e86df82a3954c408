//! Detects that the proxy is isolated: none of its peers and agents responds, so users should prefer another proxy.
//!
//! Gossip shows that peers respond. Idle agents are silent between keepalives, so they are pinged, but only while
//! peers are missing.
//!
//! The signer serves no visitor, and often runs on a proxy's host, where it responds even if that host is cut off. It
//! therefore counts only at a proxy without peers, whose users have no other choice.

use std::sync::Arc;
use std::time::Duration;

use mesh_link::quic::Connection;
use mesh_proto::name::AgentName;
use mesh_proto::wire::MemberState;
use tokio::sync::watch;

use crate::context::settings::ProxySettings;
use crate::directory::agent_connection::AgentConnections;
use crate::directory::members::SharedMembership;
use crate::directory::peer_links::PeerLinks;
use crate::log_target;
use crate::peers::history::History;

/// The number of connections that are pinged first, so that a check rarely involves thousands of agents.
const SAMPLE_CONNECTIONS: usize = 4;

/// The least wait for a response of the sample. The wait for all connections is twice as long.
const RESPONSE_WAIT_MIN: Duration = Duration::from_millis(250);

/// The longest wait for a response of the sample, whatever its round-trip times.
const RESPONSE_WAIT_MAX: Duration = Duration::from_secs(1);

/// The pause between checks while peers are missing or all connections are silent.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Decides whether the proxy is isolated.
#[derive(Debug)]
pub(crate) struct IsolationMonitor {
    pub(crate) settings: Arc<ProxySettings>,
    pub(crate) membership: Arc<SharedMembership>,
    pub(crate) links: Arc<PeerLinks>,
    pub(crate) history: Arc<History>,
    pub(crate) connections: Arc<AgentConnections>,
    pub(crate) is_isolated: watch::Sender<bool>,
}

impl IsolationMonitor {
    /// Keeps `is_isolated` current. Never completes.
    pub(crate) async fn run(self) {
        let (mut members, mut links) = (self.membership.changes(), self.links.changes());
        let (mut config, mut agent_count) = (self.settings.changes(), self.connections.count());
        let mut former_peers = self.history.changes.watch();
        let mut serves_agents = false;
        loop {
            let count = *agent_count.borrow_and_update();
            let signer = self.signer();
            let of_signer = signer.map_or(0, |signer| self.connections.of(&signer).len());
            serves_agents |= count > of_signer;
            // So many connections may be the signer's, also if it connects later.
            let few = of_signer.max(1);
            let has_more = count > few;
            let (is_isolated, checks_again) = self.check(serves_agents).await;
            self.set(is_isolated);
            tokio::select! {
                biased;
                () = members.changed() => {}
                () = links.changed() => {}
                () = config.changed() => {}
                _ = agent_count.changed(), if is_isolated || !has_more => {}
                () = self.connections.at_most(few), if has_more => {}
                () = former_peers.changed(), if is_isolated => {}
                () = tokio::time::sleep(CHECK_INTERVAL), if checks_again => {}
            }
        }
    }

    fn signer(&self) -> Option<AgentName> {
        self.settings
            .config()
            .renewal
            .signer
            .as_ref()
            .map(AgentName::from)
    }

    /// Returns whether the proxy is isolated, and whether that can change without an event. `serves_agents`: an agent
    /// other than the signer has connected since the start.
    async fn check(&self, serves_agents: bool) -> (bool, bool) {
        let mut peers: Vec<_> = self
            .membership
            .members()
            .iter()
            .map(|peer| peer.state)
            .collect();
        peers.retain(|state| *state != MemberState::Left);
        let config = self.settings.config();
        // A proxy with targets of its own needs no other node, unless it shares agents with peers.
        let is_single = peers.is_empty() && config.peers.is_empty();
        if !config.allow.0.is_empty() && (is_single || !serves_agents) {
            return (false, false);
        }
        let links = self.links.all();
        // Gossip suspects one peer after the other, so the remaining ones only appear alive to an isolated proxy.
        if !links.is_empty()
            && peers.contains(&MemberState::Alive)
            && !peers.contains(&MemberState::Suspect)
            && !*self.is_isolated.borrow()
        {
            return (false, false);
        }
        // Gossip forgets a peer after some minutes, but a partition can last longer.
        let has_peers = !is_single || !self.history.peers().is_empty();
        let ignored = self.signer().filter(|_| has_peers);
        let agents = self.connections.all();
        let links = links.iter().map(|link| (link.since, &*link.connection));
        let agents = agents
            .iter()
            .filter(|connection| !connection.is_replaced())
            .filter(|connection| Some(&connection.agent) != ignored.as_ref())
            .map(|connection| (connection.since, &*connection.quic));
        let (since, connections): (Vec<_>, Vec<_>) = links.chain(agents).unzip();
        if connections.is_empty() {
            return (true, false);
        }
        // A hello is a response.
        let is_new = since.iter().any(|at| at.elapsed() < RESPONSE_WAIT_MIN);
        let is_isolated = !is_new && !any_responds(&connections).await;
        (is_isolated, is_isolated || !peers.is_empty())
    }

    fn set(&self, is_isolated: bool) {
        let has_changed = self
            .is_isolated
            .send_if_modified(|known| std::mem::replace(known, is_isolated) != is_isolated);
        if has_changed && is_isolated {
            tracing::info!(target: log_target::PEERS, "no peer and no agent responds: users prefer other proxies");
        } else if has_changed {
            tracing::debug!(target: log_target::PEERS, "this proxy is not isolated");
        }
    }
}

/// Pings a sample of the connections, and all of them if the sample stays silent.
async fn any_responds(connections: &[&Connection]) -> bool {
    let step = connections.len().div_ceil(SAMPLE_CONNECTIONS).max(1);
    let sample: Vec<_> = connections.iter().copied().step_by(step).collect();
    let rtt = sample.iter().map(|connection| connection.rtt()).max();
    let wait = (rtt.unwrap_or_default() * 2).clamp(RESPONSE_WAIT_MIN, RESPONSE_WAIT_MAX);
    responds_within(&sample, wait).await || responds_within(connections, wait * 2).await
}

async fn responds_within(connections: &[&Connection], wait: Duration) -> bool {
    let received = || -> u64 {
        connections
            .iter()
            .map(|connection| connection.responses())
            .sum()
    };
    let before = received();
    for connection in connections {
        connection.ping();
    }
    tokio::time::sleep(wait).await;
    received() != before
}
