//! Finds the agents that can serve a site or port, and chooses one of them.
//!
//! A site or port names its *main* agents, often by a pattern, and may name *standby* agents for the time when no main
//! agent is healthy. Its *candidates* are those of them that are connected to any proxy of the cluster. For each
//! attempt, [`Attempts`](super::attempts::Attempts) gets the cached list from [`Balancer::matching`], and lets
//! [`Balancer::choose`] pick by [`Condition`] and load. Conditions are not cached.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh_config::{AgentChoice, AgentSelector};
use mesh_proto::actor::Actor;
use mesh_proto::grant::DialScope;
use mesh_proto::name::{AgentName, AgentRef, NodeName};
use mesh_proto::pool::sticky_score;
use mesh_proto::target::{DialTarget, Target};
use parking_lot::{Mutex, MutexGuard};
use rand::RngExt as _;
use rand::rngs::StdRng;
use tokio::time::Instant;

use super::Balancer;
use crate::directory::agent_connection::prefer_passing;

/// The maximum number of candidates of a pattern.
const CANDIDATES_MAX: usize = 1024;

/// A list with at least this many main agents is *long*.
const LONG_LIST: usize = 64;

/// A long list is reused for this time even if agents change, as long as one of its agents is ready. A search reads all
/// agents of its pattern, and hundreds of them change in a second while a fleet reconnects. A ready agent is preferred
/// to those that have left, so the only effect is that new agents get their traffic, and their sticky clients, later.
const LONG_LIST_AGE: Duration = Duration::from_millis(250);

/// The maximum number of cached lists of candidates.
pub(super) const LISTS_MAX: usize = 4096;

/// Identifies a list of candidates: its agents as text, the target, and the client whose *grants* (the rules that allow
/// it to dial) apply.
pub(super) type ListKey = (String, DialTarget, Actor);

/// The connected agents of a site or port, each list ordered by name.
#[derive(Debug)]
pub(crate) struct Candidates {
    /// The state from which the lists were made, and when.
    pub(super) version: ListVersion,
    found_at: Instant,
    /// The main agents that the grants allow.
    pub(crate) allowed: Vec<NodeName>,
    /// The standby agents that the grants allow.
    pub(crate) standby: Vec<NodeName>,
    /// The first agent that the grants do not allow. If none is allowed, it is dialled, so that the refusal names the
    /// missing grant.
    pub(crate) denied: Option<NodeName>,
    /// The main agents that the grants do not allow. A ready one among them still keeps the standby out of use. Without
    /// a standby, only the first is stored.
    pub(super) denied_main: Vec<NodeName>,
}

impl Candidates {
    /// Whether the lists may be used at `current` although agents have changed, see [`LONG_LIST_AGE`].
    fn may_lag(&self, current: ListVersion, now: Instant) -> bool {
        // The settings contain the grants, so their changes always apply at once.
        self.version.settings == current.settings
            && self.allowed.len() >= LONG_LIST
            && now < self.found_at + LONG_LIST_AGE
    }
}

/// Two numbers that change with the settings, and with the connected agents.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct ListVersion {
    settings: u64,
    agents: u64,
}

/// The condition of a candidate, the best first. One is chosen only if no other has a better condition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Condition {
    /// Nothing is known against the agent.
    Ready,
    /// The agent is about to leave, but still accepts dials.
    Leaving,
    /// The agent reports that the service's health check fails.
    FailsCheck,
    /// A recent attempt of this proxy at the target has failed.
    Paused,
    /// The path to the agent is [silent](mesh_proto::silence) (open, but not answering), or there is none.
    Unreachable,
    /// The agent offers the service over UDP where TCP is needed, or the reverse.
    WrongProtocol,
    /// The agent does not offer the service.
    LacksService,
}

/// Caches lists of candidates until an agent or the settings change, and long ones [a little longer](LONG_LIST_AGE).
#[derive(Debug, Default)]
pub(super) struct Chooser(Mutex<ChooserState>);

#[derive(Debug, Default)]
struct ChooserState {
    /// The version at which outdated lists were last removed.
    version: ListVersion,
    lists: HashMap<ListKey, Arc<Candidates>>,
    /// Created for the first choice.
    random: Option<StdRng>,
}

impl Chooser {
    fn lock(&self) -> MutexGuard<'_, ChooserState> {
        self.0.lock()
    }
}

impl Balancer {
    /// Returns the connected agents of `choice`, divided by whether the grants of `actor` allow `target` there. The
    /// result is cached.
    pub(crate) fn matching(
        &self,
        choice: AgentChoice<'_>,
        target: &DialTarget,
        actor: &Actor,
    ) -> Arc<Candidates> {
        let key = (choice.to_string(), target.clone(), actor.clone());
        // Held during the search, so that concurrent requests search once.
        let mut cache = self.chooser.lock();
        let version = ListVersion {
            settings: self.settings.version(),
            agents: self.directory.changes.version(),
        };
        let may_lag = |list: &Candidates| list.may_lag(version, Instant::now());
        if cache.version != version {
            cache.version = version;
            cache.lists.retain(|_, list| may_lag(list));
        }
        if let Some(list) = cache.lists.get(&key)
            && (list.version == version
                || (may_lag(list) && self.is_any_ready(&list.allowed, target)))
        {
            return list.clone();
        }

        if cache.lists.len() > LISTS_MAX {
            cache.lists.clear();
        }
        let list = Arc::new(self.find_candidates(choice, target, actor, version));
        cache.lists.insert(key, list.clone());
        list
    }

    /// Returns the main and the standby agents at any proxy, whatever the grants allow.
    pub(crate) fn connected_agents(&self, choice: AgentChoice<'_>) -> [BTreeSet<NodeName>; 2] {
        let mut main = self.selected_agents(choice.agents);
        let mut standby = choice
            .standby
            .map_or_else(BTreeSet::new, |selector| self.selected_agents(selector));
        // An agent that both selectors match is a standby: `web-9` with the main agents `web-*` and the standby
        // `web-9`. But if the standby pattern covers the whole main one, the agent is main, or none would be left.
        standby.retain(|name| choice.is_standby(&name.clone().into(), self.cluster()));
        main.retain(|name| !standby.contains(name));
        [main, standby]
    }

    /// Returns the connected agents of this cluster that one name or pattern selects.
    fn selected_agents(&self, selector: &AgentSelector) -> BTreeSet<NodeName> {
        let pattern = match selector {
            AgentSelector::Pattern(pattern) => pattern,
            AgentSelector::One(agent) => {
                let name = agent.local_name(self.cluster());
                let name = name.filter(|name| self.directory.is_connected(&name.into()));
                return name.into_iter().collect();
            }
        };
        let text = pattern.to_string();
        // The fixed start of the pattern narrows the lookup. It ends at a wildcard, or at the dot before a cluster.
        let prefix = text.split(['*', '.']).next().unwrap_or_default();
        let here = self.directory.connections.names_with_prefix(prefix);
        let at_peers = self.directory.agent_routes.agents_with_prefix(prefix);
        here.into_iter()
            .chain(at_peers)
            .filter(|name| pattern.covers(DialScope::Agent(name), self.cluster()))
            .collect()
    }

    /// Computes the result of [`Self::matching`], without the cache.
    fn find_candidates(
        &self,
        choice: AgentChoice<'_>,
        DialTarget { protocol, target }: &DialTarget,
        actor: &Actor,
        version: ListVersion,
    ) -> Candidates {
        let policy = self.settings.policy();
        let permissions = policy.of(&actor.principal, &actor.attributes);
        // Divides agents into those that the grants allow, and at most `denied_max` of the others.
        let split = |names: BTreeSet<NodeName>, denied_max: usize| {
            let (mut allowed, mut denied) = (Vec::new(), Vec::new());
            for name in names {
                let (scope, agent) = (DialScope::Agent(&name), name.clone().into());
                match permissions.find_dial_grant(scope, &agent, *protocol, target) {
                    Ok(_) => allowed.push(name),
                    Err(_) if denied.len() < denied_max => denied.push(name),
                    Err(_) => {}
                }
                if allowed.len() == CANDIDATES_MAX {
                    break;
                }
            }
            (allowed, denied)
        };

        let [main, standby] = self.connected_agents(choice);
        let denied_max = choice.standby.map_or(1, |_| CANDIDATES_MAX);
        let (allowed, denied_main) = split(main, denied_max);
        let (standby, denied_standby) = split(standby, 1);
        Candidates {
            version,
            found_at: Instant::now(),
            allowed,
            standby,
            denied: denied_main.first().or(denied_standby.first()).cloned(),
            denied_main,
        }
    }

    /// Whether `agent` may get further requests of a client that is bound to it, because a connection through that
    /// agent holds its NTLM or Negotiate login.
    ///
    /// A standby keeps its clients only while no main agent is ready.
    pub(crate) fn may_keep(
        &self,
        choice: AgentChoice<'_>,
        agent: &AgentRef,
        target: &DialTarget,
        actor: &Actor,
    ) -> bool {
        if !choice.is_standby(agent, self.cluster()) {
            return choice.includes(agent, self.cluster());
        }
        !self.is_any_ready(&self.matching(choice, target, actor).allowed, target)
    }

    pub(super) fn is_any_ready(&self, agents: &[NodeName], target: &DialTarget) -> bool {
        let is_ready = |agent| self.condition(agent, target) == Condition::Ready;
        agents.iter().any(is_ready)
    }

    /// Chooses one of the agents in the best condition. Reorders `agents`.
    ///
    /// Without `sticky`, it takes the less loaded of two random agents. `sticky` is the address of a client that should
    /// always reach the same agent: it gets the agent with the highest hash of that address and the agent's name.
    pub(super) fn choose<'a>(
        &self,
        agents: &mut [&'a NodeName],
        target: &DialTarget,
        sticky: Option<IpAddr>,
    ) -> Option<&'a NodeName> {
        if let Some(client) = sticky {
            agents.sort_by_cached_key(|agent| Reverse(sticky_score(client, agent)));
        }

        let wanted = if sticky.is_some() { 1 } else { 2 };
        let mut drawn = Vec::with_capacity(wanted);
        let mut best = Condition::LacksService;
        // Without a sticky address, the agents are shuffled one at a time, so that the loop can stop at two ready ones.
        for index in 0..agents.len() {
            if sticky.is_none() {
                let random = &mut self.chooser.lock().random;
                let random = random.get_or_insert_with(|| self.env.random.generator());
                agents.swap(index, random.random_range(index..agents.len()));
            }
            let condition = self.condition(agents[index], target);
            if condition < best {
                best = condition;
                drawn.clear();
            }
            if condition == best && drawn.len() < wanted {
                drawn.push(agents[index]);
            }
            if best == Condition::Ready && drawn.len() == wanted {
                break;
            }
        }
        drawn.into_iter().min_by_key(|agent| self.usage.load(agent))
    }

    /// The condition of `agent` for `target`, including a pause at this proxy.
    pub(crate) fn condition(&self, agent: &NodeName, target: &DialTarget) -> Condition {
        let condition = self.reported_condition(agent, target);
        if self.usage.is_paused(agent, target) {
            // The greater condition is the worse one, so a pause does not hide that the agent is unreachable.
            return condition.max(Condition::Paused);
        }
        condition
    }

    /// Whether `agent` is ready, and has not failed its last attempt. The end of a pause alone shows no recovery. The
    /// health report of a site uses this to show whether the standby is in use.
    pub(crate) fn is_working(&self, agent: &NodeName, target: &DialTarget) -> bool {
        self.reported_condition(agent, target) == Condition::Ready
            && !self.usage.has_failed(agent, target)
    }

    /// The condition without pauses. Missing services are known only for agents that have a connection here.
    pub(crate) fn reported_condition(&self, agent: &NodeName, target: &DialTarget) -> Condition {
        let DialTarget { protocol, target } = target;
        let name = AgentName::from(agent);
        let mut connections = self.directory.connections.reachable(&name);
        prefer_passing(&mut connections, target);
        // The first connection here is the one that a dial would try first.
        match (connections.first(), target) {
            (Some(connection), Target::Service(service))
                if !connection.offers_over(*protocol, service) =>
            {
                if connection.offers(service) {
                    Condition::WrongProtocol
                } else {
                    Condition::LacksService
                }
            }
            (Some(connection), _) if connection.quic.is_silent() => Condition::Unreachable,
            (Some(connection), Target::Service(service)) if connection.fails_check(service) => {
                Condition::FailsCheck
            }
            (Some(connection), _) if !connection.is_leaving() => Condition::Ready,
            // The process here is leaving, but a peer may hold another one.
            (Some(_), _) => self
                .condition_at_peers(&name, target)
                .unwrap_or(Condition::Leaving),
            (None, _) => self
                .condition_at_peers(&name, target)
                .unwrap_or(Condition::Unreachable),
        }
    }

    /// Returns the condition at the peers that can reach the agent, or `None` if no peer can.
    ///
    /// The worst one counts, because a peer whose report has not arrived yet would hide a failing check.
    fn condition_at_peers(&self, agent: &AgentName, target: &Target) -> Option<Condition> {
        let holders = self.directory.agent_routes.holders(agent);
        let links = holders.iter().filter_map(|peer| self.links.best(peer));
        links
            .filter(|link| !link.is_silent_for(agent))
            .map(|link| match target {
                Target::Service(service)
                    if link.failing_services.lock().contains(agent, service) =>
                {
                    Condition::FailsCheck
                }
                Target::Service(_) | Target::Address(_) | Target::Host { .. } | Target::Unix(_) => {
                    Condition::Ready
                }
            })
            .max()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_long_and_recent_list_outlasts_a_change_of_agents() {
        let found_at = Instant::now();
        let version = |settings, agents| ListVersion { settings, agents };
        let soon = LONG_LIST_AGE / 2;
        for (agents, current, age, may_lag) in [
            (LONG_LIST - 1, version(0, 1), Duration::ZERO, false),
            (LONG_LIST, version(0, 1), soon, true),
            (LONG_LIST, version(0, 1), LONG_LIST_AGE, false),
            (LONG_LIST, version(1, 0), Duration::ZERO, false),
        ] {
            let list = Candidates {
                version: version(0, 0),
                found_at,
                allowed: vec!["a1".parse().expect("a name"); agents],
                standby: Vec::new(),
                denied: None,
                denied_main: Vec::new(),
            };
            let found = list.may_lag(current, found_at + age);
            assert_eq!(found, may_lag, "{agents} agents, {current:?}, {age:?}");
        }
    }
}
