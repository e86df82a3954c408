//! `[[grant]]`

use std::collections::BTreeSet;
use std::fmt::Display;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use mesh_proto::grant::{AgentPattern, Grant, Permission, PrincipalPattern, TargetPattern};
use mesh_proto::remedy::Remedy;

use super::sets;
use crate::Origin;
use crate::checker::Checker;
use crate::declare::section;
use crate::full_key::{FullKey, key};
use crate::rights::listed;
use crate::setting::Setting;
use crate::values::{parsed, strings, word};

section! {
    GrantSection {
        /// The principals that get the rights.
        who: Vec<PrincipalPattern> => patterns(sets::principal("a principal pattern")).example(r#"["user:alice"]"#).live(),
        /// The rights: any of `read`, `dial`, `tunnel` and `admin`.
        ///
        /// `dial` permits connections to targets. The other rights apply to the admin API, so only users can use them.
        /// `read` shows the status, peers, tunnels, and all agents and streams. `tunnel` changes tunnels. `admin` includes
        /// `read`, and also drains nodes and revokes certificates. These three apply to the whole cluster, so a grant with
        /// `agents` or `targets` cannot give them.
        may: BTreeSet<Permission> => word(Permission::ALL.map(|right| (right.as_str(), right)))
            .list()
            .not_empty()
            .map(BTreeSet::from_iter)
            .shown(|rights| strings(rights))
            .example(r#"["dial"]"#)
            .live(),
        /// The agents whose targets the principals may dial.
        agents: Option<Vec<AgentPattern>> => patterns(sets::agent())
            .optional()
            .if_absent("every agent")
            .example(r#"["db-*"]"#)
            .hint("or leave it out for every agent")
            .live(),
        /// The targets that the principals may dial.
        targets: Option<Vec<TargetPattern>> => patterns(parsed::<TargetPattern>("a target pattern", |error| error.rule))
            .optional()
            .if_absent("every target")
            .example(r#"["service:web"]"#)
            .hint("or leave it out for every target")
            .live(),
    }
}

impl GrantSection {
    pub(super) fn validate(self, check: &mut Checker<'_>, table: &FullKey) -> Option<Grant> {
        let may = self.may?;
        for key in [key!(table as grant, agents), key!(table as grant, targets)] {
            if check.is_set(&key) && !may.contains(&Permission::Dial) {
                let what = "restricts dials, and this grant does not give \"dial\"";
                check.error(&key, what, "remove it, or add \"dial\" to may");
            }
        }
        let who = self.who?;
        let user_rights: Vec<String> = may
            .iter()
            .filter(|right| **right != Permission::Dial)
            .map(|right| format!("\"{right}\""))
            .collect();
        if !user_rights.is_empty()
            && !who.is_empty()
            && !who.iter().any(|pattern| pattern.kind() == "user")
        {
            let rights = user_rights.join(", ");
            let warning = format!("only users can use {rights}, and this grant names no user");
            check.warn(&key!(table as grant, who), &warning);
        }
        let grant = Grant {
            who,
            may,
            agents: self.agents?,
            targets: self.targets?,
        };
        // A source that accepts such a grant must still be able to change its followers.
        if !check.is_from_snapshot(&key!(table as grant, may)) {
            check_limits(check, table, &grant)?;
        }
        Some(grant)
    }
}

/// Rejects a grant whose `agents` or `targets` seem to limit a right that applies to the whole cluster.
fn check_limits(check: &mut Checker<'_>, table: &FullKey, grant: &Grant) -> Option<()> {
    let mut unlimited = grant.may.clone();
    let has_dial = unlimited.remove(&Permission::Dial);
    let has_limits = grant.agents.is_some() || grant.targets.is_some();
    if !has_dial || !has_limits || unlimited.is_empty() {
        return Some(());
    }
    let rights = listed(unlimited.iter().map(|right| format!("\"{right}\"")));
    let for_dials = Grant {
        may: [Permission::Dial].into(),
        ..grant.clone()
    };
    let for_cluster = Grant {
        who: grant.who.clone(),
        may: unlimited,
        agents: None,
        targets: None,
    };
    check.reject(
        &key!(table as grant, may),
        format!(
            "gives {rights} for the whole cluster, because agents and targets limit only \"dial\""
        ),
        Remedy::from(
            "if you intend that, remove this grant, and add to the config of every proxy:",
        )
        .tables("grant", [for_dials.entries(), for_cluster.entries()]),
    )
}

/// The places of the grants of a loaded config.
#[derive(Debug, Clone, Default)]
pub struct GrantOrigins(Arc<[(u64, Origin)]>);

impl GrantOrigins {
    pub(super) fn new(check: &Checker<'_>, grants: &[Grant]) -> Self {
        let origins = grants.iter().enumerate().map(|(index, grant)| {
            let table = key!(grant[index]);
            let mut origin = check.origin(&table);
            // Variables and flags that set single keys write no table.
            if origin == Origin::Default {
                origin = check.origin(&key!(table as grant, who));
            }
            (fingerprint(grant), origin)
        });
        Self(origins.collect())
    }

    /// Returns the place of the grant at `position`, unless a program has put another grant there.
    pub fn of(&self, position: usize, grant: &Grant) -> Option<&Origin> {
        let (loaded, origin) = self.0.get(position)?;
        (*loaded == fingerprint(grant)).then_some(origin)
    }
}

fn fingerprint(grant: &Grant) -> u64 {
    let mut hasher = DefaultHasher::new();
    grant.to_string().hash(&mut hasher);
    hasher.finish()
}

/// An empty list is valid, because an error would keep the last removed entry in force.
pub(super) fn patterns<T: Display + 'static>(entry: Setting<T>) -> Setting<Vec<T>> {
    pattern_list(entry)
        .and_then(|check, key, patterns| {
            if patterns.is_empty() {
                check.warn(key, "is empty, so it matches nothing");
            }
            Some(patterns)
        })
        .shown(|patterns| strings(patterns))
}

pub(super) fn pattern_list<T: 'static>(entry: Setting<T>) -> Setting<Vec<T>> {
    let remedy = "use sets, patterns with a star, networks and port ranges, or several grants";
    entry.list().at_most(256, remedy)
}
