//! `--group`, and the names of users that single sign-on reserves.

use std::collections::BTreeSet;

use certs::{Identity, Kind, Terms};
use clap::Args;
use mesh_api::sso::{JOB_PREFIX, PERSON_PREFIX};
use mesh_proto::name::{USER_GROUPS_MAX, UserGroup};

use super::usage;
use crate::terminal::error::CliError;
use crate::terminal::print::remark;

#[derive(Debug, Args)]
pub(super) struct GroupArgs {
    /// A group of the user, which grants name as group:NAME; may be repeated. Renewals keep the groups.
    #[arg(long = "group", value_name = "NAME", value_delimiter = ',')]
    groups: Vec<UserGroup>,
}

impl GroupArgs {
    pub(super) fn add_to(&self, terms: Terms) -> Result<Terms, CliError> {
        let groups: BTreeSet<UserGroup> = self.groups.iter().cloned().collect();
        if groups.len() > USER_GROUPS_MAX {
            return Err(usage(format!(
                "--group: a user can have {USER_GROUPS_MAX} groups, and these are {}: leave some out",
                groups.len()
            )));
        }
        Ok(terms.with_groups(groups.into_iter().collect()))
    }

    /// Rejects groups for anything but a user. An enrolment file has no `kind`.
    pub(super) fn check_holder(&self, kind: Option<Kind>) -> Result<(), CliError> {
        if self.groups.is_empty() || kind == Some(Kind::User) {
            return Ok(());
        }
        Err(usage("only users have groups: remove --group"))
    }
}

/// Warns if single sign-on could give the name of this user to someone else.
pub(super) fn warn_of_reserved_name(identity: &Identity) {
    let name = identity.name.as_str();
    let prefix = [PERSON_PREFIX, JOB_PREFIX]
        .into_iter()
        .find(|it| name.starts_with(it));
    if let Some(prefix) = prefix.filter(|_| identity.kind == Kind::User) {
        remark(&format!(
            "warning: single sign-on gives names that begin with \"{prefix}\", so a login could get the grants of user:{name}; \
             if this cluster uses it, choose another name\n"
        ));
    }
}
