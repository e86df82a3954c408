//! The clients that gain or lose an ingress, a site or the admin listener.

use std::sync::Arc;

use mesh_proto::sorted::SortedMap;

use super::access::{AccessChange, AccessEffect, directions};
use super::differences;
use crate::config::rights::listed;
use crate::config::{
    AdminListen, AuthSpec, ClientNetworks, IngressProtocol, NodeSpec, RoleConfig, Site,
};

/// An ingress, a site at one ingress, or the admin listener.
#[derive(PartialEq)]
struct Entrance {
    auth: AuthSpec,
    allow_from: ClientNetworks,
    /// Empty if there is no fixed one.
    destination: String,
}

impl Entrance {
    fn admitted(&self) -> String {
        match self.allow_from.networks() {
            Some(networks) => format!("{} in {}", clients(&self.auth), listed(networks)),
            None => clients(&self.auth).to_owned(),
        }
    }
}

pub(super) fn compare<C: RoleConfig>(old: &NodeSpec<C>, new: &NodeSpec<C>) -> Vec<AccessChange> {
    let sites = old.sites.iter().chain(new.sites.iter());
    let places = sites.map(|site| (site.label.as_str(), site)).collect();
    let (old, new) = (entrances(old, &places), entrances(new, &places));
    let mut changes = Vec::new();
    // Thousands of sites can share a file of tokens, so each pair of files is compared once.
    let mut token_files = Vec::new();
    let mut positions = SortedMap::new();
    for (name, old, new) in differences(&old, &new) {
        let (Some(old), Some(new)) = (old, new) else {
            changes.extend(old.map(|it| AccessEffect::Loses.of(it.admitted(), name)));
            changes.extend(new.map(|it| AccessEffect::Gains.of(it.admitted(), name)));
            continue;
        };
        match (&old.auth, &new.auth) {
            (old, new) if old == new => {}
            (AuthSpec::Tokens(old), AuthSpec::Tokens(new)) => {
                let pair = [old, new].map(Arc::as_ptr);
                let position: usize = *positions.entry(pair).or_insert(token_files.len());
                if position == token_files.len() {
                    token_files.push((old, new, Vec::new()));
                }
                token_files[position].2.push(name);
            }
            (_, AuthSpec::Open) => changes.push(AccessEffect::Gains.of(clients(&new.auth), name)),
            (AuthSpec::Open, _) => changes.push(AccessEffect::Loses.of(clients(&old.auth), name)),
            (old, new) if clients(old) == clients(new) => {
                changes.push(AccessEffect::MayChange.of(clients(new), name));
            }
            (old, new) => {
                changes.push(AccessEffect::Loses.of(clients(old), name));
                changes.push(AccessEffect::Gains.of(clients(new), name));
            }
        }
        for (effect, with, without) in directions(&old.allow_from, &new.allow_from) {
            changes.extend(
                with.describe_beyond(without)
                    .map(|who| effect.of(who, name)),
            );
        }
        if old.destination != new.destination {
            let what = format!("{name}, which has another destination");
            changes.push(AccessEffect::MayChange.of(clients(&new.auth), what));
        }
    }
    for (old, new, names) in token_files {
        for (effect, with, without) in directions(old, new) {
            let who = listed(
                with.names_beyond(without)
                    .map(|name| format!("token:{name}")),
            );
            if !who.is_empty() {
                changes.push(effect.of(who, listed(&names)));
            }
        }
    }
    changes
}

/// `places` has the sites of both configs. Where one is missing in `spec`, a less specific site may serve its requests.
fn entrances<C: RoleConfig>(
    spec: &NodeSpec<C>,
    places: &SortedMap<&str, &Site>,
) -> SortedMap<String, Entrance> {
    let mut all = SortedMap::new();
    let mut add =
        |name: String, auth: &AuthSpec, networks: &ClientNetworks, destination: String| {
            let entrance = Entrance {
                auth: auth.clone(),
                allow_from: networks.clone(),
                destination,
            };
            all.insert(name, entrance);
        };
    if let Some(admin) = &spec.base.common().admin
        && let AdminListen::Tcp(address) = &admin.listen
    {
        let (auth, networks) = (
            AuthSpec::from(admin.auth.clone()),
            ClientNetworks::default(),
        );
        add(
            format!("the admin API at {address}"),
            &auth,
            &networks,
            String::new(),
        );
    }
    let mut counts: SortedMap<_, usize> = SortedMap::new();
    for ingress in &spec.ingresses {
        // Several ingresses can have the port 0.
        let count = counts.entry(ingress.range()).or_default();
        *count += 1;
        let at = match *count {
            1 => ingress.range().to_string(),
            count => format!("{} (number {count})", ingress.range()),
        };
        add(
            format!("ingress {at}"),
            &ingress.auth,
            &ingress.allow_from,
            destination(&ingress.protocol),
        );
        if !matches!(ingress.protocol, IngressProtocol::Sites { .. }) {
            continue;
        }
        for (label, place) in places {
            let found = spec.sites.lookup(&place.name);
            let found = found.and_then(|found| found.for_path(&place.path));
            let Some(site) = found.filter(|site| !site.is_suspended()) else {
                continue;
            };
            if ingress.serves(site) || ingress.serves_http_target(site) {
                let name = format!("site {label} at {at}");
                if site.open_preflight {
                    add(
                        format!("CORS preflights of {name}"),
                        &AuthSpec::Open,
                        &site.allow_from,
                        String::new(),
                    );
                }
                add(
                    name,
                    site.auth_at(ingress),
                    &site.allow_from,
                    site.destination() + site.target_path.as_deref().unwrap_or_default(),
                );
            }
        }
    }
    all
}

fn destination(protocol: &IngressProtocol) -> String {
    let ports = match protocol {
        IngressProtocol::Http => return String::new(),
        IngressProtocol::Sites { .. } => return "the sites".to_owned(),
        IngressProtocol::Socks5(gateway) | IngressProtocol::Connect(gateway) => {
            return listed(&gateway.agents);
        }
        IngressProtocol::Tcp(ports) => ports,
        IngressProtocol::Udp(udp) => &udp.ports,
    };
    format!("{} of {}", ports.targets, ports.agents)
}

fn clients(auth: &AuthSpec) -> &'static str {
    match auth {
        AuthSpec::Open => "clients without authentication",
        AuthSpec::Tokens(_) => "clients with a token",
        AuthSpec::ClientCa(_) => "clients with a certificate of client_ca",
        AuthSpec::Users => "users of the cluster",
        AuthSpec::Login(_) => "clients that the login service accepts",
    }
}
