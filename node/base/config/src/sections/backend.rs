//! The agents and the target to which a port or a site leads.

use std::fmt;
use std::hash::Hash;
use std::str::FromStr;
use std::sync::Arc;

use mesh_io::slots::{Application, ApplicationId};
use mesh_proto::{AgentPattern, AgentRef, Cluster, InvalidName, InvalidPattern, NodeName, Target};

use super::agent_choice::{AgentChoice, Preference};
use super::trust::TrustConfig;
use crate::ProxySpec;
use crate::checker::Checker;
use crate::errors::quoted;
use crate::full_key::{FullKey, key};
use crate::setting::Setting;
use crate::values::word;

/// The destination of a port or a site.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Backend {
    pub agents: AgentSelector,
    pub standby: Option<Arc<AgentSelector>>,
    pub prefer: Preference,
    pub target: Target,
    /// Whether one client address always reaches the same agent.
    pub sticky: bool,
    /// The PROXY header that the target receives first.
    pub send_proxy: Option<ProxyVersion>,
    pub aliases: AliasRule,
}

/// Whether an agent accepts a target that is only the alias of a service.
///
/// A wildcard site derives its target from the host name, which a visitor chooses. With an alias, the visitor could reach
/// a service that another site protects. The type has no default, so that each dial must state its rule.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum AliasRule {
    Allow,
    /// Refuses only `NAME-PORT` for the only port of `NAME`.
    ForbidPort,
    Forbid,
}

impl Backend {
    /// Creates one for a client that has named the agents and the target itself, and has only its own grants.
    pub fn chosen_by_client(agents: AgentSelector, target: Target) -> Self {
        Self {
            agents,
            standby: None,
            prefer: Preference::Any,
            target,
            sticky: false,
            send_proxy: None,
            aliases: AliasRule::Allow,
        }
    }

    pub fn choice(&self) -> AgentChoice<'_> {
        AgentChoice {
            agents: &self.agents,
            standby: self.standby.as_deref(),
            prefer: self.prefer,
        }
    }

    /// Identifies the application behind it. `site` is a label: the sites of one target, such as a web server with
    /// several names, can hang separately. Both names of an agent of the cluster `own` count as one.
    pub fn application(&self, site: Option<&str>, own: &Cluster) -> Application {
        match &self.agents {
            AgentSelector::One(agent) => match agent.local_name(own) {
                Some(name) => self.application_at(&name, site),
                None => self.application_at(agent, site),
            },
            AgentSelector::Pattern(pattern) => self.application_at(&pattern.to_string(), site),
        }
    }

    fn application_at(&self, agents: &impl Hash, site: Option<&str>) -> Application {
        Application {
            site: ApplicationId::of((site, agents, &self.target)),
            target: ApplicationId::of((agents, &self.target)),
        }
    }
}

/// One agent, or the agents of this cluster that match a pattern.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AgentSelector {
    One(AgentRef),
    Pattern(AgentPattern),
}

/// A version of the PROXY protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ProxyVersion {
    V1,
    V2,
}

impl AgentSelector {
    /// Whether it selects `agent`, at a proxy of the cluster `own`.
    pub fn matches(&self, agent: &AgentRef, own: &Cluster) -> bool {
        match self {
            Self::One(one) => match one.local_name(own) {
                Some(name) => agent.local_name(own) == Some(name),
                None => one == agent,
            },
            Self::Pattern(pattern) => pattern.matches(agent, own),
        }
    }
}

impl FromStr for AgentSelector {
    type Err = InvalidPattern;

    fn from_str(text: &str) -> Result<Self, InvalidPattern> {
        if text.contains('*') {
            return text.parse().map(Self::Pattern);
        }
        text.parse()
            .map(Self::One)
            .map_err(|InvalidName { value, rule, .. }| InvalidPattern { value, rule })
    }
}

impl fmt::Display for AgentSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::One(agent) => agent.fmt(f),
            Self::Pattern(pattern) => pattern.fmt(f),
        }
    }
}

/// The clusters that a proxy can reach.
#[derive(Debug, Clone, Copy)]
pub struct KnownClusters<'a> {
    pub(crate) own: &'a Cluster,
    pub(super) trust: &'a [TrustConfig],
}

impl ProxySpec {
    pub fn clusters(&self) -> KnownClusters<'_> {
        KnownClusters {
            own: &self.common.cluster,
            trust: &self.trust,
        }
    }
}

impl KnownClusters<'_> {
    /// Returns the name of an agent of this cluster. If a trusted cluster has the same full name, it is that cluster.
    pub(crate) fn local_name(self, agent: &AgentRef) -> Option<NodeName> {
        let is_cluster = self
            .trust
            .iter()
            .any(|trust| agent.is_cluster(&trust.cluster));
        agent
            .local_name(self.own)
            .filter(|_| !is_cluster && !agent.is_cluster(self.own))
    }

    /// Checks the key `agent` of `table`: one agent is of a known cluster, and a pattern covers a part
    /// of this cluster.
    pub(super) fn check_agents(
        self,
        check: &mut Checker<'_>,
        table: &FullKey,
        agents: &AgentSelector,
    ) {
        self.check_selector(check, &key!(table as site, agent), agents);
    }

    pub(super) fn check_selector(
        self,
        check: &mut Checker<'_>,
        key: &FullKey,
        agents: &AgentSelector,
    ) {
        let own = self.own;
        match agents {
            AgentSelector::One(agent) if self.contains(agent) => {}
            AgentSelector::One(agent) => check.error(
                key,
                format!(
                    "\"{agent}\" is not an agent of this cluster, {own}, nor of one in a [[trust]]"
                ),
                "correct it, or add a [[trust]] for the cluster",
            ),
            AgentSelector::Pattern(pattern) => {
                let text = pattern.to_string();
                let (name, cluster) = text.split_once('.').unwrap_or((&text, own.as_str()));
                if cluster != own.as_str() {
                    let what =
                        format!("{text:?} covers another cluster, whose agents are not known here");
                    check.error(key, what, "name one agent");
                } else if name == "*" {
                    // Certificates prove the names of agents, but any agent may announce any service.
                    let what = format!("{text:?} would let any agent receive this traffic");
                    check.error(key, what, "write a narrower pattern, as in \"web-*\"");
                }
            }
        }
    }

    fn contains(self, agent: &AgentRef) -> bool {
        let is_trusted =
            |cluster: &Cluster| self.trust.iter().any(|trust| trust.cluster == *cluster);
        agent.is_cluster(self.own)
            || agent.local_name(self.own).is_some()
            || agent.cluster_in(is_trusted).is_some()
    }
}

pub(super) fn parse_agents(
    check: &mut Checker<'_>,
    key: &FullKey,
    text: &str,
) -> Option<AgentSelector> {
    match text.parse::<AgentSelector>() {
        Ok(agents) => Some(agents),
        Err(_) if text.starts_with('@') => check.reject(
            key,
            format!("{} is a set, and this key accepts none", quoted(text)),
            "write one agent, or a pattern such as \"web-*\", which a [[grant]] can restrict to the set",
        ),
        Err(error) => check.reject(key, format!("{} is not an agent", quoted(text)), error.rule),
    }
}

/// The remedy for `send_proxy` where the proxy speaks HTTP.
pub(super) const SEND_PROXY_REMEDY: &str =
    "remove it; HTTP targets get the client address in Forwarded";

pub(super) fn proxy_version() -> Setting<Option<ProxyVersion>> {
    word([("v1", ProxyVersion::V1), ("v2", ProxyVersion::V2)])
        .optional()
        .example(r#""v2""#)
}
