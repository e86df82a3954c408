//! The clients that gain or lose a site. A site is compared once for each group of ingresses that treat it alike, and
//! all sites with the same placement share those groups. Each array of two has the old value, and then the new one.

use std::collections::BTreeMap;
use std::rc::Rc;

use mesh_io::message::list_first;

use super::admissions::{Admission, AdmissionChanges, by_address, clients};
use super::site_grants::{Clients, SiteGrants};
use super::{LISTED_MAX, count_step};
use crate::{Entrance, IngressAuth, IngressConfig, IngressProtocol, ProxySpec, Site};

/// An address at which at least one of the configs has an ingress for sites.
struct IngressPair<'a> {
    at: String,
    specs: [Option<&'a IngressConfig>; 2],
    /// Equal for equal `auth`.
    auth_ids: [Option<usize>; 2],
    /// Equal for equal `allow_from` and `deny_from`.
    network_ids: [Option<usize>; 2],
    /// Equal for ingresses on whose clients the changed grants have the same effect.
    grants_id: usize,
}

/// Ingresses that treat a site alike.
struct IngressGroup<'a> {
    at: String,
    /// One of them, in each config in which it serves the site.
    specs: [Option<&'a IngressConfig>; 2],
}

pub(super) fn compare(specs: [&ProxySpec; 2], admissions: &mut AdmissionChanges) {
    let mut grants = SiteGrants::new(specs);
    let pairs = ingress_pairs(specs, &mut grants);
    let all = specs.into_iter().flat_map(|spec| spec.sites.iter());
    let places = BTreeMap::from_iter(all.map(|site| (site.label.as_str(), site)));
    let mut groups_by_placement = BTreeMap::new();
    for (label, place) in places {
        let sites = specs.map(|spec| serving(spec, place));
        let placement = sites.map(|site| {
            site.map(|site| (site.placement(), site.auth.is_none(), site.has_networks()))
        });
        let groups = groups_by_placement
            .entry(placement)
            .or_insert_with(|| ingress_groups(&pairs, sites));
        for group in groups.iter() {
            count_step();
            let name = format!("site {label} at {}", group.at);
            let sides = [0, 1].map(|side| group.specs[side]?.entrances_to(sites[side]?).last());
            let [old, new] = sides.map(|side| side.and_then(Admission::of_preflights));
            admissions.compare(
                &format!("CORS preflights of {name}"),
                old.as_ref(),
                new.as_ref(),
            );
            let [old, new] = sides.map(|side| side.and_then(Admission::of_site));
            admissions.compare(&name, old.as_ref(), new.as_ref());
            // Another destination has been reported, and need not depend on the same grants.
            if let [Some(old), Some(new)] = sides
                && old.site().map(Site::destination) == new.site().map(Site::destination)
            {
                compare_grants(&name, old, new, &mut grants, admissions);
            }
        }
    }
}

fn compare_grants(
    name: &str,
    old: Entrance<'_>,
    new: Entrance<'_>,
    grants: &mut SiteGrants<'_>,
    admissions: &mut AdmissionChanges,
) {
    let auths = [old.auth(), new.auth()];
    let has_sso = auths.iter().any(|auth| auth.sso().is_some());
    // The grants of the ingress apply to people, and tokens have their own.
    let of_tokens = match auths.map(|auth| auth.tokens().cloned().map(IngressAuth::Tokens)) {
        [Some(old_tokens), Some(new_tokens)] if has_sso => {
            grants.affected([&old_tokens, &new_tokens], new.ingress)
        }
        _ => Rc::default(),
    };
    let affected = grants.affected(auths, new.ingress);
    for clients in affected.iter().chain(of_tokens.iter()) {
        if let Some(effect) = grants.effect(clients, new) {
            admissions.push(effect.of(&clients.who, format!("{name} (grants)")));
        }
    }
}

/// Returns the site that serves the requests for `place`. If `spec` lacks that, it can be a less specific one.
fn serving<'a>(spec: &'a ProxySpec, place: &'a Site) -> Option<&'a Site> {
    spec.sites.lookup(&place.name)?.for_path(&place.path)
}

fn ingress_pairs<'a>(
    specs: [&'a ProxySpec; 2],
    grants: &mut SiteGrants<'_>,
) -> Vec<IngressPair<'a>> {
    let mut pairs: BTreeMap<String, [Option<&IngressConfig>; 2]> = BTreeMap::new();
    for (side, spec) in specs.into_iter().enumerate() {
        for (at, ingress) in by_address(&spec.ingresses) {
            if matches!(ingress.protocol, IngressProtocol::Sites { .. }) {
                pairs.entry(at).or_default()[side] = Some(ingress);
            }
        }
    }
    let mut auths: Vec<&IngressAuth> = Vec::new();
    let mut networks = Vec::new();
    let mut effects: Vec<Option<[Rc<[Clients]>; 2]>> = Vec::new();
    let numbered = pairs.into_iter().map(|(at, specs)| {
        // A site has either the clients of the ingress's `auth`, or its anonymous ones, or its own.
        let effect = specs[0].zip(specs[1]).map(|(old, new)| {
            [[&old.auth, &new.auth], [&IngressAuth::Open; 2]]
                .map(|auths| grants.affected(auths, new))
        });
        IngressPair {
            at,
            specs,
            auth_ids: specs.map(|spec| spec.map(|it| number(&mut auths, &it.auth))),
            network_ids: specs.map(|spec| {
                spec.map(|ingress| number(&mut networks, (&ingress.allow_from, &ingress.deny_from)))
            }),
            grants_id: number(&mut effects, effect),
        }
    });
    numbered.collect()
}

/// Returns the position of `value`, and adds it if necessary.
fn number<T: PartialEq>(values: &mut Vec<T>, value: T) -> usize {
    values
        .iter()
        .position(|it| *it == value)
        .unwrap_or_else(|| {
            values.push(value);
            values.len() - 1
        })
}

fn ingress_groups<'a>(
    pairs: &[IngressPair<'a>],
    sites: [Option<&Site>; 2],
) -> Vec<IngressGroup<'a>> {
    let mut groups = BTreeMap::new();
    for pair in pairs {
        count_step();
        let served = [0, 1].map(|side| {
            let both = sites[side].zip(pair.specs[side]);
            both.filter(|(site, ingress)| ingress.entrances_to(site).next().is_some())
        });
        let is_common = served.iter().all(Option::is_some);
        let inherits = served.map(|it| it.is_some_and(|(site, _)| site.auth.is_none()));
        // The tokens or authorities matter only if they are compared with others.
        let is_unchanged = inherits == [true; 2] && pair.auth_ids[0] == pair.auth_ids[1];
        let key = [0, 1].map(|side| {
            let (site, ingress) = served[side]?;
            Some((
                ingress.serves_http_target(site),
                inherits[side].then(|| clients(&ingress.auth)),
                pair.auth_ids[side].filter(|_| inherits[side] && is_common && !is_unchanged),
                is_common.then_some(pair.grants_id),
                // Whether any client gains or loses a site depends on all that decides about addresses.
                (!is_common && (site.has_networks() || ingress.has_networks())).then(|| {
                    (
                        pair.network_ids[side],
                        ingress.bound_range().first.is_ipv4(),
                        ingress.has_front(),
                    )
                }),
            ))
        });
        let specs = served.map(|it| it.map(|(_, ingress)| ingress));
        let (_, addresses) = groups.entry(key).or_insert_with(|| (specs, Vec::new()));
        addresses.push(pair.at.as_str());
    }
    let group = |(specs, addresses): (_, Vec<&str>)| IngressGroup {
        at: list_first(&addresses, LISTED_MAX),
        specs,
    };
    groups.into_values().map(group).collect()
}
