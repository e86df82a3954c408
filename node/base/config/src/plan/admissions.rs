//! The clients that gain or lose an ingress, a site or the admin listener.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::access::{AccessChange, AccessEffect, directions};
use super::differences;
use crate::rights::listed;
use crate::secret::TokenTable;
use crate::{
    AdminListen, ClientNetworks, Entrance, IngressAuth, IngressConfig, IngressProtocol, NodeSpec,
    RoleConfig, SsoEntry, https_ingresses,
};

/// The clients of an ingress, of a site at some ingresses, or of the admin listener, in the form that a plan compares.
#[derive(PartialEq)]
pub(super) struct Admission {
    auth: IngressAuth,
    /// Its own lists. A change of those of a site's ingress is reported once, for the ingress.
    allow_from: ClientNetworks,
    deny_from: ClientNetworks,
    /// Whether it is a site whose ingress has such lists too.
    has_ingress_networks: bool,
    /// Whether all those lists together leave an address.
    has_address: bool,
    /// Empty if there is no fixed one.
    destination: String,
}

impl Admission {
    fn of_ingress(ingress: &IngressConfig, destination: String) -> Self {
        Self {
            auth: ingress.auth.clone(),
            allow_from: ingress.allow_from.clone(),
            deny_from: ingress.deny_from.clone(),
            has_ingress_networks: false,
            has_address: ingress
                .entrance()
                .is_none_or(|entrance| entrance.check_addresses().is_ok()),
            destination,
        }
    }

    /// Returns `None` unless `entrance` is that of a site.
    pub(super) fn of_site(entrance: Entrance<'_>) -> Option<Self> {
        let site = entrance.site()?;
        let mut destination = site.destination() + site.target_path.as_deref().unwrap_or_default();
        if let Some(standby) = &site.standby {
            destination += &format!(" (standby: {standby})");
        }
        Some(Self {
            auth: entrance.auth().clone(),
            allow_from: site.allow_from.clone(),
            deny_from: site.deny_from.clone(),
            has_ingress_networks: entrance.ingress.has_networks(),
            has_address: entrance.check_addresses().is_ok(),
            destination,
        })
    }

    /// Returns `None` unless `entrance` is that of a site with `open_preflight`.
    pub(super) fn of_preflights(entrance: Entrance<'_>) -> Option<Self> {
        entrance.site().filter(|site| site.open_preflight)?;
        Some(Self {
            auth: IngressAuth::Open,
            destination: String::new(),
            ..Self::of_site(entrance)?
        })
    }

    /// Describes the clients, unless the lists of networks leave none.
    fn admitted(&self) -> Option<String> {
        if !self.has_address {
            return None;
        }
        let mut who = match self.auth.sso() {
            Some(sso) if sso.tokens.is_some() => {
                format!("{} and clients with a token", logins(&sso.people))
            }
            Some(sso) => logins(&sso.people),
            None => clients(&self.auth).to_owned(),
        };
        if let Some(networks) = self.allow_from.networks() {
            who += &format!(" in {}", listed(networks));
        }
        if let Some(networks) = self.deny_from.non_empty() {
            who += &format!(" outside {}", listed(networks));
        }
        // They are not named, because thousands of sites can share an ingress with long lists.
        if self.has_ingress_networks {
            who += ", from the networks that the ingress admits";
        }
        Some(who)
    }
}

/// Collects the changes of admissions.
#[derive(Default)]
pub(super) struct AdmissionChanges {
    changes: Vec<AccessChange>,
    /// Thousands of sites can share a file of tokens, so each pair of files is compared once.
    token_files: Vec<([Arc<TokenTable>; 2], Vec<String>)>,
    positions: BTreeMap<[*const TokenTable; 2], usize>,
}

impl AdmissionChanges {
    /// Compares the ingresses and the admin listener.
    pub(super) fn of_listeners<C: RoleConfig>(old: &NodeSpec<C>, new: &NodeSpec<C>) -> Self {
        let mut all = Self::default();
        for (name, old, new) in differences(&listeners(old), &listeners(new)) {
            all.compare(name, old, new);
        }
        all
    }

    pub(super) fn push(&mut self, change: AccessChange) {
        self.changes.push(change);
    }

    pub(super) fn compare(&mut self, name: &str, old: Option<&Admission>, new: Option<&Admission>) {
        let changes = &mut self.changes;
        let (Some(old), Some(new)) = (old, new) else {
            for (effect, side) in [(AccessEffect::Loses, old), (AccessEffect::Gains, new)] {
                let who = side.and_then(Admission::admitted);
                changes.extend(who.map(|who| effect.of(who, name)));
            }
            return;
        };
        self.compare_auth(name, &old.auth, &new.auth);
        let changes = &mut self.changes;
        let allowed = directions(&old.allow_from, &new.allow_from);
        let denied = directions(&new.deny_from, &old.deny_from);
        for (effect, with, without) in allowed.into_iter().chain(denied) {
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

    fn compare_auth(&mut self, name: &str, old: &IngressAuth, new: &IngressAuth) {
        match (old, new) {
            _ if old == new => return,
            (_, IngressAuth::Open) => return self.push(AccessEffect::Gains.of(clients(new), name)),
            (IngressAuth::Open, _) => return self.push(AccessEffect::Loses.of(clients(old), name)),
            _ => {}
        }
        for (effect, with, without) in directions(old.sso(), new.sso()) {
            let others = without.map_or(&[][..], |it| &it.people[..]);
            let people = with.iter().flat_map(|it| &it.people);
            let people = Vec::from_iter(
                people
                    .filter(|it| others.binary_search(it).is_err())
                    .cloned(),
            );
            if !people.is_empty() && !others.contains(&SsoEntry::Everyone) {
                self.push(effect.of(logins(&people), name));
            }
        }
        let without_people = |auth: &IngressAuth| match auth.sso() {
            Some(sso) => sso.tokens.clone().map(IngressAuth::Tokens),
            None => Some(auth.clone()),
        };
        match (without_people(old), without_people(new)) {
            (Some(IngressAuth::Tokens(old)), Some(IngressAuth::Tokens(new))) => {
                let (pair, files) = ([&old, &new].map(Arc::as_ptr), &mut self.token_files);
                let position = *self.positions.entry(pair).or_insert(files.len());
                if position == files.len() {
                    files.push(([old, new], Vec::new()));
                }
                files[position].1.push(name.to_owned());
            }
            (Some(old), Some(new)) if clients(&old) == clients(&new) => {
                self.push(AccessEffect::MayChange.of(clients(&new), name));
            }
            (old, new) => {
                self.changes
                    .extend(old.map(|it| AccessEffect::Loses.of(clients(&it), name)));
                self.changes
                    .extend(new.map(|it| AccessEffect::Gains.of(clients(&it), name)));
            }
        }
    }

    /// Returns the files of tokens whose differences [`Self::into_changes`] names.
    pub(super) fn compared_tokens(&self) -> impl Iterator<Item = &TokenTable> {
        let pairs = self.token_files.iter().map(|(pair, _)| pair);
        pairs.flatten().map(Arc::as_ref)
    }

    pub(super) fn into_changes(mut self) -> Vec<AccessChange> {
        for ([old, new], names) in &self.token_files {
            for (effect, with, without) in directions(old, new) {
                let who = listed(
                    with.names_beyond(without)
                        .map(|name| format!("token:{name}")),
                );
                if !who.is_empty() {
                    self.changes.push(effect.of(who, listed(names)));
                }
            }
        }
        self.changes
    }
}

fn listeners<C: RoleConfig>(spec: &NodeSpec<C>) -> BTreeMap<String, Admission> {
    let mut all = BTreeMap::new();
    if let Some(admin) = &spec.base.common().admin
        && let AdminListen::Tcp(address) = &admin.listen
    {
        let admission = Admission {
            auth: admin.auth.clone(),
            allow_from: ClientNetworks::default(),
            deny_from: ClientNetworks::empty(),
            has_ingress_networks: false,
            has_address: true,
            destination: String::new(),
        };
        all.insert(format!("the admin API at {address}"), admission);
    }
    let ingresses = by_address(spec.ingresses());
    for (plain, https) in https_ingresses(spec.ingresses()) {
        let (from, _) = &ingresses[plain];
        let (at, https) = &ingresses[https];
        all.insert(
            format!("ingress {at} through the trusted proxies of ingress {from}"),
            Admission::of_ingress(https, String::new()),
        );
    }
    for (at, ingress) in ingresses {
        let admission = Admission::of_ingress(ingress, destination(&ingress.protocol));
        all.insert(format!("ingress {at}"), admission);
    }
    all
}

/// Gives each ingress a distinct name.
pub(super) fn by_address(ingresses: &[IngressConfig]) -> Vec<(String, &IngressConfig)> {
    let mut counts: BTreeMap<_, usize> = BTreeMap::new();
    let named = ingresses.iter().map(|ingress| {
        // Several ingresses can have the port 0.
        let count = counts.entry(ingress.range()).or_default();
        *count += 1;
        let at = match *count {
            1 => ingress.range().to_string(),
            count => format!("{} (number {count})", ingress.range()),
        };
        (at, ingress)
    });
    named.collect()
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

fn logins(people: &[SsoEntry]) -> String {
    match people {
        [] => "no person".to_owned(),
        _ => format!("people who log in as {}", listed(people)),
    }
}

pub(super) fn clients(auth: &IngressAuth) -> &'static str {
    match auth {
        IngressAuth::Open => "clients without authentication",
        IngressAuth::Tokens(_) => "clients with a token",
        IngressAuth::ClientCa(_) => "clients with a certificate of client_ca",
        IngressAuth::Users => "users of the cluster",
        IngressAuth::Login(_) => "clients that the login service accepts",
        IngressAuth::Sso(_) => "people with a login",
    }
}
