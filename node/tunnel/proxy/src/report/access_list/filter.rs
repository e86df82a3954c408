//! Which rows a query selects.

use mesh_api::admin_api::AccessListQuery;
use mesh_api::sso::{JOB_PREFIX, PERSON_PREFIX};
use mesh_proto::actor::{Actor, GROUP_PREFIX, UserAttributes};
use mesh_proto::grant::{PrincipalPattern, glob_intersection};
use mesh_proto::name::AgentRef;
use mesh_proto::principal::Principal;

use super::Clients;
use crate::report::sites::list::Selection;

/// Represents the principals of all ingresses, whose names differ between hosts.
pub(super) const ANYONE: &str = "anyone";

/// The parsed query.
pub(in crate::report) struct AccessFilter {
    who: Who,
    pub(in crate::report) agent: Option<AgentRef>,
    pub(super) site: Option<Selection>,
}

enum Who {
    All,
    Actor(Actor),
    /// A group, or a name with a star.
    Pattern(PrincipalPattern),
}

impl AccessFilter {
    pub(in crate::report) fn parse(query: &AccessListQuery) -> Result<Self, String> {
        let who = query.who.as_deref().map_or(Ok(Who::All), Who::parse);
        let agent = query.agent.as_deref().map(str::parse::<AgentRef>);
        Ok(Self {
            who: who.map_err(|error| format!("who: {error}"))?,
            agent: agent
                .transpose()
                .map_err(|error| format!("agent: {error}"))?,
            site: query.site.as_deref().map(Selection::parse),
        })
    }

    pub(super) fn actor(&self) -> Option<&Actor> {
        match &self.who {
            Who::Actor(actor) => Some(actor),
            Who::All | Who::Pattern(_) => None,
        }
    }

    pub(super) fn is_pattern_of_users(&self) -> bool {
        matches!(&self.who, Who::Pattern(pattern) if pattern.kind() == "user")
    }

    /// Whether any of these clients can be selected.
    pub(super) fn may_select(&self, clients: Clients<'_>) -> bool {
        let clients = if matches!(clients, Clients::People(..)) {
            Clients::Users
        } else {
            clients
        };
        match &self.who {
            Who::All => true,
            Who::Actor(actor) => clients.may_match(&PrincipalPattern::exactly(&actor.principal)),
            Who::Pattern(pattern) => clients.may_match(pattern),
        }
    }

    /// Whether the rows of `holder`, which is not a set, are selected.
    pub(super) fn selects(&self, holder: &PrincipalPattern) -> bool {
        match &self.who {
            Who::All => true,
            Who::Actor(actor) => holder.includes(&actor.principal, &actor.attributes),
            Who::Pattern(pattern) => {
                let texts = [pattern.to_string(), holder.to_string()];
                // The members of each group are users.
                let is_each_user = texts.iter().any(|it| it == "user:*");
                pattern.kind() == holder.kind()
                    && (is_each_user || glob_intersection(&texts[0], &texts[1]).is_some())
            }
        }
    }
}

impl Who {
    fn parse(text: &str) -> Result<Self, String> {
        let text = if text == ANYONE { "ingress:*" } else { text };
        if text.contains('*') || text.starts_with(GROUP_PREFIX) || !text.contains(':') {
            let pattern = text.parse::<PrincipalPattern>();
            return pattern.map(Self::Pattern).map_err(|it| it.to_string());
        }
        let mut actor = Actor::from_list(text).map_err(|it| it.to_string())?;
        if let Principal::User(name) = &actor.principal
            && [PERSON_PREFIX, JOB_PREFIX]
                .iter()
                .any(|it| name.as_str().starts_with(it))
        {
            actor.attributes = UserAttributes::new(actor.attributes.groups().to_vec(), true);
        }
        Ok(Self::Actor(actor))
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    access_filter,
    [
        "anyone",
        "group:ops",
        "token:ci-*",
        "user:sso-bob,group:ops"
    ],
    |text: &str| {
        let Ok(who) = Who::parse(text) else {
            return;
        };
        let named = match &who {
            Who::Actor(actor) => PrincipalPattern::exactly(&actor.principal),
            Who::Pattern(pattern) => pattern.clone(),
            Who::All => return,
        };
        let filter = AccessFilter {
            who,
            agent: None,
            site: None,
        };
        assert!(filter.selects(&named), "{text:?}");
    }
);
