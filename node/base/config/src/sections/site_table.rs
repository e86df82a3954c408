//! The rules between sites and with their ingresses, at a load and at a reload.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use mesh_proto::remedy::Remedy;
use mesh_proto::site::SiteTable;
use serde_json::json;

use super::auth::IngressAuth;
use super::auth::table::auth_forms;
use super::backend::KnownClusters;
use super::https_ingress;
use super::ingress::IngressConfig;
use super::site::{Site, SiteScheme, SiteSection};
use super::site_auth::{check_login_url, find_login_url};
use super::site_protection;
use crate::IngressProtocol;
use crate::WarningKind;
use crate::checker::Checker;
use crate::full_key::{FullKey, key};
use crate::reload::Reloaded;
use crate::values::is_loopback;

/// The most ingresses that serve the sites, because each site is checked against each of them.
pub(super) const SITES_INGRESSES_MAX: usize = 256;

/// The most warnings about names without a certificate, because one wrong file can affect thousands.
const UNCERTIFIED_WARNINGS_MAX: usize = 8;

/// An ingress that serves the sites.
#[derive(Clone, Copy)]
struct SitesIngress<'a> {
    spec: &'a IngressConfig,
    /// Whether it has `open = true`.
    is_open: bool,
}

/// Builds the table. `ingresses` is `None` if one of them is invalid. The result is valid only if no error
/// was reported.
pub(super) fn validate(
    check: &mut Checker<'_>,
    sections: Vec<SiteSection>,
    ingresses: Option<&[IngressConfig]>,
    clusters: Option<KnownClusters<'_>>,
) -> Arc<SiteTable<Site>> {
    let serving: Vec<_> = (0..)
        .zip(ingresses.unwrap_or_default())
        .filter(|(_, spec)| spec.serves_sites())
        .map(|(index, spec)| SitesIngress {
            spec,
            is_open: check
                .written(&key!(ingress[index].open))
                .is_some_and(|open| open == true),
        })
        .collect();
    if serving.len() > SITES_INGRESSES_MAX {
        let what = format!(
            "has {} entries that serve sites, over the limit of {SITES_INGRESSES_MAX}",
            serving.len()
        );
        check.error(
            &key!(ingress),
            what,
            "remove some: each of them can serve all sites",
        );
        return Arc::default();
    }
    if ingresses.is_some() && serving.is_empty() && !sections.is_empty() {
        check.warn_of(
            WarningKind::NoSitesIngress,
            &key!(site[0]),
            Remedy::from("no ingress serves the sites: add an ")
                .list_section("ingress")
                .then(" with ")
                .entry("kind", "sites")
                .then(" and without redirect"),
        );
    }
    let addresses = ingresses.map(|_| Vec::from_iter(serving.iter().map(|it| it.spec.listen)));
    let with_redirects = ingresses.map(|all| {
        let of_kind = all
            .iter()
            .filter(|it| matches!(it.protocol, IngressProtocol::Sites { .. }));
        Vec::from_iter(of_kind.map(|it| it.listen))
    });
    let compared = site_protection::compare(check, ingresses.unwrap_or_default());
    let mut sites = Vec::new();
    for (index, section) in sections.into_iter().enumerate() {
        let table = key!(site[index]);
        let addresses = if section.may_list_redirects() {
            &with_redirects
        } else {
            &addresses
        };
        if let Some(mut site) = section.validate(check, &table, clusters, addresses.as_deref()) {
            let own = Vec::from_iter(serving.iter().copied().filter(|it| it.spec.serves(&site)));
            if check_access(check, &table, &site, &own).is_some() {
                site_protection::check_site(check, &table, &mut site, &compared);
            }
            if let Some(ingresses) = ingresses {
                site.warn_if_http_is_unserved(check, &table, ingresses);
            }
            sites.push((table, site));
        }
    }
    check_shared_names(check, &sites, &serving);
    let login = find_login_url(check, &sites);
    let tables: Vec<_> = sites
        .iter()
        .map(|(table, site)| (table.clone(), site.name.clone()))
        .collect();
    let redirects = sites.iter().filter(|(_, site)| site.redirect().is_some());
    let redirects = Vec::from_iter(redirects.cloned());
    let sites = table_of(sites.into_iter().map(|(_, site)| site));
    warn_if_uncertified(check, &tables, &sites, &serving);
    if let Some((key, url)) = login {
        check_login_url(check, &key, &url, &sites);
    }
    let specs = Vec::from_iter(serving.iter().map(|ingress| ingress.spec));
    for (table, site) in &redirects {
        site.check_redirect_loop(check, table, &sites, &specs);
    }
    https_ingress::warn_of_loops(check, ingresses.unwrap_or_default());
    sites
}

/// Reverts and reports the keys of running sites that need a restart. Other changes are reported for all sites at once.
pub(super) fn reload_keys(
    running: &SiteTable<Site>,
    new: &mut Arc<SiteTable<Site>>,
    report: &mut Reloaded,
) {
    if *running == **new {
        return;
    }
    let running: BTreeMap<_, _> = running.iter().map(|site| (&site.label, site)).collect();
    let mut entries = Reloaded::default();
    for site in Arc::make_mut(new).iter_mut() {
        if let Some(running) = running.get(&site.label) {
            running.keys.reload(&mut site.keys, "site", &mut entries);
        }
    }
    report.add_restarts(entries.needs_restart);
}

fn table_of(sites: impl Iterator<Item = Site>) -> Arc<SiteTable<Site>> {
    let mut table = SiteTable::default();
    for site in sites {
        let (name, path) = (site.name.clone(), site.path.clone());
        table.insert(&name, &path, site);
    }
    Arc::new(table)
}

/// Checks that the ingresses can authenticate the clients of a site, or that it is open on purpose. Returns `None` after an
/// error.
fn check_access(
    check: &mut Checker<'_>,
    table: &FullKey,
    site: &Site,
    ingresses: &[SitesIngress<'_>],
) -> Option<()> {
    let mut plain = ingresses
        .iter()
        .map(|ingress| ingress.spec)
        .filter(|spec| !spec.has_tls());
    if let Some(sso) = site.sso() {
        site.check_sso_name(check, table, sso);
    }
    match &site.auth {
        // Browsers send a ticket only over HTTPS.
        Some(IngressAuth::Sso(sso)) if sso.tokens.is_none() => {}
        None => check_inherited_access(check, table, site, ingresses)?,
        Some(auth @ (IngressAuth::Tokens(_) | IngressAuth::Login(_) | IngressAuth::Sso(_))) => {
            if let Some(IngressConfig { listen, .. }) = plain.find(|spec| !is_loopback(spec.listen))
            {
                let (key, secrets) = match auth.login() {
                    Some(_) => (key!(table as site, auth.forward_auth), "logins"),
                    None => (key!(table as site, auth.tokens_file), "tokens"),
                };
                check.warn(
                    &key,
                    format!("{secrets} cross the network to {listen} in the clear: add tls or redirect to that ingress"),
                );
            }
        }
        Some(auth @ (IngressAuth::ClientCa(_) | IngressAuth::Users)) => {
            let key = if *auth == IngressAuth::Users {
                key!(table as site, auth.users)
            } else {
                key!(table as site, auth.client_ca)
            };
            if !ingresses.is_empty() && plain.count() == ingresses.len() {
                return check.reject(
                    &key,
                    "needs tls: a client presents its certificate during the TLS handshake",
                    Remedy::from("add ")
                        .entry("tls", json!({ "cert": "…", "key": "…" }))
                        .then(" to the ingress"),
                );
            }
        }
        Some(IngressAuth::Open) => {}
    }
    Some(())
}

fn check_inherited_access(
    check: &mut Checker<'_>,
    table: &FullKey,
    site: &Site,
    ingresses: &[SitesIngress<'_>],
) -> Option<()> {
    let write_open = Remedy::from("write ")
        .entry("open", true)
        .then(" if any client may use this site");
    let is_passthrough = site.scheme == SiteScheme::Passthrough;
    let open_key = key!(table as site, open);
    let denies_open = check.is_set(&open_key);
    for SitesIngress { spec, is_open } in ingresses {
        let (listen, has_auth) = (spec.listen, spec.auth != IngressAuth::Open);
        if has_auth && is_passthrough {
            let what = "the ingress's auth cannot be checked for \"passthrough\"";
            return check.reject(&key!(table as site, scheme), what, write_open);
        }
        if *is_open && denies_open {
            let what =
                format!("does not protect the site, because the ingress at {listen} is open");
            return check.reject(&open_key, what, "add auth to the site, or remove this key");
        }
        if !has_auth && !is_open && !is_loopback(listen) {
            let what = format!(
                "{} can be reached from other hosts at {listen}, and has no authentication",
                site.label
            );
            let remedy = if is_passthrough {
                write_open
            } else {
                Remedy::from("add ")
                    .then(auth_forms())
                    .then(", or ")
                    .entry("open", true)
                    .then(" to accept every client, here or in the ingress")
            };
            return check.reject(&key!(table as site, name), what, remedy);
        }
    }
    Some(())
}

/// Warns about the names for which no ingress with TLS has a certificate. One ingress suffices, because they can
/// be meant for different sites. `tables` has the key and the name of each site.
fn warn_if_uncertified(
    check: &mut Checker<'_>,
    tables: &[(FullKey, String)],
    sites: &SiteTable<Site>,
    ingresses: &[SitesIngress<'_>],
) {
    let specs = || ingresses.iter().map(|ingress| ingress.spec);
    // ACME orders the missing names, and its rules reject those that it cannot order.
    if specs().any(|spec| spec.acme.is_some()) {
        return;
    }
    let mut names = BTreeSet::new();
    let mut certified = BTreeSet::new();
    for spec in specs().filter(|spec| spec.has_tls()) {
        let missing = spec.uncertified_names(sites);
        let served = sites.iter().filter(|site| spec.serves(site));
        certified.extend(
            served
                .map(|site| site.name.as_str())
                .filter(|name| !missing.contains(name)),
        );
        names.extend(missing);
    }
    names.retain(|name| !certified.contains(name));
    let count = names.len();
    let uncertified = tables
        .iter()
        .filter(|(_, name)| names.remove(name.as_str()));
    for (number, (table, name)) in (1..=UNCERTIFIED_WARNINGS_MAX).zip(uncertified) {
        let others = if number == UNCERTIFIED_WARNINGS_MAX && count > number {
            format!(" and {} more", count - number)
        } else {
            String::new()
        };
        check.warn(
            &key!(table as site, name),
            format!(
                "no certificate covers {name}{others}, so clients reject the TLS handshake: \
                 add one to tls of the ingress; a wildcard covers one label"
            ),
        );
    }
}

/// Compares each site with the first one of its name. Each site comes with the key of its table.
fn check_shared_names(
    check: &mut Checker<'_>,
    sites: &[(FullKey, Site)],
    ingresses: &[SitesIngress<'_>],
) {
    let mut by_label = BTreeMap::new();
    let mut by_name = BTreeMap::new();
    for (table, site) in sites {
        let same_label = *by_label.entry(&site.label).or_insert(table);
        let (first_table, first) = *by_name.entry(&site.name).or_insert((table, site));
        if first_table == table {
            continue;
        }
        let key = key!(table as site, name);
        if same_label != table {
            let place = check.origin(&key!(same_label as site, name));
            check.error(
                &key,
                format!("{} is already defined at {place}", site.label),
                "remove one of the two",
            );
        } else if let Some(setting) = handshake_difference(first, site, ingresses) {
            let place = check.origin(&key!(first_table as site, name));
            let what = format!(
                "differs in {setting} from {} at {place}, but the TLS handshake comes before the path",
                first.label
            );
            check.error(&key, what, "use two host names");
        } else if first.is_for_logins() || first.redirect().is_some() {
            // Neither serves pages, so further sites are compared with this one.
            by_name.insert(&site.name, (table, site));
        } else if first.destination() != site.destination()
            && !site.is_for_logins()
            && site.redirect().is_none()
            && !is_login_page(site, first, ingresses)
            && !is_login_page(first, site, ingresses)
        {
            let other = first.destination();
            check.warn(
                &key!(table as site, path),
                format!(
                    "shares an origin with {other}, so their pages can read each other: \
                     use two host names unless they are one application"
                ),
            );
        }
    }
}

/// Whether `page` publishes the login service of `protected`.
fn is_login_page(page: &Site, protected: &Site, ingresses: &[SitesIngress<'_>]) -> bool {
    let mut logins = ingresses
        .iter()
        .filter_map(|ingress| protected.auth_at(ingress.spec).login());
    page.auth == Some(IngressAuth::Open) && logins.any(|login| login.has_pages_at(&page.path))
}

/// Returns the setting because of which two sites need different TLS handshakes.
fn handshake_difference(
    one: &Site,
    other: &Site,
    ingresses: &[SitesIngress<'_>],
) -> Option<&'static str> {
    if [one.scheme, other.scheme].contains(&SiteScheme::Passthrough) {
        return Some("scheme");
    }
    let mut common = ingresses
        .iter()
        .filter(|it| it.spec.serves(one) && it.spec.serves(other));
    let differs = common.any(|ingress| {
        let [one, other] = [one, other].map(|site| match site.auth_at(ingress.spec) {
            auth @ (IngressAuth::ClientCa(_) | IngressAuth::Users) => Some(auth),
            IngressAuth::Open
            | IngressAuth::Tokens(_)
            | IngressAuth::Login(_)
            | IngressAuth::Sso(_) => None,
        });
        one != other
    });
    differs.then_some("client_ca or users")
}
