//! `/api/v1/mesh/agents`: completes the list of the queried proxy with what only the others know.

use std::collections::{BTreeMap, BTreeSet};

use mesh_api::admin_api::{Agent, AgentState, Agents, AgentsFields, AgentsQuery, MeshAgents};
use mesh_proto::grant::{AgentPattern, DialScope};
use mesh_proto::name::{AgentName, NodeName};

use super::{Query, Reader};
use crate::peers::reads::ReadError;
use crate::report::agents::limit;
use crate::report::{InvalidQuery, ProxyReporter, View, parse};

/// In a list, only this many proxies describe their idle connections to an agent. Otherwise the answers would grow
/// with the product of agents and proxies.
const DESCRIBING_PROXIES: usize = 3;

/// The number of agents after which other tasks of the thread can run.
pub(super) const AGENTS_PER_TURN: usize = 128;

impl ProxyReporter {
    /// Like [`Self::agents`], with the connections to peers and the reasons that they know.
    pub async fn mesh_agents(
        &self,
        reader: Reader<'_>,
        query: &AgentsQuery,
    ) -> Result<MeshAgents, InvalidQuery> {
        // The state of an agent is known only after the merge.
        let any_state = AgentsQuery {
            state: None,
            ..query.clone()
        };
        let mut page = Page::new(self.agents(reader.view, &any_state)?, limit(query));
        let mut invalid = Vec::new();
        let add = |peer: &str, mut part: Agents| {
            if !is_page_of(&part, query) {
                return invalid.push(ReadError::Invalid.at(peer));
            }
            part.agents.retain(|agent| {
                let name = agent.name.parse::<NodeName>();
                let end = agent.end.as_ref().filter(|_| !agent.expected);
                let is_forgotten = |name: &NodeName| {
                    end.is_some_and(|end| self.directory.absent.is_forgotten(name, end.ago_seconds))
                };
                name.is_ok_and(|name| self.shows_agent(reader.view, &name) && !is_forgotten(&name))
            });
            page.add(peer, part);
        };
        let mut coverage = self.gather(reader, Query::Agents(any_state), add).await;
        for missing in invalid {
            coverage.answered.retain(|proxy| *proxy != missing.proxy);
            coverage.add_missing(missing);
        }
        Ok(MeshAgents {
            list: page.finish(query.state),
            coverage,
        })
    }

    /// The agents that this proxy knows at first hand, each with only the connections here.
    pub(super) async fn agents_part(
        &self,
        view: &View,
        query: &AgentsQuery,
    ) -> Result<Agents, InvalidQuery> {
        let pattern: Option<AgentPattern> =
            parse(query.name.as_ref()).map_err(InvalidQuery::Agent)?;
        let after: Option<NodeName> = parse(query.after.as_ref()).map_err(InvalidQuery::After)?;
        let names_one = query.name.as_ref().is_some_and(|name| !name.contains('*'));
        let expected = self.directory.absent.expected();
        let mut names = BTreeSet::from_iter(self.directory.connections.names());
        names.extend(self.directory.absent.disconnected());
        names.extend(expected.iter().cloned());
        let (mut agents, mut next) = (Vec::<Agent>::new(), None);
        // Connections that are included only because they have streams.
        let mut busy = BTreeSet::new();
        for (index, name) in names.into_iter().enumerate() {
            if index % AGENTS_PER_TURN == AGENTS_PER_TURN - 1 {
                tokio::task::yield_now().await;
            }
            let scope = DialScope::Agent(&name);
            if after.as_ref().is_some_and(|after| name <= *after)
                || (pattern.as_ref()).is_some_and(|it| !it.covers(scope, &self.settings.cluster))
                || !self.shows_agent(view, &name)
            {
                continue;
            }
            if agents.len() == limit(query) {
                next = agents.last().map(|agent| agent.name.clone());
                break;
            }
            let key = AgentName::from(&name);
            let connections = self.directory.connections.of(&key);
            if connections.is_empty() {
                if self.directory.is_connected(&key) {
                    continue;
                }
            } else if !names_one && !self.describes(&name) {
                if connections.iter().all(|it| it.streams() == 0) {
                    continue;
                }
                busy.insert(name.to_string());
            }
            if let Some(mut agent) = self.agent(&name, expected.contains(&name)) {
                agent.holders.retain(|holder| holder.here);
                let own = self.settings.name.as_str();
                if agent.end.as_ref().is_none_or(|end| end.proxy == own) {
                    agents.push(agent);
                }
            }
        }
        self.limit_counts(view, agents.iter_mut().flat_map(|agent| &mut agent.holders));
        // The presence of a connection must not reveal the streams of other users.
        for agent in agents.iter_mut().filter(|it| busy.contains(&it.name)) {
            for holder in &mut agent.holders {
                holder.sessions.retain(|it| it.streams > 0);
            }
        }
        Ok(AgentsFields { agents, next }.build())
    }

    /// Whether this proxy is among those that describe their idle connections to an agent.
    fn describes(&self, name: &NodeName) -> bool {
        let agent = AgentName::from(name);
        let claims = self.directory.routes_of(&agent).instances(&agent);
        let peers: BTreeSet<_> = claims.iter().map(|(peer, _)| peer).collect();
        let position = peers.iter().filter(|it| ***it < self.settings.name).count();
        is_describing(name.as_str(), position, peers.len() + 1)
    }
}

/// Spreads the agents over their proxies. `position` is that of a proxy among the sorted `count` proxies of the agent.
fn is_describing(agent: &str, position: usize, count: usize) -> bool {
    let offset = (agent.bytes()).fold(0, |sum, byte| (sum * 31 + usize::from(byte)) % count);
    (position + offset) % count < DESCRIBING_PROXIES
}

/// Whether a peer's list follows `after`, and continues only if it is full. Its end also ends the lists of all others.
fn is_page_of(part: &Agents, query: &AgentsQuery) -> bool {
    let names = || part.agents.iter().map(|agent| &agent.name);
    let is_full = part.agents.len() == limit(query) && names().max() == part.next.as_ref();
    names().all(|name| Some(name) > query.after.as_ref()) && (part.next.is_none() || is_full)
}

/// The first agents of all proxies.
struct Page {
    agents: BTreeMap<String, Agent>,
    /// The last name up to which all lists are complete, if one of them continues.
    next: Option<String>,
    limit: usize,
}

impl Page {
    fn new(own: Agents, limit: usize) -> Self {
        let named = own.agents.into_iter().map(|it| (it.name.clone(), it));
        Self {
            agents: named.collect(),
            next: own.next,
            limit,
        }
    }

    fn add(&mut self, peer: &str, part: Agents) {
        for mut agent in part.agents {
            for holder in &mut agent.holders {
                peer.clone_into(&mut holder.proxy);
                holder.here = false;
            }
            match self.agents.get_mut(&agent.name) {
                Some(known) => merge(known, agent),
                None => drop(self.agents.insert(agent.name.clone(), agent)),
            }
        }
        let mut ends = Vec::from_iter(self.next.take().into_iter().chain(part.next));
        if self.agents.len() > self.limit {
            ends.extend(self.agents.keys().nth(self.limit - 1).cloned());
        }
        self.next = ends.into_iter().min();
        if let Some(next) = &self.next {
            self.agents.retain(|name, _| name <= next);
        }
    }

    fn finish(self, state: Option<AgentState>) -> Agents {
        let agents = self.agents.into_values();
        let agents = agents.filter(|agent| state.is_none_or(|state| state == agent.state));
        AgentsFields {
            agents: agents.collect(),
            next: self.next,
        }
        .build()
    }
}

fn merge(known: &mut Agent, other: Agent) {
    known.expected |= other.expected;
    if other.state < known.state
        || (other.state == known.state && other.end.is_none() && known.problems.is_empty())
    {
        known.problems.clone_from(&other.problems);
    }
    known.state = known.state.min(other.state);
    for holder in other.holders {
        let same = known.holders.iter_mut().find(|it| it.proxy == holder.proxy);
        match same {
            Some(same) => same.sessions = holder.sessions,
            None => known.holders.push(holder),
        }
    }
    if known.services.is_empty() {
        known.services = other.services;
    }
    if known.desired.is_none() {
        (known.desired, known.connected) = (other.desired, other.connected);
    }
    known.config_digest = known.config_digest.take().or(other.config_digest);
    known.host = known.host.take().or(other.host);
    if known.state != AgentState::Gone {
        (known.end, known.last_seen, known.last_certificate) = (None, None, None);
    } else if let Some(end) = other.end
        && (known.end.as_ref())
            .is_none_or(|it| it.proxy == end.proxy || end.ago_seconds < it.ago_seconds)
    {
        known.end = Some(end);
        known.last_seen = other.last_seen;
        known.last_certificate = other.last_certificate;
        known.problems = other.problems;
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    peer_agents,
    [r#"{"next":"b","agents":[
        {"name":"a","state":"gone","expected":true,"holders":[],"services":[],
         "end":{"ago_seconds":1,"proxy":"p1","reason":"left","why":""}},
        {"name":"b","state":"connected","expected":false,"services":[],
         "holders":[{"proxy":"p1","here":true,"reachable":true,"instances":[]}]}]}"#],
    |json: &[u8]| {
        let Ok(part) = serde_json::from_slice::<Agents>(json) else {
            return;
        };
        let mut page = Page::new(Agents::default(), 2);
        page.add("p2", part.clone());
        page.add("p3", part);
        let agents = page.finish(None).agents;
        assert!(agents.len() <= 2);
        let mut holders = agents.iter().flat_map(|agent| &agent.holders);
        assert!(holders.all(|it| !it.here && ["p2", "p3"].contains(&it.proxy.as_str())));
    }
);

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn three_proxies_describe_an_agent_and_share_the_work() {
        let mut described = [0; 50];
        for number in 0..10_000 {
            let name = format!("a{number}");
            let proxies = (0..50).filter(|position| is_describing(&name, *position, 50));
            let proxies = Vec::from_iter(proxies);
            assert_eq!(proxies.len(), DESCRIBING_PROXIES);
            for position in proxies {
                described[position] += 1;
            }
            assert!((0..3).all(|position| is_describing(&name, position, 3)));
        }
        assert!(described.iter().all(|count| *count < 1200), "{described:?}");
    }

    #[test]
    fn pages_list_each_agent_of_each_proxy_once() {
        let proxies = [["a", "d", "e", "f"], ["b", "c", "d", "g"]];
        let list = |names: &[&str], after: &str| -> Agents {
            let mut names = Vec::from_iter(names.iter().filter(|name| **name > after));
            let next = (names.len() > 2).then(|| names[1]);
            names.truncate(2);
            let agents = names.iter().map(|name| {
                json!({"name": name, "state": "missing", "expected": true, "holders": [], "services": []})
            });
            serde_json::from_value(json!({"agents": Vec::from_iter(agents), "next": next})).unwrap()
        };
        let (mut seen, mut after) = (String::new(), Some(String::new()));
        while let Some(name) = after {
            let mut page = Page::new(list(&proxies[0], &name), 2);
            let query = AgentsQuery {
                after: Some(name.clone()),
                limit: Some(2),
                ..AgentsQuery::default()
            };
            let mut part = list(&proxies[1], &name);
            assert!(is_page_of(&part, &query));
            page.add("p2", part.clone());
            part.next = Some("0".into());
            assert!(!is_page_of(&part, &query));
            let page = page.finish(None);
            assert!(page.agents.len() <= 2);
            seen.extend(page.agents.into_iter().map(|agent| agent.name));
            after = page.next;
        }
        assert_eq!(seen, "abcdefg");
    }
}
