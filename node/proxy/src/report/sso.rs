//! Single sign-on: who can visit a site, and the peers that are too old.

use mesh_config::Site;
use mesh_config::api::admin_api::{Problem, ProblemKind};
use mesh_config::api::sso::PERSON_PREFIX;
use mesh_link::observe::problems::listed;
use mesh_proto::actor::{Actor, UserAttributes};
use mesh_proto::principal::Principal;

use super::ProxyReporter;

/// Returns `actor` as a site sees them after a login. Jobs and users with join files cannot log in there.
pub(super) fn as_visitor(actor: &Actor) -> Option<Actor> {
    let is_person = matches!(&actor.principal, Principal::User(name) if name.as_str().starts_with(PERSON_PREFIX));
    is_person.then(|| Actor {
        principal: actor.principal.clone(),
        attributes: UserAttributes::new(actor.attributes.groups().to_vec(), true),
    })
}

impl ProxyReporter {
    /// The connected peers that reject the certificates of single sign-on, ordered by name.
    pub fn peers_without_sso(&self) -> Vec<String> {
        let links = self.links.all().into_iter();
        links
            .filter(|link| link.rejects_sso())
            .map(|link| link.name.to_string())
            .collect()
    }

    /// Reports those peers only if this proxy publishes the login.
    pub(super) fn sso_problem(&self) -> Option<Problem> {
        let config = self.settings.config();
        if !config.sites.iter().any(Site::is_for_logins) {
            return None;
        }
        Some(Problem::new(
            ProblemKind::Peers,
            format!(
                "proxies are too old for single sign-on, and refuse its logins: {}",
                listed(&self.peers_without_sso())?
            ),
            "upgrade and restart them".into(),
        ))
    }
}
