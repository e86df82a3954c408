//! `mesh setup user group:NAME`: the grant of a group. Its members get their certificates in other ways.

use mesh_api::sso::PERSON_PREFIX;
use mesh_proto::actor::UserAttributes;
use mesh_proto::name::UserGroup;
use mesh_proto::principal::Principal;
use mesh_proto::remedy::Remedy;

use super::{UserArgs, dials, remaining_grant};
use crate::install::setup::execute::execute;
use crate::install::setup::host::Host;
use crate::install::setup::node::{Proxy, grant, stage};
use crate::install::setup::plan::Content;
use crate::operate::checks::Finding;
use crate::terminal::error::{CliError, failed};

/// The shared file with the group's grant.
pub(super) fn file_name(group: &UserGroup) -> String {
    format!("group-{group}.toml")
}

pub(super) fn run(args: &UserArgs, group: &UserGroup, host: &Host) -> Result<(), CliError> {
    let change = &args.change;
    let (proxy, mut plan) =
        Proxy::require(host, change.name.as_ref(), &file_name(group), change.remove)?;
    let who = format!("group:{group}");
    // The checks need a user, so this one represents any member.
    let member = Principal::User(format!("{PERSON_PREFIX}member").parse().map_err(failed)?);
    let attributes = UserAttributes::new(vec![group.clone()], true);
    if let Some(error) = remaining_grant(&proxy, &who).filter(|_| change.remove) {
        plan.warnings.push(error);
    } else if !proxy
        .spec
        .policy()
        .of(&member, &attributes)
        .dial_grants()
        .is_empty()
    {
        plan.warnings.push(Finding::warning(
            "grant",
            format!("other grants also apply to {who}"),
            Remedy::default()
                .command_with("access", &[&format!("group:{group}")])
                .then(" names them"),
        ));
    }
    if change.remove {
        stage(&mut plan, &proxy.file, "")?;
        plan.remove(proxy.file, Content::Config);
        plan.mark_as_removal(&format!("the grant of {who}"));
    } else {
        let text = grant(&who, &args.agent, &args.target);
        stage(&mut plan, &proxy.file, &text)?;
        plan.file(proxy.file, &text, Content::Config, host.config_owner);
        plan.checks = dials(args, &format!("{member},{who},sso"));
    }
    execute(plan, host, &change.host)
}
