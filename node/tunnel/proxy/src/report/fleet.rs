//! A short report about all agents of the cluster, for the overview in a browser.

use std::collections::BTreeMap;

use mesh_api::admin_api::{AgentState, FleetAgent, FleetAgentFields};
use mesh_proto::name::{AgentName, NodeName};
use tokio::time::Instant;

use super::ProxyReporter;
use super::agents::{NAMES_PER_PAGE, why};
use crate::health::agent_problems;

/// The maximum number of connected agents in a report: more than a person reads, and few enough for a browser.
const CONNECTED_MAX: usize = 20_000;

/// The same for disconnected agents that are not expected.
const GONE_MAX: usize = 10_000;

/// The agents of a cluster.
#[derive(Debug, Default)]
pub struct Fleet {
    /// The agents by name.
    pub agents: BTreeMap<String, FleetAgent>,
    /// Whether agents were left out.
    pub is_cut: bool,
    /// The time of this report by the proxy's clock, in Unix seconds. The clock of a browser may differ.
    pub time: i64,
}

impl Fleet {
    /// Returns the entry of a connected agent, if there is room for it.
    fn entry(&mut self, name: &NodeName) -> Option<&mut FleetAgent> {
        let name = name.as_str();
        if !self.agents.contains_key(name) {
            if self.agents.len() >= CONNECTED_MAX {
                self.is_cut = true;
                return None;
            }
            let agent = FleetAgentFields {
                name: name.to_owned(),
                state: AgentState::Leaving,
                proxies: Vec::new(),
                desired: None,
                connected: 0,
                transport: None,
                since: None,
                reason: None,
                why: None,
                last_seen: None,
                problems: Vec::new(),
                expected: false,
            }
            .build();
            self.agents.insert(name.to_owned(), agent);
        }
        self.agents.get_mut(name)
    }
}

impl ProxyReporter {
    /// The agents of the cluster that this proxy knows. Requested every other second while the page is open, and
    /// therefore shorter than [`ProxyReporter::agents`]: it contains only what shows which agents have a problem.
    pub fn fleet(&self) -> Fleet {
        let config = self.settings.config();
        let own = &config.common.name;
        let mut fleet = Fleet {
            time: self.env.clock.unix_time(),
            ..Fleet::default()
        };
        // Oldest first, by name.
        let connections = self.directory.connections.all();
        for connection in &connections {
            let Some(name) = connection
                .agent
                .node()
                .filter(|_| !connection.is_replaced())
            else {
                continue;
            };
            let Some(agent) = fleet.entry(&name) else {
                continue;
            };
            if agent.proxies.is_empty() {
                agent.proxies.push(own.to_string());
                agent.since = Some(self.second_of(connection.since));
            }
            if !connection.is_leaving() || agent.transport.is_none() {
                agent.transport = Some(connection.transport().as_str().into());
            }
            if !connection.is_leaving() {
                agent.state = AgentState::Connected;
            }
            if let Some((desired, connected)) = connection.connections() {
                agent.desired = usize::try_from(desired).ok();
                agent.connected = usize::try_from(connected).unwrap_or(usize::MAX);
            }
        }
        for (name, problems) in agent_problems::find(&connections, &self.directory, &self.settings)
        {
            if let Some(agent) = fleet.agents.get_mut(name.as_str()) {
                agent.problems = problems.names();
            }
        }
        let mut reported = fleet.agents.values().filter_map(|agent| agent.desired);
        let first = reported.next();
        let common = first.filter(|first| reported.all(|count| count == *first));
        let mut after = None;
        loop {
            let page = self
                .directory
                .agent_routes
                .holders_after(after.as_ref(), NAMES_PER_PAGE);
            for (agent, holders) in &page {
                if let Some(name) = agent.node()
                    && let Some(agent) = fleet.entry(&name)
                {
                    agent.state = AgentState::Connected;
                    agent
                        .proxies
                        .extend(holders.iter().map(ToString::to_string));
                    agent.proxies.sort();
                }
            }
            match page.into_iter().next_back() {
                Some((last, _)) => after = Some(last),
                None => break,
            }
        }
        for agent in fleet.agents.values_mut() {
            if agent.desired.is_none() {
                agent.desired = common;
                agent.connected = agent.proxies.len();
            }
        }
        self.add_absent(&mut fleet);
        fleet
    }

    /// Adds the agents that are connected to no proxy.
    fn add_absent(&self, fleet: &mut Fleet) {
        let expected = self.directory.absent.expected();
        let mut ended = self.directory.absent.disconnected();
        ended.retain(|name| !fleet.agents.contains_key(name.as_str()));
        fleet.is_cut |= ended.len() > GONE_MAX;
        ended.truncate(GONE_MAX);
        for name in ended.iter().chain(expected.iter()) {
            if fleet.agents.contains_key(name.as_str())
                || (fleet.is_cut && self.directory.is_connected(&AgentName::from(name)))
            {
                continue;
            }
            let end = self.directory.absent.last_disconnect(name);
            let agent = FleetAgentFields {
                name: name.to_string(),
                state: match end {
                    Some(_) => AgentState::Gone,
                    None => AgentState::Missing,
                },
                proxies: Vec::new(),
                desired: None,
                connected: 0,
                transport: None,
                since: None,
                reason: end.as_ref().map(|end| end.cause.as_str().to_owned()),
                why: end.as_ref().map(why),
                last_seen: end.as_ref().map(|end| certs::format_utc(end.last_seen())),
                problems: Vec::new(),
                expected: expected.contains(name),
            }
            .build();
            fleet.agents.insert(name.to_string(), agent);
        }
    }

    /// Converts an instant to seconds since the start of this proxy.
    fn second_of(&self, at: Instant) -> u64 {
        at.saturating_duration_since(self.lifecycle.started)
            .as_secs()
    }
}
