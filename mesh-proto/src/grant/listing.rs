//! Lists what grants cover, with the comparisons that decide dials.

use super::glob::{glob_matches, glob_matches_in_label, globs_overlap};
use super::overlap::OverlapIndex;
use super::{DialScope, Grant, Permission, Policy};
use crate::actor::UserAttributes;
use crate::name::Cluster;
use crate::principal::Principal;
use crate::target::{IpProtocol, Target, TargetRange};

/// Represents the agents or the targets of a grant that does not restrict them. It is not a valid name.
const UNRESTRICTED: &str = "(any)";

/// For more principals, the searches in the index cost more than they save.
const SEARCHED_PRINCIPALS_MAX: usize = 256;

/// The agents that the clients of a listener can request.
#[doc(hidden)]
#[derive(Debug, Clone, Copy)]
pub enum OfferedAgents<'a> {
    Any,
    One(DialScope<'a>),
    /// The agents of the own cluster that match this pattern.
    Matching(&'a str),
}

/// The targets that the clients of a listener can request.
#[doc(hidden)]
#[derive(Debug, Clone, Copy)]
pub enum OfferedTargets<'a> {
    Any,
    AnyTcp,
    One(&'a Target),
    Range(&'a TargetRange),
    /// A pattern such as `service:app-*`.
    Services(&'a str),
}

impl Policy {
    /// Returns the grants of [`Permission::Dial`] that may let one of `principals` reach one of `agents`, with their
    /// positions. Like a dial, it takes the shorter list: that of the principals, or that of the agents.
    #[doc(hidden)]
    #[must_use]
    pub fn dial_grants_for(
        &self,
        principals: Option<&[Principal]>,
        agents: OfferedAgents<'_>,
    ) -> Vec<(usize, &Grant)> {
        let mut choices: Vec<Vec<&[usize]>> = Vec::new();
        let principals = principals.filter(|all| all.len() <= SEARCHED_PRINCIPALS_MAX);
        let permissions = principals
            .into_iter()
            .flatten()
            .map(|it| self.of(it, UserAttributes::NONE));
        let permissions = Vec::from_iter(permissions);
        if principals.is_some() {
            choices.push(
                permissions
                    .iter()
                    .flat_map(|it| it.grants_with(Permission::Dial))
                    .collect(),
            );
        }
        let count = |lists: &Vec<&[usize]>| lists.iter().map(|list| list.len()).sum::<usize>();
        match agents {
            OfferedAgents::Any => {}
            OfferedAgents::One(scope) => {
                let names = scope.spellings(&self.own);
                let lists = names.iter().flat_map(|name| self.by_agent.matching(name));
                choices.push(lists.collect());
            }
            OfferedAgents::Matching(pattern) => {
                let index = self
                    .by_overlap
                    .get_or_init(|| OverlapIndex::new(&self.grants, &self.own));
                let pattern = own_label(pattern, &self.own).unwrap_or(pattern);
                // A longer search would cost more than the comparisons that it can save.
                let steps_max = choices.first().map_or(self.grants.len(), count);
                choices.extend(index.overlapping(pattern, steps_max));
            }
        }
        let shortest = choices.into_iter().min_by_key(count);
        let Some(lists) = shortest else {
            let all = self.grants.iter().enumerate();
            return Vec::from_iter(all.filter(|(_, it)| it.may.contains(&Permission::Dial)));
        };
        let mut positions = lists.concat();
        if lists.len() > 1 {
            positions.sort();
            positions.dedup();
        }
        Vec::from_iter(
            positions
                .into_iter()
                .filter_map(|it| Some((it, self.grants.get(it)?))),
        )
    }
}

impl Grant {
    /// Returns the names and patterns of the offered agents that the grant covers, at a proxy of the cluster `own`.
    #[doc(hidden)]
    #[must_use]
    pub fn agents_among(&self, offered: OfferedAgents<'_>, own: &Cluster) -> Vec<String> {
        let globs = self
            .agents
            .iter()
            .flatten()
            .flat_map(|it| it.names().globs());
        let globs = globs.map(|glob| short_name(glob, own));
        match (offered, &self.agents) {
            (OfferedAgents::One(scope), _) if !self.covers_agent(scope, own) => Vec::new(),
            (OfferedAgents::One(DialScope::Agent(name)), _) => vec![name.to_string()],
            (OfferedAgents::One(DialScope::Cluster(name)), _) => vec![name.to_string()],
            (OfferedAgents::Any, None) => vec![UNRESTRICTED.to_owned()],
            (OfferedAgents::Any, Some(_)) => globs.map(str::to_owned).collect(),
            (OfferedAgents::Matching(pattern), None) => vec![short_name(pattern, own).to_owned()],
            (OfferedAgents::Matching(pattern), Some(_)) => {
                let pattern = own_label(pattern, own).unwrap_or(pattern);
                globs
                    .filter_map(|glob| glob_intersection(pattern, own_label(glob, own)?))
                    .collect()
            }
        }
    }

    /// Returns the names and patterns of the offered targets that the grant covers.
    #[doc(hidden)]
    #[must_use]
    pub fn targets_among(&self, offered: OfferedTargets<'_>) -> Vec<String> {
        let patterns = self.targets.iter().flatten();
        match (offered, &self.targets) {
            (OfferedTargets::One(target), _) => match self.covers_target(IpProtocol::Tcp, target) {
                true => vec![target.to_string()],
                false => Vec::new(),
            },
            (OfferedTargets::Range(range), _) => {
                let all = (0..range.count()).map(|offset| range.at(offset));
                let covered = all.filter(|it| self.covers_target(it.protocol, &it.target));
                match covered.clone().count() == usize::from(range.count()) {
                    true => vec![range.to_string()],
                    false => covered.map(|it| it.to_string()).collect(),
                }
            }
            (OfferedTargets::Any | OfferedTargets::AnyTcp, None) => vec![UNRESTRICTED.to_owned()],
            (OfferedTargets::Any, Some(_)) => patterns.map(ToString::to_string).collect(),
            (OfferedTargets::AnyTcp, Some(_)) => patterns
                .map(ToString::to_string)
                .filter(|it| IpProtocol::split(it).0 == IpProtocol::Tcp)
                .collect(),
            (OfferedTargets::Services(pattern), None) => vec![pattern.to_owned()],
            (OfferedTargets::Services(pattern), Some(_)) => patterns
                .filter(|it| it.is_for_services(IpProtocol::Tcp))
                .filter_map(|it| glob_intersection(pattern, &it.to_string()))
                .collect(),
        }
    }
}

/// Describes the texts that match both patterns, if there are any: by the narrower one, or as `a* & *b`.
#[must_use]
pub fn glob_intersection(one: &str, other: &str) -> Option<String> {
    // A pattern includes another one if it matches that one's text, with the star as a character.
    if glob_matches(one, other) {
        Some(other.to_owned())
    } else if glob_matches(other, one) {
        Some(one.to_owned())
    } else {
        globs_overlap(one, other).then(|| format!("{one} & {other}"))
    }
}

/// Removes the cluster from a pattern for agents of the cluster `own`.
fn short_name<'a>(glob: &'a str, own: &Cluster) -> &'a str {
    let parts = glob.split_once('.');
    parts
        .filter(|it| it.1 == own.as_str())
        .map_or(glob, |it| it.0)
}

/// Returns the first label of a pattern that covers agents of the cluster `own`. Its star can be in the cluster's name.
pub(super) fn own_label<'a>(glob: &'a str, own: &Cluster) -> Option<&'a str> {
    match glob.split_once('.') {
        Some((label, cluster)) => glob_matches_in_label(cluster, own.as_str()).then_some(label),
        None => Some(glob),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::name::NodeName;

    #[test]
    fn a_pattern_lists_the_agents_that_a_dial_reaches() {
        let own: Cluster = "example.com".parse().unwrap();
        let agent: NodeName = "web-1".parse().unwrap();
        for (granted, is_covered) in [
            ("web-1", true),
            ("web-1.example.com", true),
            ("web-1.*.com", true),
            ("web-1.example.*", true),
            ("web-1.*.org", false),
            ("web-1.*.example.com", false),
            ("db.*.com", false),
        ] {
            let grant = Grant {
                who: Vec::new(),
                may: [Permission::Dial].into(),
                agents: Some(vec![granted.parse().unwrap()]),
                targets: None,
            };
            for offered in [
                OfferedAgents::One(DialScope::Agent(&agent)),
                OfferedAgents::Matching("web-*"),
                OfferedAgents::Matching("web-*.example.com"),
                OfferedAgents::Matching("web-1.*.com"),
            ] {
                let expected = Vec::from_iter(is_covered.then_some("web-1"));
                assert_eq!(
                    grant.agents_among(offered, &own),
                    expected,
                    "{granted} {offered:?}"
                );
            }
        }
    }
}
