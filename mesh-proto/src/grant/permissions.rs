//! Decides what one principal may do.

use std::collections::BTreeSet;

use super::{
    AgentPattern, DialScope, Grant, MissingGrant, Permission, Policy, PrincipalPattern,
    TargetPattern,
};
use crate::actor::UserAttributes;
use crate::name::AgentRef;
use crate::principal::Principal;
use crate::target::{IpProtocol, Target};

/// Up to this many grants of a principal are compared one by one, which is cheaper than a search by agent.
pub(super) const SCANNED_GRANTS_MAX: usize = 8;

/// The permissions that a policy gives to one principal, by its name and by its groups.
#[derive(Debug, Clone, Copy)]
pub struct Permissions<'p, 'a> {
    pub(super) policy: &'p Policy,
    pub(super) principal: &'a Principal,
    pub(super) attributes: &'a UserAttributes,
    has_default: bool,
}

impl<'p, 'a> Permissions<'p, 'a> {
    pub(super) fn new(
        policy: &'p Policy,
        principal: &'a Principal,
        attributes: &'a UserAttributes,
    ) -> Self {
        let is_user = matches!(principal, Principal::User(_));
        let is_ingress = matches!(principal, Principal::Ingress(_));
        Self {
            policy,
            principal,
            attributes: if is_user {
                attributes
            } else {
                UserAttributes::NONE
            },
            has_default: policy.has_default_dial && is_ingress && !attributes.chooses_target(),
        }
    }

    /// See [`Policy::may`].
    #[must_use]
    pub fn may(&self, may: Permission) -> bool {
        let is_implied = may == Permission::Read
            && matches!(self.principal, Principal::User(_))
            && self.may(Permission::Admin);
        let is_default = may == Permission::Dial && self.has_default;
        is_implied || is_default || self.grants_with(may).next().is_some()
    }

    /// Whether the principal may dial any target in `scope`.
    #[must_use]
    pub fn may_dial_any(&self, scope: DialScope<'_>) -> bool {
        let has_targets = |grant: &Grant| grant.targets.as_ref().is_none_or(|all| !all.is_empty());
        self.has_default || self.find_grant(scope, &has_targets).is_some()
    }

    /// Whether the principal may dial `target` in `scope` or, without a target, any service there.
    #[must_use]
    pub fn may_dial_in(
        &self,
        scope: DialScope<'_>,
        protocol: IpProtocol,
        target: Option<&Target>,
    ) -> bool {
        let accepts = |grant: &Grant| grant.covers_target_or_service(protocol, target);
        self.has_default || self.find_grant(scope, &accepts).is_some()
    }

    /// Like [`Self::may_dial_in`], for any agent that matches `agents`, or for any at all. Clusters in patterns are
    /// ignored, so only the result `false` is certain.
    #[must_use]
    pub fn may_dial_among(
        &self,
        agents: Option<&AgentPattern>,
        protocol: IpProtocol,
        target: Option<&Target>,
    ) -> bool {
        let overlaps = |own: &AgentPattern| agents.is_none_or(|agents| own.may_overlap(agents));
        let positions = self.grants_with(Permission::Dial).flatten();
        let mut grants = positions.filter_map(|position| self.policy.grants.get(*position));
        self.has_default
            || grants.any(|grant| {
                grant.covers_target_or_service(protocol, target)
                    && (grant.agents.as_ref()).is_none_or(|all| all.iter().any(overlaps))
            })
    }

    /// Returns the position of a grant that allows the dial, or `None` if the default does. `scope` is the agent or
    /// cluster to which the written name `agent` refers.
    ///
    /// # Errors
    /// Returns the narrowest grant that would allow the dial.
    pub fn find_dial_grant(
        &self,
        scope: DialScope<'_>,
        agent: &AgentRef,
        protocol: IpProtocol,
        target: &Target,
    ) -> Result<Option<usize>, MissingGrant> {
        if self.has_default {
            return Ok(None);
        }
        if let Some(position) =
            self.find_grant(scope, &|grant| grant.covers_target(protocol, target))
        {
            return Ok(Some(position));
        }
        let policy = self.policy;
        let principal = self.principal;
        let because = if self.may(Permission::Dial) {
            let hint = match target {
                _ if protocol == IpProtocol::Udp => " (only udp: rules cover UDP)",
                Target::Host { .. } => " (network rules do not cover names)",
                Target::Service(_) => " (only service: rules cover a service)",
                Target::Address(_) | Target::Unix(_) => "",
            };
            format!("no grant for {principal} covers that{hint}")
        } else if matches!(principal, Principal::Ingress(_)) && policy.has_default_dial {
            "a client that chooses its target needs a grant".to_owned()
        } else {
            "no grant of \"dial\" names it".to_owned()
        };
        let agents = vec![AgentPattern::from_scope(scope)];
        let grant = Grant {
            who: vec![PrincipalPattern::exactly(principal)],
            may: BTreeSet::from([Permission::Dial]),
            // A cluster directly below the own one has a name like an agent's: no pattern covers it.
            agents: Some(agents)
                .filter(|agents| agents.iter().any(|agent| agent.covers(scope, &policy.own))),
            targets: Some(vec![TargetPattern::exactly_by(protocol, target)]),
        };
        let (who, target) = (self.attributes.describe(principal), protocol.to(target));
        let cause = format!("{who} may not dial {target} of {agent}: {because}");
        Err(MissingGrant { cause, grant })
    }

    /// Whether the grants cover a service even if `target` is only its alias `NAME-PORT`.
    ///
    /// A pattern such as `service:db-*` matches `db-5432`, but does not show that it leads to `db`. A grant must therefore
    /// have that alias in full, or cover the name without the port too.
    #[doc(hidden)]
    #[must_use]
    pub fn covers_alias(
        &self,
        scope: DialScope<'_>,
        protocol: IpProtocol,
        target: &Target,
    ) -> bool {
        let Target::Service(name) = target else {
            return true;
        };
        let is_covered = |plain| self.may_dial_in(scope, protocol, Some(&Target::Service(plain)));
        if name.without_port().all(is_covered) {
            return true;
        }
        let exact = TargetPattern::exactly_by(protocol, target);
        let has_alias = |grant: &Grant| grant.targets.iter().flatten().any(|own| *own == exact);
        self.find_grant(scope, &has_alias).is_some()
    }

    /// Returns lists with the positions of the grants that give the principal this permission. None is empty.
    pub(super) fn grants_with(&self, may: Permission) -> impl Iterator<Item = &[usize]> {
        let by_name = self.policy.by_principal.get(&(may, self.principal.kind()));
        let by_name = by_name.map(|index| (index, self.principal.name()));
        let by_group = self.policy.by_group.get(&may);
        let groups = self.attributes.groups().iter();
        let by_group = groups.filter_map(move |group| Some((by_group?, group.as_str())));
        let searches = by_name.into_iter().chain(by_group);
        searches.flat_map(|(index, name)| index.matching(name))
    }

    /// Finds a grant to dial `scope` whose targets `accepts`.
    fn find_grant(&self, scope: DialScope<'_>, accepts: &dyn Fn(&Grant) -> bool) -> Option<usize> {
        let is_named = |who: &PrincipalPattern| who.includes(self.principal, self.attributes);
        self.find_candidate(scope, |grant| {
            grant.may.contains(&Permission::Dial)
                && grant.who.iter().any(is_named)
                && grant.covers_agent(scope, &self.policy.own)
                && accepts(grant)
        })
    }

    /// Finds a grant that `allows` accepts among the principal's grants or, if those are fewer, the agent's grants.
    pub(super) fn find_candidate(
        &self,
        scope: DialScope<'_>,
        mut allows: impl FnMut(&Grant) -> bool,
    ) -> Option<usize> {
        let policy = self.policy;
        let allows = |position: &usize| policy.grants.get(*position).is_some_and(&mut allows);
        let of_principal = || self.grants_with(Permission::Dial);
        let count: usize = of_principal().map(<[_]>::len).sum();
        if count > SCANNED_GRANTS_MAX {
            let names = scope.spellings(&policy.own);
            let of_agent = || names.iter().flat_map(|name| policy.by_agent.matching(name));
            if of_agent().map(<[_]>::len).sum::<usize>() < count {
                return of_agent().flatten().copied().find(allows);
            }
        }
        of_principal().flatten().copied().find(allows)
    }

    /// Whether the principal may dial without a grant.
    #[must_use]
    pub fn has_default(&self) -> bool {
        self.has_default
    }
}
