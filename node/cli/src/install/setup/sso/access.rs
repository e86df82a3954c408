//! The existing grants that apply to logins.

use std::collections::BTreeSet;

use mesh_api::sso::{PERSON_PREFIX, can_match_logins};
use mesh_config::ProxySpec;
use mesh_link::observe::problems::listed;
use mesh_proto::actor::UserAttributes;
use mesh_proto::grant::{Grant, Permission};
use mesh_proto::principal::Principal;

use super::SsoArgs;
use crate::install::setup::plan::Plan;
use crate::terminal::error::{CliError, failed};
use crate::terminal::program;

/// Explains the rights of each group, and prints the command that gives access to a group without any.
pub(super) fn explain_groups(
    plan: &mut Plan,
    spec: &ProxySpec,
    args: &SsoArgs,
) -> Result<(), CliError> {
    let policy = spec.policy();
    let person = Principal::User(format!("{PERSON_PREFIX}x").parse().map_err(failed)?);
    for group in BTreeSet::from_iter(args.group.iter().map(|it| &it.name)) {
        let attributes = UserAttributes::new(vec![group.clone()], true);
        let permissions = policy.of(&person, &attributes);
        let has_right = |right: &Permission| match right {
            Permission::Dial => permissions.dial_grants().into_iter().any(|position| {
                spec.grants
                    .get(position)
                    .is_some_and(|grant| gives(grant, *right))
            }),
            Permission::Read | Permission::Tunnel | Permission::Admin => permissions.may(*right),
        };
        let rights = Vec::from_iter(Permission::ALL.into_iter().filter(has_right));
        plan.next += &match listed(&rights) {
            Some(rights) => format!(
                "group:{group} keeps the grants that apply to it, with these rights: {rights}.\n"
            ),
            None => format!("group:{group} has no rights until a grant names it.\n"),
        };
        if !rights.contains(&Permission::Dial) {
            plan.next += &format!(
                "To let it reach a service, run `{} setup user group:{group} --agent AGENT --target service:NAME`.\n",
                program::name()
            );
        }
    }
    Ok(())
}

/// A grant of `dial` with an empty list only ends the default right.
fn gives(grant: &Grant, right: Permission) -> bool {
    let is_empty = grant.agents.as_ref().is_some_and(Vec::is_empty)
        || grant.targets.as_ref().is_some_and(Vec::is_empty);
    grant.may.contains(&right) && !(right == Permission::Dial && is_empty)
}

/// Returns a warning for each pattern whose rights the new users would inherit.
pub(super) fn matching_patterns(spec: &ProxySpec) -> Vec<String> {
    let mut warnings = Vec::new();
    for right in Permission::ALL {
        let all = patterns(spec, |grant| gives(grant, right));
        let matching = Vec::from_iter(all.iter().filter(|it| can_match_logins(it)));
        warnings.extend(listed(&matching).map(|matching| {
            format!(
                "grants of \"{right}\" also apply to the people and jobs whose names match {matching}: replace these \
                 patterns unless you intend that"
            )
        }));
    }
    warnings
}

/// The patterns in `who` of some grants, with the members of sets in their place.
fn patterns(spec: &ProxySpec, selects: impl Fn(&Grant) -> bool) -> BTreeSet<String> {
    let grants = spec.grants.iter().filter(|grant| selects(grant));
    let written: BTreeSet<String> = grants
        .flat_map(|grant| grant.who.iter().map(ToString::to_string))
        .collect();
    let sets = spec.sets.members();
    let members = |pattern: String| match sets.get(&pattern) {
        Some(members) => members.iter().cloned().collect(),
        None => vec![pattern],
    };
    written.into_iter().flat_map(members).collect()
}
