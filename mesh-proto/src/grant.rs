//! Grants: the permissions of principals at a proxy.
//!
//! A [`Policy`] consists of the grants in a proxy's config. Only they give a permission, with one exception, the
//! *default*: an `ingress` principal may dial a target that the config has fixed, or that an embedding program names. A
//! client that [chooses its target](UserAttributes::chooses_target) has no default.
//!
//! The default ends with the first grant of [`Permission::Dial`] that names an ingress, or with
//! [`Policy::with_default_dial`]. A set names its kind even if it is empty.
//!
//! A grant for a group is one for users, and [`Permission::Admin`] includes [`Permission::Read`]. An agent refuses
//! whatever its own allow list does not permit, in any case.

mod glob;
mod index;
mod listing;
mod overlap;
mod pattern;
mod permissions;
mod review;
mod set;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::sync::OnceLock;

use self::index::GrantIndex;
#[doc(hidden)]
pub use self::listing::{OfferedAgents, OfferedTargets, glob_intersection};
use self::overlap::OverlapIndex;
pub use self::pattern::{AgentPattern, DialScope, InvalidPattern, PrincipalPattern, TargetPattern};
#[doc(hidden)]
pub use self::permissions::Permissions;
pub use self::review::GrantReview;
use crate::actor::UserAttributes;
use crate::diagnosis::Diagnosis;
use crate::labels;
use crate::name::{AgentRef, Cluster};
use crate::principal::Principal;
use crate::remedy::{Entries, Format, Remedy};
use crate::target::{IpProtocol, Target};
use crate::text::quote;

labels! {
    /// A permission.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
    pub enum Permission {
        /// Read the state of the fleet.
        Read = "read",
        /// Dial targets of agents.
        Dial = "dial",
        /// Change tunnel resources.
        Tunnel = "tunnel",
        /// Operate proxies: drain them, end connections of agents.
        Admin = "admin",
    }
    pub const ALL;
}

/// A text that is not the name of a [`Permission`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("\"{value}\" is not a permission; write read, dial, tunnel or admin")]
pub struct UnknownPermission {
    /// The rejected text, escaped and truncated to 80 characters.
    pub value: String,
}

impl fmt::Display for Permission {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.pad(self.as_str())
    }
}

impl FromStr for Permission {
    type Err = UnknownPermission;

    fn from_str(text: &str) -> Result<Self, UnknownPermission> {
        Self::ALL
            .into_iter()
            .find(|permission| permission.as_str() == text)
            .ok_or_else(|| UnknownPermission { value: quote(text) })
    }
}

/// Permissions for some principals. `Display` writes it as in a config file, on one line.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// The principals: those that match at least one pattern.
    pub who: Vec<PrincipalPattern>,
    /// Their permissions.
    pub may: BTreeSet<Permission>,
    /// The agents whose targets they may dial; `None`: all agents. Restricts only [`Permission::Dial`].
    pub agents: Option<Vec<AgentPattern>>,
    /// The targets that they may dial; `None`: all targets. Restricts only [`Permission::Dial`].
    pub targets: Option<Vec<TargetPattern>>,
}

impl Grant {
    fn covers_agent(&self, scope: DialScope<'_>, own: &Cluster) -> bool {
        let Some(agents) = &self.agents else {
            return true;
        };
        agents.iter().any(|pattern| pattern.covers(scope, own))
    }

    fn covers_target(&self, protocol: IpProtocol, target: &Target) -> bool {
        let Some(targets) = &self.targets else {
            return true;
        };
        targets
            .iter()
            .any(|pattern| pattern.matches_by(protocol, target))
    }

    fn covers_target_or_service(&self, protocol: IpProtocol, target: Option<&Target>) -> bool {
        match (target, &self.targets) {
            (Some(target), _) => self.covers_target(protocol, target),
            (None, Some(targets)) => targets.iter().any(|it| it.is_for_services(protocol)),
            (None, None) => true,
        }
    }

    /// Returns the remedy that suggests this grant.
    #[doc(hidden)]
    #[must_use]
    pub fn to_remedy(&self) -> Remedy {
        self.to_remedy_with(&[])
    }

    /// Returns the remedy that suggests this grant, followed by `others`.
    fn to_remedy_with(&self, others: &[Self]) -> Remedy {
        let grants = [self].into_iter().chain(others);
        Remedy::from("to allow it, add to the config of every proxy:")
            .tables("grant", grants.map(Self::entries))
    }

    /// Returns the keys with which a config writes this grant.
    #[doc(hidden)]
    #[must_use]
    pub fn entries(&self) -> Entries {
        let mut entries = vec![("who", strings(&self.who)), ("may", strings(&self.may))];
        if let Some(agents) = &self.agents {
            entries.push(("agents", strings(agents)));
        }
        if let Some(targets) = &self.targets {
            entries.push(("targets", strings(targets)));
        }
        entries
    }
}

impl fmt::Display for Grant {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&Format::Toml.entries(&self.entries()))
    }
}

fn strings<T: fmt::Display>(items: impl IntoIterator<Item = T>) -> serde_json::Value {
    items.into_iter().map(|item| item.to_string()).collect()
}

/// A dial that the proxy's policy does not allow.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct Denied {
    /// The reason in plain text, with the grant to add.
    pub why: String,
    /// The narrowest grant that would allow this dial.
    pub missing: Grant,
}

/// Like [`Denied`], with the cause apart from the remedy.
#[doc(hidden)]
#[derive(Debug)]
pub struct MissingGrant {
    cause: String,
    grant: Grant,
}

impl MissingGrant {
    /// Returns the cause, with the grant as its remedy.
    #[must_use]
    pub fn diagnosis(&self) -> Diagnosis {
        self.diagnosis_with(&[])
    }

    /// Like [`Self::diagnosis`], if `others` must be added together with the grant.
    #[must_use]
    pub fn diagnosis_with(&self, others: &[Grant]) -> Diagnosis {
        Diagnosis::new(self.cause.as_str(), self.grant.to_remedy_with(others))
    }
}

/// The policy of a proxy: its grants, and the default described in this module. The cost of a check does not grow
/// with the grants of other principals.
#[derive(Debug, Clone)]
pub struct Policy {
    own: Cluster,
    grants: Vec<Grant>,
    /// The grants with each permission, by the kind and the name of their principals.
    by_principal: BTreeMap<(Permission, &'static str), GrantIndex>,
    /// The grants with each permission, by their groups.
    by_group: BTreeMap<Permission, GrantIndex>,
    /// The grants with [`Permission::Dial`], by their agents.
    by_agent: GrantIndex,
    /// The same grants, for searches with a pattern of agents. The first search builds it, because dials need none.
    by_overlap: OnceLock<OverlapIndex>,
    has_default_dial: bool,
}

impl Policy {
    /// Creates the policy of a proxy in the cluster `own`.
    #[must_use]
    pub fn new(own: Cluster, grants: Vec<Grant>) -> Self {
        let mut by_principal: BTreeMap<_, GrantIndex> = BTreeMap::new();
        let mut by_group: BTreeMap<_, GrantIndex> = BTreeMap::new();
        let mut by_agent = GrantIndex::default();
        for (position, grant) in grants.iter().enumerate() {
            for may in &grant.may {
                for who in &grant.who {
                    // Also for an empty set, which ends the default too.
                    let index = by_principal.entry((*may, who.kind())).or_default();
                    if let Some(names) = who.names() {
                        index.insert(names, position);
                    }
                    if let Some(groups) = who.groups() {
                        by_group.entry(*may).or_default().insert(groups, position);
                    }
                }
            }
            if grant.may.contains(&Permission::Dial) {
                if grant.agents.is_none() {
                    by_agent.insert_for_all(position);
                }
                for agent in grant.agents.iter().flatten() {
                    by_agent.insert(agent.names(), position);
                }
            }
        }
        let has_default_dial = !by_principal.contains_key(&(Permission::Dial, "ingress"));
        Self {
            own,
            grants,
            by_principal,
            by_group,
            by_agent,
            by_overlap: OnceLock::new(),
            has_default_dial,
        }
    }

    /// With `false`, ingresses need a grant even if no grant names one.
    #[must_use]
    pub fn with_default_dial(mut self, has_default_dial: bool) -> Self {
        self.has_default_dial &= has_default_dial;
        self
    }

    /// Returns the permissions of a principal whose certificate has these attributes. The other methods assume none.
    #[doc(hidden)]
    #[must_use]
    pub fn of<'a>(
        &self,
        principal: &'a Principal,
        attributes: &'a UserAttributes,
    ) -> Permissions<'_, 'a> {
        Permissions::new(self, principal, attributes)
    }

    /// Whether a grant of [`Permission::Dial`] names a group.
    #[doc(hidden)]
    #[must_use]
    pub fn has_dial_grants_for_groups(&self) -> bool {
        self.by_group.contains_key(&Permission::Dial)
    }

    /// Whether the visitors of sites and ports with fixed targets need no grant.
    #[must_use]
    pub fn has_default_dial(&self) -> bool {
        self.has_default_dial
    }

    /// Whether a grant of [`Permission::Dial`] names principals of this [kind](Principal::kind).
    #[doc(hidden)]
    #[must_use]
    pub fn has_dial_grants(&self, kind: &'static str) -> bool {
        self.by_principal.contains_key(&(Permission::Dial, kind))
    }

    /// Checks whether the principal may dial this target of this agent.
    ///
    /// The target is checked as written: names are not resolved and services not looked up. A network
    /// rule therefore covers neither.
    ///
    /// # Errors
    /// Returns [`Denied`] if the policy does not allow the dial.
    pub fn may_dial(
        &self,
        principal: &Principal,
        agent: &AgentRef,
        target: &Target,
    ) -> Result<(), Denied> {
        let local = agent.local_name(&self.own);
        let scope = local
            .as_ref()
            .map_or(DialScope::Cluster(agent), DialScope::Agent);
        self.of(principal, UserAttributes::NONE)
            .find_dial_grant(scope, agent, IpProtocol::Tcp, target)
            .map(drop)
            .map_err(|missing| Denied {
                why: missing.diagnosis().to_string(),
                missing: missing.grant,
            })
    }

    /// Whether the principal has this permission at all. [`Policy::may_dial`] checks for which agents
    /// and targets it has [`Permission::Dial`].
    #[must_use]
    pub fn may(&self, principal: &Principal, may: Permission) -> bool {
        self.of(principal, UserAttributes::NONE).may(may)
    }
}

#[cfg(test)]
mod set_tests;
#[cfg(test)]
mod tests;
