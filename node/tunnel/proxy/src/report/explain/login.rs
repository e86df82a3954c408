//! The step `login`, at a site with `auth.sso`.

use mesh_api::admin_api::StepState;
use mesh_api::sso::{PATH, PERSON_PREFIX};
use mesh_config::{SsoAuth, SsoEntry};
use mesh_link::observe::problems::listed;
use mesh_proto::actor::Actor;
use mesh_proto::principal::Principal;
use mesh_proto::remedy::Remedy;

use crate::report::ProxyReporter;
use crate::report::sso::as_visitor;
use crate::report::steps::Steps;

const STEP: &str = "login";

impl ProxyReporter {
    /// Returns the principal whose grants apply to the requests of `actor`, or `None` if the site refuses them.
    pub(in crate::report) fn explain_login(
        &self,
        steps: &mut Steps,
        sso: &SsoAuth,
        actor: &Actor,
        ingress: Actor,
    ) -> Option<Actor> {
        let people = listed(&sso.people).unwrap_or_else(|| "no one".to_owned());
        let as_person = format!("check a person with --as user:{PERSON_PREFIX}NAME,group:NAME");
        let (found, remedy) = match (&actor.principal, as_visitor(actor)) {
            (_, Some(person)) => {
                return self
                    .explain_person(steps, sso, &person, &people)
                    .then_some(ingress);
            }
            (Principal::Ingress(_), None) => {
                let found = format!("visitors must log in, and the site admits {people}");
                steps.add(STEP, StepState::Warning, found, Some(as_person.into()));
                return Some(actor.clone());
            }
            (Principal::Token(name), None) => {
                if sso
                    .tokens
                    .iter()
                    .any(|table| table.names().any(|it| it == name))
                {
                    steps.ok(
                        STEP,
                        format!("{actor} is a token of the site, and needs no login"),
                    );
                    return Some(actor.clone());
                }
                let remedy = "add it to the site's auth.tokens_file, as `mesh setup password` does";
                (
                    format!("{actor} is not a token of the site"),
                    remedy.to_owned(),
                )
            }
            (_, None) => (
                format!("{actor} is not a person of single sign-on, and the site admits {people}"),
                format!("{as_person}, or only the path with --as {ingress}"),
            ),
        };
        steps.add(STEP, StepState::Blocked, found, Some(remedy.into()));
        None
    }

    fn explain_person(
        &self,
        steps: &mut Steps,
        sso: &SsoAuth,
        person: &Actor,
        people: &str,
    ) -> bool {
        if let Err(why) = self.router.access.check_principal(&person.principal) {
            steps.add(STEP, StepState::Blocked, why, None);
            return false;
        }
        let who = person.describe();
        let Some(entry) = sso.entry_for(person) else {
            let group = sso
                .people
                .iter()
                .find(|it| matches!(it, SsoEntry::Group(_)));
            let remedy = match group.filter(|_| person.attributes.groups().is_empty()) {
                Some(group) => format!(
                    "a proxy does not know the groups of a visitor: name them, as in --as {person},{group}"
                ),
                None => "add the person or one of these groups to the site's auth.sso".to_owned(),
            };
            steps.add(
                STEP,
                StepState::Blocked,
                format!("the site admits {people}, but not {who}"),
                Some(remedy.into()),
            );
            return false;
        };
        let config = self.settings.config();
        let login_url = config.sites.iter().find_map(|it| it.login_url.as_ref());
        let remedy = login_url.map(|url| {
            Remedy::from("a new login also needs the signer: ")
                .command_with("sites", &[&url.host])
                .then(format!(" shows the state of {PATH}"))
        });
        steps.add(
            STEP,
            StepState::Ok,
            format!("the site admits {who} by its entry {entry}"),
            remedy,
        );
        true
    }
}
