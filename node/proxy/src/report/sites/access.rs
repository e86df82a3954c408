//! Works out which clients a site or a port admits. It follows the checks of the ingresses and the router.

use mesh_core::api::admin_api::{AccessLevel, Protection, SiteAccess};
use mesh_core::config::{
    AgentSelector, AuthSpec, ClientNetworks, PortSpec, Site, SiteScheme, SsoEntry,
};
use mesh_io::message::list_first;
use mesh_proto::actor::UserAttributes;
use mesh_proto::sorted::SortedSet;
use mesh_proto::target::{IpProtocol, Target};

use super::list::{Catalog, NamedIngress};

/// The most entries of `auth.sso` that a summary names.
const PEOPLE_MAX: usize = 3;

/// What a client must fulfil at one ingress. The default admits every client.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Conditions {
    needs_loopback: bool,
    needs_network: bool,
    auth: Option<Protection>,
    /// Whether `auth` is the built-in login. Released commands would reject a further [`Protection`].
    is_sso: bool,
}

impl Conditions {
    fn protections(self) -> impl Iterator<Item = Protection> {
        let network = self.needs_network.then_some(Protection::AllowFrom);
        let loopback = self.needs_loopback.then_some(Protection::Loopback);
        [self.auth, network, loopback].into_iter().flatten()
    }

    fn includes(self, other: Self) -> bool {
        let is_own = |protection| self.protections().any(|own| own == protection);
        other.protections().all(is_own)
    }

    fn names(self) -> Vec<&'static str> {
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

/// Why an ingress admits no client.
#[derive(Debug, Clone, Copy)]
enum Closed {
    NoNetwork,
    UncheckedAuth,
    NoGrant,
    NoPeople,
}

/// The results of all ingresses of a site or a port.
#[derive(Default)]
struct Entrances<'a> {
    usable: SortedSet<Conditions>,
    first_closed: Option<(&'a NamedIngress<'a>, Closed)>,
    /// The entries of the site's `auth.sso`.
    people: &'a [SsoEntry],
}

impl<'a> Entrances<'a> {
    fn add(&mut self, ingress: &'a NamedIngress<'a>, result: Result<Conditions, Closed>) {
        match result {
            Ok(conditions) => {
                self.usable.insert(conditions);
            }
            Err(why) => self.first_closed = self.first_closed.or(Some((ingress, why))),
        }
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
        let protections = SortedSet::from_iter(needed.iter().flat_map(|it| it.protections()));
        let protected_by = Vec::from_iter(protections.iter().copied());
        let (level, detail) = match protected_by[..] {
            [] => return unprotected(AccessLevel::Closed, Some(self.why_closed())),
            [Protection::Loopback] => (AccessLevel::Local, None),
            _ => {
                let alternatives = Vec::from_iter(needed.iter().map(|it| it.describe(self.people)));
                (AccessLevel::Protected, Some(alternatives.join(", or ")))
            }
        };
        SiteAccess {
            level,
            protected_by,
            sso: needed.iter().any(|it| it.is_sso),
            detail,
        }
    }

    fn why_closed(&self) -> String {
        match self.first_closed {
            None => "no ingress serves it".to_owned(),
            Some((_, Closed::NoNetwork)) => "allow_from is empty".to_owned(),
            Some((_, Closed::NoPeople)) => "auth.sso is empty".to_owned(),
            Some((at, Closed::UncheckedAuth)) => format!("{} cannot check its auth", at.name),
            Some((at, Closed::NoGrant)) => format!("no grant for {}", at.anonymous),
        }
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
        if site.is_suspended() {
            let why = "its ingress needs a restart".to_owned();
            return unprotected(AccessLevel::Closed, Some(why));
        }
        let (agents, target) = site.fixed_parts();
        let at = |ingress: &NamedIngress<'_>, target: Option<&Target>| {
            if site.sso().is_some_and(|it| it.people.is_empty()) {
                return Err(Closed::NoPeople);
            }
            let reads_http = site.scheme != SiteScheme::Passthrough;
            let auth = site.auth_at(ingress.spec);
            conditions(ingress, auth, reads_http, &site.allow_from, &|| {
                site.redirect().is_some()
                    || self.has_grant(ingress, agents, IpProtocol::Tcp, target)
                    || site.standby.as_deref().is_some_and(|standby| {
                        self.has_grant(ingress, Some(standby), IpProtocol::Tcp, target)
                    })
            })
        };
        let (mut entrances, mut has_open_preflight) = (Entrances::default(), false);
        entrances.people = site.sso().map_or(&[], |it| &it.people);
        let tokens = site
            .sso()
            .and_then(|it| it.tokens.clone())
            .map(AuthSpec::Tokens);
        // An ingress that redirects admits only clients that its HTTPS ingress admits, so it adds none.
        for ingress in self.of_sites.iter().filter(|it| it.spec.serves(site)) {
            let result = at(ingress, target);
            has_open_preflight |= site.open_preflight
                && result.is_ok_and(|it| {
                    matches!(it.auth, Some(Protection::Tokens | Protection::ForwardAuth))
                });
            entrances.add(ingress, result);
            if let Some(tokens) = &tokens {
                entrances.add(
                    ingress,
                    conditions(ingress, tokens, true, &site.allow_from, &|| true),
                );
            }
            if entrances.is_public() {
                return entrances.summarize();
            }
        }
        for ingress in &self.of_sites {
            if ingress.spec.serves_http_target(site) {
                entrances.add(ingress, at(ingress, site.fixed_http_target()));
            }
        }
        let mut access = entrances.summarize();
        if access.level == AccessLevel::Public {
            access.detail = Some("only http_target".to_owned());
        } else if has_open_preflight && let Some(detail) = &mut access.detail {
            detail.push_str(", with open_preflight");
        }
        access
    }

    /// A range counts as its most exposed port.
    pub(super) fn port_access(&self, ingress: &NamedIngress<'_>, ports: &PortSpec) -> SiteAccess {
        let has_grant = || {
            let mut targets = (0..ports.targets.count()).map(|offset| ports.targets.at(offset));
            targets.any(|it| {
                ports.choice().selectors().any(|agents| {
                    self.has_grant(ingress, Some(agents), it.protocol, Some(&it.target))
                })
            })
        };
        let (auth, networks) = (&ingress.spec.auth, ClientNetworks::default());
        let mut entrances = Entrances::default();
        entrances.add(
            ingress,
            conditions(ingress, auth, false, &networks, &has_grant),
        );
        entrances.summarize()
    }

    /// Whether anonymous clients may dial. `agents` and `target` are `None` if the client's host name selects them.
    fn has_grant(
        &self,
        ingress: &NamedIngress<'_>,
        agents: Option<&AgentSelector>,
        protocol: IpProtocol,
        target: Option<&Target>,
    ) -> bool {
        let permissions = self.policy.of(&ingress.anonymous, UserAttributes::NONE);
        match agents {
            Some(AgentSelector::One(agent)) => {
                let destination = self.proxy.router.resolve(agent);
                destination
                    .is_some_and(|it| permissions.may_dial_in(it.scope(agent), protocol, target))
            }
            Some(AgentSelector::Pattern(pattern)) => {
                permissions.may_dial_among(Some(pattern), protocol, target)
            }
            None => permissions.may_dial_among(None, protocol, target),
        }
    }
}

/// Names the [`conditions`] apart from the grants, or returns `None` if the ingress admits no client.
pub(in crate::report) fn needs(
    ingress: &NamedIngress<'_>,
    auth: &AuthSpec,
    reads_http: bool,
    networks: &ClientNetworks,
) -> Option<Vec<&'static str>> {
    let found = conditions(ingress, auth, reads_http, networks, &|| true);
    found.ok().map(Conditions::names)
}

/// `networks` apply besides those of the ingress. `reads_http` is false where the proxy only copies bytes.
fn conditions(
    ingress: &NamedIngress<'_>,
    auth: &AuthSpec,
    reads_http: bool,
    networks: &ClientNetworks,
    has_grant: &dyn Fn() -> bool,
) -> Result<Conditions, Closed> {
    let spec = ingress.spec;
    let lists = [&spec.allow_from, networks];
    if lists.iter().any(|list| list.admits_none()) {
        return Err(Closed::NoNetwork);
    }
    let sees_certificates = spec.has_tls() && (reads_http || !spec.serves_sites());
    let is_sso = auth.sso().is_some();
    let auth = match auth {
        // The other methods can give a client a principal of its own, with other grants.
        AuthSpec::Open | AuthSpec::Login(_) | AuthSpec::Sso(_) if !has_grant() => {
            return Err(Closed::NoGrant);
        }
        AuthSpec::Open => None,
        AuthSpec::Tokens(_) if reads_http => Some(Protection::Tokens),
        AuthSpec::Login(_) | AuthSpec::Sso(_) if reads_http => Some(Protection::ForwardAuth),
        AuthSpec::ClientCa(_) if sees_certificates => Some(Protection::ClientCa),
        AuthSpec::Users if sees_certificates => Some(Protection::Users),
        AuthSpec::Tokens(_)
        | AuthSpec::Login(_)
        | AuthSpec::Sso(_)
        | AuthSpec::ClientCa(_)
        | AuthSpec::Users => {
            return Err(Closed::UncheckedAuth);
        }
    };
    Ok(Conditions {
        needs_loopback: ingress.is_local(),
        needs_network: !spec.allow_from.shares_whole_family(networks),
        auth,
        is_sso,
    })
}
