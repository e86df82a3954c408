//! Compares a dial with each grant of its principal, for explanations.

use std::collections::BTreeSet;

use super::{DialScope, Grant, Permission, Permissions, Policy};
use crate::actor::UserAttributes;
use crate::principal::Principal;
use crate::target::{IpProtocol, Target};

/// How a grant of [`Permission::Dial`] that applies to a principal relates to one dial.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GrantReview<'a> {
    /// The position among the grants of the policy.
    pub position: usize,
    /// The grant.
    pub grant: &'a Grant,
    /// The entry of `who` that matches: `user:alice`, or `dev-* in @developers`.
    pub who: String,
    /// The entry of `agents` that matches, in the same form.
    pub agent: Option<String>,
    /// Whether `agents` is absent or covers the agent.
    pub covers_agent: bool,
    /// Whether `targets` is absent or covers the target.
    pub covers_target: bool,
}

impl Policy {
    /// Returns the positions of the principal's grants of [`Permission::Dial`].
    #[must_use]
    pub fn dial_grants(&self, principal: &Principal) -> BTreeSet<usize> {
        self.of(principal, UserAttributes::NONE).dial_grants()
    }
}

impl<'p> Permissions<'p, '_> {
    /// See [`Policy::dial_grants`].
    #[must_use]
    pub fn dial_grants(&self) -> BTreeSet<usize> {
        self.grants_with(Permission::Dial)
            .flatten()
            .copied()
            .collect()
    }

    /// Compares a dial with the grant at `position`. Returns `None` if that does not apply to the principal.
    #[must_use]
    pub fn review(
        &self,
        position: usize,
        scope: DialScope<'_>,
        protocol: IpProtocol,
        target: &Target,
    ) -> Option<GrantReview<'p>> {
        let (grant, own) = (self.policy.grants.get(position)?, &self.policy.own);
        let mut agents = grant.agents.iter().flatten();
        Some(GrantReview {
            position,
            grant,
            who: grant
                .who
                .iter()
                .find_map(|who| who.describe_match(self.principal, self.attributes))?,
            agent: agents.find_map(|agent| agent.describe_match(scope, own)),
            covers_agent: grant.covers_agent(scope, own),
            covers_target: grant.covers_target(protocol, target),
        })
    }
}
