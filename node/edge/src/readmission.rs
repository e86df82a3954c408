//! Checks the client of an open request or a passthrough connection against the current rules of its site.

use mesh_config::{Backend, Site};
use mesh_proto::actor::Actor;
use mesh_proto::name::AgentRef;
use mesh_proto::target::Target;
use mesh_proxy::edge::{AdmittedClient, Ingress, IngressSettings, Readmission, describe_refusal};

pub(super) const SITE_REMOVED: &str = "the ingress no longer serves the site";

/// The use of a site by an open request or a passthrough connection.
pub(super) struct SiteVisit<'a> {
    /// The label of the site that has admitted the client.
    pub(super) label: &'a str,
    pub(super) is_http_target: bool,
    pub(super) host: &'a str,
    pub(super) path: &'a str,
    /// `None` until an agent is chosen.
    pub(super) destination: Option<(&'a AgentRef, &'a Target)>,
}

/// Like [`Ingress::readmit`], at a site.
pub(super) fn readmit_at_site(
    ingress: &Ingress,
    client: &AdmittedClient<'_>,
    visit: &SiteVisit<'_>,
) -> Result<Readmission, String> {
    let settings = ingress.settings_for(client)?;
    let found = settings.sites.lookup(visit.host).ok_or(SITE_REMOVED)?;
    let site = found.for_path(visit.path).ok_or(SITE_REMOVED)?;
    let actor = check_site(ingress, &settings, site, client)?;
    let is_destination = |backend: &Backend| {
        visit.destination.is_some_and(|(agent, target)| {
            backend.target == *target
                && backend
                    .choice()
                    .includes(agent, &ingress.context.settings.cluster)
        })
    };
    if site.may_bypass_site(&found) {
        return Err(SITE_REMOVED.to_owned());
    }
    let backend = if visit.is_http_target {
        site.http_backend(&found)
    } else {
        site.backend(&found)
    };
    if site.label == visit.label || backend.as_ref().is_some_and(is_destination) {
        return Ok(Readmission {
            actor,
            backend,
            aliases: site.alias_rule(&found),
        });
    }
    // The URL now leads to another application, whose rules cannot permit the use of the first one.
    let first = settings.sites.iter().find(|site| site.label == visit.label);
    let first = first.ok_or(SITE_REMOVED)?;
    Ok(Readmission {
        actor: check_site(ingress, &settings, first, client)?,
        backend: None,
        aliases: first.alias_rule(&found),
    })
}

fn check_site(
    ingress: &Ingress,
    settings: &IngressSettings,
    site: &Site,
    client: &AdmittedClient<'_>,
) -> Result<Actor, String> {
    let config = &settings.config;
    let is_served = config.serves(site) || config.serves_http_target(site);
    if !is_served || site.redirect().is_some() {
        return Err(SITE_REMOVED.to_owned());
    }
    site.check_client(client.address)
        .map_err(describe_refusal)?;
    let actor = if client.is_preflight && site.open_preflight {
        ingress.actor(None)
    } else {
        ingress.identify(settings, site.auth_at(config), client)?
    };
    Ok(actor.choosing_target(site.lets_client_choose()))
}
