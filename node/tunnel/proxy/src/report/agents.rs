//! `/api/v1/agents`: the connected, disconnected and missing agents.

use std::collections::BTreeSet;

use mesh_api::admin_api::{
    Agent, AgentEnd, AgentFields, AgentState, Agents, AgentsFields, AgentsQuery, Expiry,
    ServiceReport,
};
use mesh_proto::grant::{AgentPattern, DialScope};
use mesh_proto::name::{AgentName, NodeName};

use super::{InvalidQuery, ProxyReporter, View, parse};
use crate::context::disconnect::DisconnectReason;
use crate::directory::absent::{Disconnect, DisconnectCause};
use crate::health::agent_problems;

/// The maximum number of agents in one answer.
const AGENTS_MAX: usize = 10_000;

/// The maximum number of names that are read from the routes of peers under one lock, which delays new routes.
pub(super) const NAMES_PER_PAGE: usize = 1_000;

/// The selection of a request.
struct Filter<'a> {
    view: &'a View,
    name: Option<AgentPattern>,
    state: Option<AgentState>,
    after: Option<NodeName>,
}

/// The selected names.
struct Found {
    names: BTreeSet<NodeName>,
    /// Whether more names may follow.
    more: bool,
}

impl ProxyReporter {
    /// The agents of the cluster that this proxy knows, connected or not, ordered by name.
    pub fn agents(&self, view: &View, query: &AgentsQuery) -> Result<Agents, InvalidQuery> {
        let filter = Filter {
            view,
            name: parse(query.name.as_ref()).map_err(InvalidQuery::Agent)?,
            state: query.state,
            after: parse(query.after.as_ref()).map_err(InvalidQuery::After)?,
        };
        let limit = limit(query);
        let expected = self.directory.absent.expected();
        let found = self.names(&filter, &expected, limit);
        let mut agents: Vec<Agent> = Vec::new();
        let mut names = found.names.into_iter();
        let mut last = None;
        while agents.len() < limit
            && let Some(name) = names.next()
        {
            let agent = self.agent(&name, expected.contains(&name));
            // The state may have changed since the name was selected.
            let matches = |agent: &Agent| filter.state.is_none_or(|state| state == agent.state);
            agents.extend(agent.filter(matches));
            last = Some(name.to_string());
        }
        self.limit_counts(view, agents.iter_mut().flat_map(|agent| &mut agent.holders));
        let more = found.more || names.next().is_some();
        Ok(AgentsFields {
            agents,
            next: last.filter(|_| more),
        }
        .build())
    }

    /// Closes the connections of an agent at this proxy and returns their number. The agent may reconnect.
    pub fn kick(&self, agent: &NodeName, why: &str) -> usize {
        let connections = self.directory.connections.of(&AgentName::from(agent));
        for connection in &connections {
            connection.kick(why);
        }
        connections.len()
    }

    /// Forgets a disconnected agent. Returns `false` if it was not remembered.
    pub fn forget(&self, agent: &NodeName) -> bool {
        self.directory.absent.forget(agent)
    }

    /// The first matching names. Returns more than `limit` if that many match.
    fn names(&self, filter: &Filter<'_>, expected: &BTreeSet<NodeName>, limit: usize) -> Found {
        let own = &self.settings.cluster;
        let matches = |name: &NodeName| {
            filter.after.as_ref().is_none_or(|after| name > after)
                && filter
                    .name
                    .as_ref()
                    .is_none_or(|pattern| pattern.covers(DialScope::Agent(name), own))
                && self.shows_agent(filter.view, name)
        };
        let mut names = BTreeSet::new();
        // The last name that was read from the routes of peers, if not all were read.
        let mut until = None;
        if !matches!(filter.state, Some(AgentState::Gone | AgentState::Missing)) {
            names.extend(
                self.directory
                    .connections
                    .names()
                    .into_iter()
                    .filter(&matches),
            );
            let mut after = filter.after.as_ref().map(AgentName::from);
            let mut found = 0;
            loop {
                let page = self
                    .directory
                    .agent_routes
                    .agents(after.as_ref(), NAMES_PER_PAGE);
                let Some(last) = page.last() else {
                    break;
                };
                let before = names.len();
                names.extend(page.iter().filter_map(AgentName::node).filter(&matches));
                found += names.len() - before;
                if found > limit {
                    until = last.node();
                    break;
                }
                after = Some(last.clone());
            }
        }
        if !matches!(
            filter.state,
            Some(AgentState::Connected | AgentState::Leaving)
        ) {
            let ended = self.directory.absent.disconnected();
            let others = ended.iter().chain(expected).filter(|name| matches(name));
            names.extend(
                others
                    .filter(|name| !self.directory.is_connected(&AgentName::from(*name)))
                    .cloned(),
            );
        }
        if let Some(until) = &until {
            names.retain(|name| name <= until);
        }
        Found {
            names,
            more: until.is_some(),
        }
    }

    /// The report about one agent; `None` if it is unknown.
    pub(super) fn agent(&self, name: &NodeName, expected: bool) -> Option<Agent> {
        let agent = AgentName::from(name);
        let connections = self.directory.connections.of(&agent);
        let holders = self.holders(&agent, &connections);
        let is_connected = holders.iter().any(|holder| !holder.here)
            || connections
                .iter()
                .any(|connection| !connection.is_replaced());
        let end = if is_connected {
            None
        } else {
            self.directory.absent.last_disconnect(name)
        };
        let can_be_dialled = holders.iter().any(|holder| {
            !holder.here || holder.sessions.iter().any(|connection| !connection.leaving)
        });
        let state = match &end {
            _ if can_be_dialled => AgentState::Connected,
            _ if is_connected => AgentState::Leaving,
            Some(_) => AgentState::Gone,
            None if expected => AgentState::Missing,
            None => return None,
        };
        let services = connections.first().map(|connection| connection.services());
        let counts = connections
            .iter()
            .find_map(|connection| connection.connections());
        let now = self.env.clock.unix_time();
        let problems = match &end {
            Some(end) => end.connection.as_ref().map(|it| it.problems.clone()),
            None => agent_problems::find(&connections, &self.directory, &self.settings)
                .get(name)
                .map(|it| it.names()),
        };
        // A new connection has no report yet, but an older one of another process can have another config.
        let newest_instance = connections.first().map(|connection| connection.instance);
        let config_digest = connections
            .iter()
            .filter(|connection| is_connected && Some(connection.instance) == newest_instance)
            .find_map(|connection| connection.config_digest());
        let certificate_end = end.as_ref().and_then(|end| end.certificate_end);
        Some(
            AgentFields {
                name: name.to_string(),
                state,
                expected,
                holders,
                services: services
                    .unwrap_or_default()
                    .iter()
                    .map(|service| ServiceReport {
                        name: service.name.to_string(),
                        protocol: service.protocol.to_string(),
                    })
                    .collect(),
                desired: counts.map(|(desired, _)| desired),
                connected: counts.map(|(_, connected)| connected),
                end: end.as_ref().map(|end| report(end, now)),
                config_digest: config_digest.map(|digest| digest.to_string()),
                problems: problems.unwrap_or_default(),
                last_seen: end.as_ref().map(|end| certs::format_utc(end.last_seen())),
                last_certificate: certificate_end.map(|not_after| Expiry::new(not_after, now)),
                host: connections
                    .first()
                    .and_then(|connection| connection.host.as_deref())
                    .or_else(|| end.as_ref()?.connection.as_ref()?.host.as_deref())
                    .map(str::to_owned),
            }
            .build(),
        )
    }
}

fn report(end: &Disconnect, now: i64) -> AgentEnd {
    let former = end.connection.as_ref();
    AgentEnd {
        ago_seconds: end.unseen_for(now).as_secs_f64(),
        proxy: end.proxy.to_string(),
        reason: end.cause.as_str().into(),
        why: why(end),
        remote: former.map(|former| former.remote.to_string()),
        version: former.map(|former| former.version.clone()),
        lasted_seconds: former.map(|former| former.lasted_ms as f64 / 1000.0),
    }
}

pub(super) const EXPIRED_REMEDY: &str = "within the signer's --grace, check that the signer runs; otherwise give the agent a new file of `mesh certs bundle`";

/// Describes for users why an agent disconnected.
pub(super) fn why(end: &Disconnect) -> String {
    let proxy = &end.proxy;
    match end.cause {
        DisconnectCause::AtPeer => {
            format!("it was connected to {proxy}, which has not reported the reason")
        }
        DisconnectCause::WithPeer => {
            format!("it was connected to {proxy} only, which has left or is down")
        }
        DisconnectCause::ProxyStopped => "it has not connected since a proxy restarted".into(),
        DisconnectCause::Forgotten => "an operator has removed it".into(),
        DisconnectCause::Expired => {
            format!(
                "its certificate expired at {}: {EXPIRED_REMEDY}",
                certs::format_utc(end.certificate_end.unwrap_or(end.seen))
            )
        }
        DisconnectCause::Connection(reason) => match reason {
            DisconnectReason::Left => "it was shut down cleanly".into(),
            DisconnectReason::Drained => format!("{proxy} has left"),
            DisconnectReason::IdleTimeout => {
                "it timed out: its process or host is down, or the network between".into()
            }
            DisconnectReason::ClosedByAgent => "its process ended without leaving first".into(),
            DisconnectReason::Reset => {
                "its host no longer knows the connection: its process was killed".into()
            }
            DisconnectReason::ProtocolError => {
                format!("it violated the protocol: see the log of {proxy}")
            }
            DisconnectReason::TransportError => format!("QUIC failed: see the log of {proxy}"),
            DisconnectReason::Untrusted => "it is no longer trusted".into(),
            DisconnectReason::Kicked => "an operator closed its connection".into(),
        },
    }
}

pub(super) fn limit(query: &AgentsQuery) -> usize {
    query.limit.unwrap_or(AGENTS_MAX).clamp(1, AGENTS_MAX)
}
