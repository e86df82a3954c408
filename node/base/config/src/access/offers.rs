//! What the clients of an [entrance](super::entrances) can request, and how much of that a grant covers.

use mesh_proto::actor::Actor;
use mesh_proto::grant::{
    AgentPattern, DialScope, Grant, OfferedAgents, OfferedTargets, Policy, TargetPattern,
};
use mesh_proto::site::NameMatch;
use mesh_proto::target::{IpProtocol, TargetRange};
use mesh_proto::{AgentRef, Cluster, NodeName, Target};

use super::entrances::Via;
use crate::{AgentSelector, KnownClusters, Site};

/// Some agents, and the targets that a client can request of them.
#[derive(Debug)]
pub struct Offer<'a> {
    /// `None` if the client names any agent or cluster.
    pub selector: Option<AgentSelector>,
    agents: Agents,
    targets: Targets<'a>,
    own: &'a Cluster,
}

/// The agents of an [`Offer`], as grants name them.
#[derive(Debug)]
enum Agents {
    Any,
    Local(NodeName),
    /// A cluster, or an agent of another one.
    Remote(AgentRef),
    Matching(String),
}

#[derive(Debug, Clone)]
enum Targets<'a> {
    AnyTcp,
    One(Target),
    Range(&'a TargetRange),
    /// A pattern such as `service:app-*`, because the host name selects the service.
    Services(String),
}

/// How much of an [`Offer`] a grant covers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Coverage {
    Nothing,
    Part,
    All,
}

impl<'a> Via<'a> {
    /// Returns the offer of the main agents, and then that of the standby. A site that redirects has none.
    ///
    /// With a `host`, a wildcard site offers only what that name selects.
    pub fn offers(
        self,
        clusters: KnownClusters<'a>,
        host: Option<&NameMatch<'_, Site>>,
    ) -> Vec<Offer<'a>> {
        let (main, standby, targets) = match self {
            Self::Gateway(agents) => {
                return vec![Offer::new(agents.cloned(), Targets::AnyTcp, clusters)];
            }
            Self::Ports(ports) => {
                let targets = Targets::Range(&ports.targets);
                (ports.agents.clone(), ports.choice().standby, targets)
            }
            Self::Site(site) | Self::HttpTarget(site) => {
                let is_http_target = matches!(self, Self::HttpTarget(_));
                let found = match host {
                    Some(host) => of_host(site, is_http_target, host),
                    None => of_any_host(site, is_http_target),
                };
                let Some((agents, targets)) = found else {
                    return Vec::new();
                };
                (agents, site.standby.as_deref(), targets)
            }
        };
        [main]
            .into_iter()
            .chain(standby.cloned())
            .map(|agents| Offer::new(Some(agents), targets.clone(), clusters))
            .collect()
    }
}

fn of_host<'a>(
    site: &Site,
    is_http_target: bool,
    host: &NameMatch<'_, Site>,
) -> Option<(AgentSelector, Targets<'a>)> {
    let backend = if is_http_target {
        site.http_backend(host)?
    } else {
        site.backend(host)?
    };
    Some((backend.agents, Targets::One(backend.target)))
}

fn of_any_host<'a>(site: &Site, is_http_target: bool) -> Option<(AgentSelector, Targets<'a>)> {
    let (agents, main_target) = site.fixed_parts();
    let (target, text) = if is_http_target {
        (site.fixed_http_target(), site.http_target_text()?)
    } else {
        (main_target, site.target_text()?)
    };
    let targets = match target {
        Some(target) => Targets::One(target.clone()),
        None => Targets::Services(text.replace("{}", "*")),
    };
    Some((agents.cloned().or_else(|| "*".parse().ok())?, targets))
}

impl<'a> Offer<'a> {
    fn new(
        selector: Option<AgentSelector>,
        targets: Targets<'a>,
        clusters: KnownClusters<'a>,
    ) -> Self {
        let agents = match &selector {
            None => Agents::Any,
            Some(AgentSelector::Pattern(pattern)) => Agents::Matching(pattern.to_string()),
            Some(AgentSelector::One(agent)) => match clusters.local_name(agent) {
                Some(name) => Agents::Local(name),
                None => Agents::Remote(agent.clone()),
            },
        };
        Self {
            selector,
            agents,
            targets,
            own: clusters.own,
        }
    }

    pub fn agents(&self) -> OfferedAgents<'_> {
        match &self.agents {
            Agents::Any => OfferedAgents::Any,
            Agents::Local(name) => OfferedAgents::One(DialScope::Agent(name)),
            Agents::Remote(agent) => OfferedAgents::One(DialScope::Cluster(agent)),
            Agents::Matching(pattern) => OfferedAgents::Matching(pattern),
        }
    }

    pub fn targets(&self) -> OfferedTargets<'_> {
        match &self.targets {
            Targets::AnyTcp => OfferedTargets::AnyTcp,
            Targets::One(target) => OfferedTargets::One(target),
            Targets::Range(range) => OfferedTargets::Range(range),
            Targets::Services(pattern) => OfferedTargets::Services(pattern),
        }
    }

    /// Compares the offer with the agents and the targets of `grant`. Its holders and permissions are not examined.
    pub fn coverage(&self, grant: &Grant) -> Coverage {
        let targets = grant.targets_among(self.targets());
        if targets.is_empty() {
            return Coverage::Nothing;
        }
        let agents = grant.agents_among(self.agents(), self.own);
        if agents.is_empty() {
            return Coverage::Nothing;
        }
        let has_all_targets = match &self.targets {
            Targets::AnyTcp => grant.targets.is_none(),
            Targets::One(_) => true,
            Targets::Range(range) => targets == [range.to_string()],
            Targets::Services(pattern) => targets.contains(pattern),
        };
        let has_all_agents = match &self.agents {
            Agents::Any => grant.agents.is_none(),
            Agents::Local(_) | Agents::Remote(_) => true,
            // The names from the grant lack the cluster.
            Agents::Matching(pattern) => {
                let label = pattern.split('.').next();
                agents.iter().any(|covered| Some(covered.as_str()) == label)
            }
        };
        if has_all_targets && has_all_agents {
            Coverage::All
        } else {
            Coverage::Part
        }
    }

    /// Returns the `agents` of the narrowest grant that covers the offer. `None` is a grant without that key.
    pub(super) fn agent_pattern(&self) -> Option<AgentPattern> {
        match self.agents() {
            OfferedAgents::Any => None,
            OfferedAgents::Matching(pattern) => pattern.parse().ok(),
            // A cluster directly below the own one has a name like an agent's, so no pattern covers it.
            OfferedAgents::One(scope) => {
                Some(AgentPattern::from_scope(scope)).filter(|agent| agent.covers(scope, self.own))
            }
        }
    }

    /// Like [`Self::agent_pattern`], for the `targets` of a site or a gateway.
    pub(super) fn target_pattern(&self) -> Option<TargetPattern> {
        match &self.targets {
            Targets::AnyTcp | Targets::Range(_) => None,
            Targets::One(target) => Some(TargetPattern::exactly(target)),
            Targets::Services(pattern) => pattern.parse().ok(),
        }
    }

    /// Whether `client` may dial at least a part of the offer.
    pub fn is_granted(&self, policy: &Policy, client: &Actor) -> bool {
        let principal = &client.principal;
        let permissions = policy.of(principal, &client.attributes);
        // This is the usual case, for which the policy has an index.
        if let (OfferedAgents::One(scope), Targets::One(target)) = (self.agents(), &self.targets) {
            return permissions.may_dial_in(scope, IpProtocol::Tcp, Some(target));
        }
        if permissions.has_default() {
            return true;
        }
        let principals = std::slice::from_ref(principal);
        let grants = policy.dial_grants_for(Some(principals), self.agents());
        grants.iter().any(|(_, grant)| {
            let is_holder = grant.who.iter().any(|who| who.matches(principal));
            is_holder && self.coverage(grant) != Coverage::Nothing
        })
    }
}
