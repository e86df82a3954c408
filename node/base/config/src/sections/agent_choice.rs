//! The keys `standby` and `prefer`, with which a site or a port ranks its agents.

use std::fmt;
use std::sync::Arc;

use mesh_proto::{AgentRef, Cluster};

use super::backend::{AgentSelector, KnownClusters, parse_agents};
use crate::checker::Checker;
use crate::full_key::{FullKey, key};
use crate::setting::Setting;
use crate::values::{string, word};
use crate::{IngressProtocol, ProxySpec, UdpSpec};

/// Which of several equally healthy agents get the traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Preference {
    Any,
    Near,
}

/// The agents among which a site or a port chooses.
#[derive(Debug, Clone, Copy)]
pub struct AgentChoice<'a> {
    pub agents: &'a AgentSelector,
    pub standby: Option<&'a AgentSelector>,
    pub prefer: Preference,
}

impl<'a> From<&'a AgentSelector> for AgentChoice<'a> {
    fn from(agents: &'a AgentSelector) -> Self {
        Self {
            agents,
            standby: None,
            prefer: Preference::Any,
        }
    }
}

impl<'a> AgentChoice<'a> {
    /// Returns the agent if there is nothing to choose.
    pub fn only_agent(self) -> Option<&'a AgentRef> {
        match (self.agents, self.standby) {
            (AgentSelector::One(agent), None) => Some(agent),
            _ => None,
        }
    }

    /// Returns `agent`, and `standby` if it is set.
    pub fn selectors(self) -> impl Iterator<Item = &'a AgentSelector> {
        [self.agents].into_iter().chain(self.standby)
    }

    /// Whether `agent` is a main agent or a standby.
    pub fn includes(self, agent: &AgentRef, own: &Cluster) -> bool {
        self.selectors().any(|it| it.matches(agent, own))
    }

    /// An agent that both keys match is a standby, unless that would leave no main agent.
    pub fn is_standby(self, agent: &AgentRef, own: &Cluster) -> bool {
        self.standby.is_some_and(|standby| {
            standby.matches(agent, own)
                && !(self.agents.matches(agent, own) && contains(standby, self.agents))
        })
    }
}

impl fmt::Display for AgentChoice<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.standby {
            Some(standby) => write!(f, "{} (standby: {standby})", self.agents),
            None => self.agents.fmt(f),
        }
    }
}

/// Whether `outer` matches every agent of `inner`. Both are of this cluster, and have at most one star.
fn contains(outer: &AgentSelector, inner: &AgentSelector) -> bool {
    let texts = [outer, inner].map(ToString::to_string);
    let [outer, inner] = texts
        .each_ref()
        .map(|text| text.split('.').next().unwrap_or_default());
    match outer.split_once('*') {
        Some((start, end)) => inner
            .strip_prefix(start)
            .is_some_and(|rest| rest.ends_with(end)),
        None => outer == inner,
    }
}

impl ProxySpec {
    /// Whether a site or a port has `prefer = "near"`.
    pub fn prefers_near_agents(&self) -> bool {
        let of_ports = self.ingresses.iter().filter_map(|it| match &it.protocol {
            IngressProtocol::Tcp(ports) | IngressProtocol::Udp(UdpSpec { ports, .. }) => {
                Some(ports.prefer)
            }
            IngressProtocol::Http
            | IngressProtocol::Sites { .. }
            | IngressProtocol::Socks5(_)
            | IngressProtocol::Connect(_) => None,
        });
        let mut all = of_ports.chain(self.sites.iter().map(|site| site.prefer));
        all.any(|prefer| prefer == Preference::Near)
    }
}

impl KnownClusters<'_> {
    /// Checks the keys `agent` and `standby` of `table`.
    pub(super) fn check_choice(
        self,
        check: &mut Checker<'_>,
        table: &FullKey,
        choice: AgentChoice<'_>,
    ) {
        self.check_agents(check, table, choice.agents);
        let Some(standby) = choice.standby else {
            return;
        };
        let key = key!(table as site, standby);
        let is_local = |agents: &AgentSelector| match agents {
            AgentSelector::One(agent) => agent.local_name(self.own).is_some(),
            AgentSelector::Pattern(_) => true,
        };
        if let Some(other) = choice.selectors().find(|it| !is_local(it)) {
            let what = format!(
                "needs agents of this cluster, whose health is known here, and \"{other}\" is none"
            );
            check.error(&key, what, "name such agents in both keys, or remove it");
        } else if contains(standby, choice.agents) && contains(choice.agents, standby) {
            let remedy = "name other agents, or a part of the pattern";
            check.error(&key, "names the same agents as the key agent", remedy);
        } else {
            self.check_selector(check, &key, standby);
        }
    }
}

pub(super) fn standby_agents() -> Setting<Option<Arc<AgentSelector>>> {
    string("agent or pattern", parse_agents)
        .map(Arc::new)
        .optional()
        .example(r#""spare-1""#)
}

pub(super) fn preference() -> Setting<Preference> {
    word([("any", Preference::Any), ("near", Preference::Near)])
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;
    use crate::testing::{Files, ingress};

    #[test]
    fn overlapping_keys_leave_a_main_agent() {
        let own: Cluster = "example.com".parse().unwrap();
        for (agents, standby, name, expected) in [
            ("web-*", "web-9", "web-9", true),
            ("web-*", "web-9", "web-1", false),
            ("web-1", "web-*", "web-1", false),
            ("web-1.example.com", "web-*", "web-1", false),
            ("web-1", "web-*.example.com", "web-2", true),
            ("web-*", "web-old-*", "web-old-1", true),
            ("web-eu-*", "web-*", "web-eu-1", false),
            ("web-eu-*", "web-*", "web-us-1", true),
            ("web-*", "*-b", "web-b", true),
        ] {
            let [agents, standby] = [agents, standby].map(|it| it.parse().unwrap());
            let choice = AgentChoice {
                standby: Some(&standby),
                ..AgentChoice::from(&agents)
            };
            let found = choice.is_standby(&name.parse().unwrap(), &own);
            assert_eq!(found, expected, "{name} in {choice}");
        }
    }

    #[test]
    fn a_standby_that_cannot_work_is_refused() {
        let files = Files::new();
        let site = |keys: &str| {
            ingress("sites", "127.0.0.1:1", "") + "[[site]]\nname = '*.a.test'\n" + keys
        };
        let port = |keys: &str| ingress("tcp", "127.0.0.1:1", keys);
        let check = |text: String, expected: &str| {
            let errors = files.load("proxy", &text, &[]).err().unwrap().to_string();
            assert!(errors.contains(expected), "{errors}");
        };
        let keys =
            |agent, standby| format!("target = 'db:1'\nagent = '{agent}'\nstandby = '{standby}'");
        for (agent, standby, expected) in [
            ("a1", "a1", "names the same agents"),
            ("a-*", "a-*", "names the same agents"),
            ("a1", "*", "would let any agent"),
            ("a1", "db.other.test", "needs agents of this cluster"),
        ] {
            check(site(&keys(agent, standby)), expected);
            check(port(&keys(agent, standby)), expected);
        }
        check(site(&keys("{}", "a1")), "cannot be used with agent");
    }
}
