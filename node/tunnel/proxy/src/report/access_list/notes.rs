//! What the rows do not show. Equal notes of several proxies become one.

use mesh_api::admin_api::{AccessNote, EntranceKind};
use mesh_config::{Site, SsoEntry};
use mesh_io::message::list_first;
use mesh_proto::actor::GROUP_PREFIX;
use mesh_proto::principal::Principal;

use super::Listing;

/// The most denied principals that a note names.
const NAMES_MAX: usize = 10;

impl Listing<'_> {
    pub(super) fn notes(&self) -> Vec<AccessNote> {
        let mut notes = Vec::new();
        let mut add = |applies: bool, kind: &str, text: &str| {
            notes.extend(applies.then(|| AccessNote {
                kind: kind.to_owned(),
                text: text.to_owned(),
            }));
        };
        let (paths, settings) = (|| self.rows.keys(), &self.proxy.settings);
        let needs = |name: &str| paths().any(|path| path.needs.iter().any(|it| it == name));
        add(
            paths().any(|it| !it.agent.is_empty()),
            "agents",
            "each agent also decides which targets it offers; `mesh explain` tests one",
        );
        add(
            needs("users") || paths().any(|it| it.kind == EntranceKind::Certificate),
            "certificates",
            "a proxy does not know who has a certificate that is valid and not revoked",
        );
        add(
            needs("client_ca"),
            "client_ca",
            "a proxy does not know who has a certificate from a client_ca",
        );
        add(
            needs("forward_auth"),
            "forward_auth",
            "a proxy does not know whom the login service of forward_auth accepts",
        );
        add(
            self.denies_networks,
            "deny_from",
            "some of these sites or ingresses refuse the addresses in their deny_from",
        );
        add(
            self.proxy.env.hooks.authorizer.is_some(),
            "authorizer",
            "the application that embeds the proxy can refuse further dials",
        );
        let denied = list_first(&Vec::from_iter(&self.denied), NAMES_MAX);
        add(
            !self.denied.is_empty(),
            "denied",
            &format!(
                "a proxy has no rows for {denied}, because of its deny list or a missing [[trust]]"
            ),
        );
        for problem in [
            settings.last_reload.problems(),
            self.proxy.snapshots.problems(),
        ]
        .concat()
        {
            add(
                true,
                "config",
                &format!("at {}: {}", settings.name, problem.what),
            );
        }
        let mut people = self
            .config
            .sites
            .iter()
            .filter_map(Site::sso)
            .flat_map(|it| &it.people);
        let names_groups = self.policy.has_dial_grants_for_groups()
            || people.any(|it| matches!(it, SsoEntry::Group(_)));
        if let Some(actor) = self.filter.actor()
            && let Principal::User(name) = &actor.principal
        {
            let groups = match actor.attributes.groups() {
                [] => format!(
                    "{actor} was checked without groups; if the certificate has some, write {actor},group:NAME"
                ),
                _ => format!(
                    "checked as {}; another certificate can have other groups",
                    actor.describe()
                ),
            };
            add(names_groups, "groups", &groups);
            let others = format!(
                "the person can also use the rows of `anyone`, and may have passwords: try `mesh access 'token:*{name}'`"
            );
            add(true, "person", &others);
        } else {
            add(
                paths().any(|it| it.who.starts_with(GROUP_PREFIX))
                    || self.filter.is_pattern_of_users() && names_groups,
                "groups",
                "a proxy does not know the members of a group; your CA or your identity provider assigns them",
            );
        }
        notes
    }
}
