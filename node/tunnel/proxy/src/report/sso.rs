//! Single sign-on: who can visit a site.

use mesh_api::sso::PERSON_PREFIX;
use mesh_proto::actor::{Actor, UserAttributes};
use mesh_proto::principal::Principal;

/// Returns `actor` as a site sees them after a login. Jobs and users with join files cannot log in there.
pub(super) fn as_visitor(actor: &Actor) -> Option<Actor> {
    let is_person = matches!(&actor.principal, Principal::User(name) if name.as_str().starts_with(PERSON_PREFIX));
    is_person.then(|| Actor {
        principal: actor.principal.clone(),
        attributes: UserAttributes::new(actor.attributes.groups().to_vec(), true),
    })
}
