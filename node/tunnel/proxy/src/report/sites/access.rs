//! Sums up the entrances of a site or a port: which clients does the most exposed one admit?

use std::collections::BTreeSet;

use mesh_api::admin_api::{AccessLevel, Protection, SiteAccess};
use mesh_config::{Closed, Credential, Entrance, Offer, Site, SsoEntry, Via};
use mesh_io::message::list_first;
use mesh_proto::actor::Actor;

use super::list::{Catalog, NamedIngress};

/// The most entries of `auth.sso` that a summary names.
const PEOPLE_MAX: usize = 3;

/// What a client must fulfil at one entrance. The default admits every client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(in crate::report) struct Conditions {
    needs_loopback: bool,
    needs_network: bool,
    auth: Option<Protection>,
    /// Whether `auth` is the built-in login. Released commands would reject a further [`Protection`].
    is_sso: bool,
}

impl Conditions {
    pub(in crate::report) fn of(entrance: Entrance<'_>, credential: Credential<'_>) -> Self {
        Self {
            needs_loopback: entrance.ingress.is_local(),
            needs_network: entrance.needs_network(),
            auth: match credential {
                Credential::None | Credential::Preflight => None,
                Credential::Token(_) => Some(Protection::Tokens),
                Credential::ClientCertificate => Some(Protection::ClientCa),
                Credential::UserCertificate => Some(Protection::Users),
                Credential::LoginService | Credential::Sso(_) => Some(Protection::ForwardAuth),
            },
            is_sso: matches!(credential, Credential::Sso(_)),
        }
    }

    fn protections(self) -> impl Iterator<Item = Protection> {
        let network = self.needs_network.then_some(Protection::AllowFrom);
        let loopback = self.needs_loopback.then_some(Protection::Loopback);
        [self.auth, network, loopback].into_iter().flatten()
    }

    fn includes(self, other: Self) -> bool {
        let is_own = |protection| self.protections().any(|own| own == protection);
        other.protections().all(is_own)
    }

    pub(in crate::report) fn names(self) -> Vec<&'static str> {
        let names = self.protections().map(|protection| match protection {
            Protection::Tokens => "tokens",
            Protection::ClientCa => "client_ca",
            Protection::Users => "users",
            Protection::ForwardAuth if self.is_sso => "sso",
            Protection::ForwardAuth => "forward_auth",
            Protection::AllowFrom => "allow_from",
            Protection::Loopback => "loopback",
        });
        names.collect()
    }

    fn describe(self, people: &[SsoEntry]) -> String {
        let text = self.names().join(" and ");
        if self.is_sso {
            return format!("{text} for {}", list_first(people, PEOPLE_MAX));
        }
        text
    }
}

/// The results of all entrances of a site or a port.
#[derive(Default)]
struct Exposure<'a> {
    usable: BTreeSet<Conditions>,
    /// Why the first closed entrance admits no client.
    why_closed: Option<String>,
    has_open_preflight: bool,
    /// The entries of the site's `auth.sso`.
    people: &'a [SsoEntry],
}

impl Exposure<'_> {
    fn add(&mut self, entrance: Entrance<'_>, ingress: &NamedIngress<'_>, catalog: &Catalog<'_>) {
        let credentials = match entrance.credentials() {
            Ok(credentials) => credentials,
            Err(closed) => return self.close(|| describe(closed, ingress)),
        };
        // A redirect needs no grant, and has no offer.
        let has_grant = || {
            let offers = entrance.via.offers(catalog.clusters, None);
            let visitor = Actor::from(ingress.anonymous.clone());
            let visitor = visitor.choosing_target(entrance.lets_client_choose());
            let is_granted = |offer: &Offer<'_>| offer.is_granted(&catalog.policy, &visitor);
            offers.is_empty() || offers.iter().any(is_granted)
        };
        for credential in credentials {
            if credential.has_grants_of_ingress() && !has_grant() {
                self.close(|| format!("no grant for {}", ingress.anonymous));
            } else if let Some(kind) = credential.own_kind()
                && !catalog.policy.has_dial_grants(kind)
                && entrance.site().and_then(Site::redirect).is_none()
            {
                self.close(|| format!("no grant for any {kind}"));
            } else if matches!(credential, Credential::Preflight) {
                self.has_open_preflight = true;
                // Nothing else is left if `auth.sso` is empty.
                self.close(|| describe(Closed::NoPeople, ingress));
            } else {
                self.usable.insert(Conditions::of(entrance, credential));
            }
        }
    }

    fn close(&mut self, why: impl FnOnce() -> String) {
        self.why_closed.get_or_insert_with(why);
    }

    fn is_public(&self) -> bool {
        self.usable.contains(&Conditions::default())
    }

    fn summarize(&self) -> SiteAccess {
        if self.is_public() {
            return unprotected(AccessLevel::Public, None);
        }
        // An ingress that demands more than another one admits no further clients.
        let is_needed = |own: &Conditions| {
            let mut others = self.usable.iter().filter(|other| *other != own);
            !others.any(|other| own.includes(*other))
        };
        let needed = Vec::from_iter(self.usable.iter().copied().filter(is_needed));
        let protections = BTreeSet::from_iter(needed.iter().flat_map(|it| it.protections()));
        let protected_by = Vec::from_iter(protections.iter().copied());
        let (level, mut detail) = match protected_by[..] {
            [] => {
                let why = self.why_closed.as_deref();
                (
                    AccessLevel::Closed,
                    Some(why.unwrap_or("no ingress serves it").to_owned()),
                )
            }
            [Protection::Loopback] => (AccessLevel::Local, None),
            _ => {
                let alternatives: Vec<String> = needed
                    .iter()
                    .map(|conditions| conditions.describe(self.people))
                    .collect();
                (AccessLevel::Protected, Some(alternatives.join(", or ")))
            }
        };
        if let Some(detail) = detail.as_mut().filter(|_| self.has_open_preflight) {
            detail.push_str(", with open_preflight");
        }
        SiteAccess {
            level,
            protected_by,
            sso: needed.iter().any(|it| it.is_sso),
            detail,
        }
    }
}

fn describe(closed: Closed, ingress: &NamedIngress<'_>) -> String {
    match closed {
        Closed::NoNetwork => "allow_from is empty".to_owned(),
        Closed::NoAddress => "allow_from and deny_from leave no address".to_owned(),
        Closed::NoPeople => "auth.sso is empty".to_owned(),
        Closed::UncheckedAuth => format!("{} cannot check its auth", ingress.name),
    }
}

fn unprotected(level: AccessLevel, detail: Option<String>) -> SiteAccess {
    SiteAccess {
        level,
        protected_by: Vec::new(),
        sso: false,
        detail,
    }
}

impl Catalog<'_> {
    pub(super) fn site_access(&self, site: &Site) -> SiteAccess {
        let mut exposure = Exposure {
            people: site.sso().map_or(&[], |sso| &sso.people),
            ..Exposure::default()
        };
        let mut http_targets = Vec::new();
        for ingress in &self.of_sites {
            for entrance in ingress.spec.entrances_to(site) {
                match entrance.via {
                    Via::HttpTarget(_) => http_targets.push((entrance, ingress)),
                    Via::Site(_) | Via::Ports(_) | Via::Gateway(_) => {
                        exposure.add(entrance, ingress, self);
                    }
                }
            }
            if exposure.is_public() {
                return exposure.summarize();
            }
        }
        for (entrance, ingress) in http_targets {
            exposure.add(entrance, ingress, self);
        }
        let mut access = exposure.summarize();
        if access.level == AccessLevel::Public {
            access.detail = Some("only http_target".to_owned());
        }
        access
    }

    /// A range counts as its most exposed port.
    pub(super) fn port_access(&self, ingress: &NamedIngress<'_>) -> SiteAccess {
        let mut exposure = Exposure::default();
        if let Some(entrance) = ingress.spec.entrance() {
            exposure.add(entrance, ingress, self);
        }
        exposure.summarize()
    }
}
