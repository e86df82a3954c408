//! The rights that principals gain or lose through grants and the default.

use std::collections::BTreeMap;

use mesh_proto::grant::Permission;

use super::access::{AccessChange, directions};
use crate::ProxySpec;
use crate::rights::{Patterns, Right, listed};

/// The most rights of a principal with which a changed one is compared, which keeps the cost linear. Beyond that, a
/// plan can list a right that the principal has in both configs.
const COMPARED_RIGHTS_MAX: usize = 64;

pub(super) fn compare(old: &ProxySpec, new: &ProxySpec) -> Vec<AccessChange> {
    let [old, new] = [old, new].map(|spec| (spec.policy().has_default_dial(), spec.rights()));
    let mut changes = Vec::new();
    for (effect, with, without) in directions(&old, &new) {
        let (has_default, rights) = with;
        let (other_has_default, other_rights) = without;
        if *has_default && !other_has_default {
            let what = "dial the fixed targets of sites and ports without a grant";
            changes.push(effect.of("ingress:*", what));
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
                // Only users can use the admin API.
                let has_effect = right.may == Permission::Dial || *kind == "user";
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
