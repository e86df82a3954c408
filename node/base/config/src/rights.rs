//! The grants of a proxy in a form that does not depend on their order, nor on how principals are grouped.

use std::collections::{BTreeMap, BTreeSet};

use mesh_proto::grant::{Permission, Policy};

use super::ProxySpec;

/// Patterns as they are written, with sets as `@name`. `None` matches everything.
pub(super) type Patterns = Option<BTreeSet<String>>;

/// One permission of a grant, with its scope.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Right {
    pub(super) may: Permission,
    pub(super) agents: Patterns,
    pub(super) targets: Patterns,
}

impl Right {
    /// Whether it permits nothing.
    pub(super) fn is_empty(&self) -> bool {
        let mut lists = self.agents.iter().chain(&self.targets);
        lists.any(BTreeSet::is_empty)
    }
}

impl ProxySpec {
    /// Returns the policy that follows from the grants.
    pub fn policy(&self) -> Policy {
        Policy::new(self.common.cluster.clone(), self.grants.clone())
            .with_default_dial(!self.dial_needs_grant)
    }

    /// Returns the kinds of principals that no grant of `dial` names, unless `dial_needs_grant` is set. Proxies compare
    /// this list, so it must stay the same for the same config.
    pub(super) fn kinds_without_grants(&self) -> Vec<&'static str> {
        let policy = self.policy();
        let mut kinds = vec!["user", "token", "ingress"];
        kinds.retain(|kind| !self.dial_needs_grant && !policy.has_dial_grants(kind));
        kinds
    }

    /// Returns the principals of each right, each as its kind and its pattern.
    pub(super) fn rights(&self) -> BTreeMap<Right, BTreeSet<(&'static str, String)>> {
        let mut rights: BTreeMap<Right, BTreeSet<_>> = BTreeMap::new();
        for grant in &self.grants {
            for &may in &grant.may {
                let is_dial = may == Permission::Dial;
                let right = Right {
                    may,
                    agents: grant.agents.as_deref().filter(|_| is_dial).map(texts),
                    targets: grant.targets.as_deref().filter(|_| is_dial).map(texts),
                };
                let who = grant.who.iter().map(|who| (who.kind(), who.to_string()));
                rights.entry(right).or_default().extend(who);
            }
        }
        rights.retain(|right, who| !right.is_empty() && !who.is_empty());
        rights
    }
}

/// Returns the distinct texts of `items`.
pub(super) fn texts<T: ToString>(items: impl IntoIterator<Item = T>) -> BTreeSet<String> {
    items.into_iter().map(|item| item.to_string()).collect()
}

/// Returns the distinct texts of `items`, sorted and separated by commas.
pub(super) fn listed<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    Vec::from_iter(texts(items)).join(", ")
}
