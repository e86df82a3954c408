//! The rights that principals gain or lose through grants and their defaults.

use std::collections::BTreeMap;

use mesh_proto::grant::Permission;

use super::access::{AccessChange, directions};
use crate::ProxySpec;
use crate::Site;
use crate::api::sso::can_match_logins;
use crate::rights::{Patterns, Right, listed, texts};

/// The most rights of a principal with which a changed one is compared, which keeps the cost linear. Beyond that, a
/// plan can list a right that the principal has in both configs.
const COMPARED_RIGHTS_MAX: usize = 64;

pub(super) fn compare(old: &ProxySpec, new: &ProxySpec) -> Vec<AccessChange> {
    let grants = old.grants.iter().chain(&new.grants);
    let patterns = grants.flat_map(|grant| &grant.who);
    let groups = texts(patterns.filter(|who| who.has_groups()));
    // A grant for logins by single sign-on always has an effect, because they have no default rights.
    let has_logins = [old, new].map(|spec| spec.sites.iter().any(Site::is_for_logins));
    let sets = [old, new].map(|spec| spec.sets.members());
    let has_defaults = |who: &String| {
        let members = sets.iter().filter_map(|sets| sets.get(who).copied());
        let members = members.flatten();
        let matches_logins =
            has_logins.contains(&true) && members.chain([who]).any(|it| can_match_logins(it));
        !groups.contains(who) && !matches_logins
    };
    let [old, new] = [old, new].map(|spec| {
        (
            spec.policy().unrestricted_kinds(),
            spec.rights(),
            !spec.read_needs_grant,
        )
    });
    let mut changes = Vec::new();
    for (effect, with, without) in directions(&old, &new) {
        let (defaults, rights, all_read) = with;
        let (other_defaults, other_rights, other_all_read) = without;
        if *all_read && !other_all_read {
            changes.push(effect.of("user:*", "the right \"read\" without a grant"));
        }
        for kind in defaults {
            if !other_defaults.contains(kind) {
                let what = "dial every target of every agent without a grant";
                changes.push(effect.of(format!("{kind}:*"), what));
            }
        }
        let mut by_principal: BTreeMap<&str, Vec<&Right>> = BTreeMap::new();
        for (right, principals) in other_rights {
            for (_, who) in principals {
                by_principal.entry(who.as_str()).or_default().push(right);
            }
        }
        for (right, principals) in rights {
            let unchanged = other_rights.get(right);
            for principal in principals {
                let (kind, who) = principal;
                let has_effect = match right.may {
                    Permission::Dial => !(other_defaults.contains(kind) && has_defaults(who)),
                    // Only users can use the admin API.
                    Permission::Read => *kind == "user" && !(*other_all_read && has_defaults(who)),
                    Permission::Tunnel | Permission::Admin => *kind == "user",
                };
                if !has_effect || unchanged.is_some_and(|all| all.contains(principal)) {
                    continue;
                }
                let whole_kind = format!("{kind}:*");
                let others = [whole_kind.as_str(), who.as_str()].map(|who| by_principal.get(who));
                let mut others = others
                    .into_iter()
                    .flatten()
                    .flatten()
                    .copied()
                    .take(COMPARED_RIGHTS_MAX);
                if let Some(rest) = others.try_fold(right.clone(), subtract) {
                    changes.push(effect.of(who, describe(&rest)));
                }
            }
        }
    }
    changes
}

/// Removes from `right` the patterns that `other` has too. Returns `None` if nothing remains.
fn subtract(mut right: Right, other: &Right) -> Option<Right> {
    if right.may != other.may {
        return Some(right);
    }
    let has_agents = includes(&other.agents, &right.agents);
    let lists = match (has_agents, includes(&other.targets, &right.targets)) {
        (true, true) => return None,
        (true, false) => right.targets.as_mut().zip(other.targets.as_ref()),
        (false, true) => right.agents.as_mut().zip(other.agents.as_ref()),
        (false, false) => None,
    };
    if let Some((own, others)) = lists {
        own.retain(|pattern| !others.contains(pattern));
    }
    Some(right)
}

fn includes(outer: &Patterns, inner: &Patterns) -> bool {
    match (outer, inner) {
        (None, _) => true,
        (Some(_), None) => false,
        (Some(outer), Some(inner)) => inner.is_subset(outer),
    }
}

fn describe(right: &Right) -> String {
    if right.may != Permission::Dial {
        return format!("the right \"{}\"", right.may);
    }
    let targets = right
        .targets
        .as_ref()
        .map_or("every target".to_owned(), listed);
    let agents = right
        .agents
        .as_ref()
        .map_or("every agent".to_owned(), listed);
    format!("dial {targets} of {agents}")
}
