//! The clients that gain or lose access. Each kind of rule is compared by itself, so another rule may still admit or
//! reject a client.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::path::Path;

use mesh_api::sso::{PERSON_PREFIX, RENAMES_PEOPLE};
use mesh_proto::allow::AllowList;
use mesh_proto::target::Target;
use serde::Serialize;

use super::admissions::{AdmissionChanges, clients};
use super::{grants, sites};
use crate::rights::{listed, texts};
use crate::secret::Digest;
use crate::{AgentSpec, DenyList, IngressAuth, NodeSpec, ProxySpec, RoleConfig, TokenTable};

/// The starts of the keys that can change access in ways that a plan does not work out.
const UNEXAMINED_KEYS: [&str; 5] = ["tls.ca", "trust", "workload", "kubernetes", "sso"];

/// The clients whose dials the grants of a proxy permit.
const AUTHORIZED_CLIENTS: &str = "authorized clients";

#[derive(Debug, Clone, Copy, Serialize)]
#[serde(into = "&str")]
pub(super) enum AccessEffect {
    Loses,
    Gains,
    MayChange,
}

#[derive(Debug, Serialize)]
pub(super) struct AccessChange {
    pub(super) effect: AccessEffect,
    pub(super) who: String,
    pub(super) what: String,
}

impl From<AccessEffect> for &str {
    fn from(effect: AccessEffect) -> Self {
        effect.as_str()
    }
}

impl AccessEffect {
    pub(super) fn as_str(self) -> &'static str {
        match self {
            Self::Loses => "loses",
            Self::Gains => "gains",
            Self::MayChange => "may_change",
        }
    }

    pub(super) fn of(self, who: impl Into<String>, what: impl Into<String>) -> AccessChange {
        AccessChange {
            effect: self,
            who: who.into(),
            what: what.into(),
        }
    }
}

impl AccessChange {
    pub(super) fn unknown(key: &str) -> Self {
        AccessEffect::MayChange.of("clients", format!("access that depends on {key}"))
    }
}

impl fmt::Display for AccessChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let effect = match self.effect {
            AccessEffect::Loses => "lost by",
            AccessEffect::Gains => "gained by",
            AccessEffect::MayChange => "may change for",
        };
        write!(f, "{effect} {}: {}", self.who, self.what)
    }
}

/// Returns each effect with two sides: it applies to the permissions that the first has and the second lacks.
pub(super) fn directions<T: Copy>(old: T, new: T) -> [(AccessEffect, T, T); 2] {
    [
        (AccessEffect::Loses, old, new),
        (AccessEffect::Gains, new, old),
    ]
}

pub(super) fn of_proxy(keys: &[String], old: &ProxySpec, new: &ProxySpec) -> Vec<AccessChange> {
    let mut changes = grants::compare(old, new);
    changes.extend(of_allow_list("proxy.allow", &old.allow, &new.allow));
    let mut admissions = AdmissionChanges::of_listeners(old, new);
    sites::compare([old, new], &mut admissions);
    let of_files = of_token_files(old, new, &admissions);
    changes.extend(of_node(keys, old, new, admissions));
    changes.extend(of_files);
    changes
}

/// Names the tokens in the files that only one config uses. `admissions` calls their holders "clients with a token",
/// unless it has compared the file with another one.
fn of_token_files(
    old: &ProxySpec,
    new: &ProxySpec,
    admissions: &AdmissionChanges,
) -> Vec<AccessChange> {
    let compared: BTreeSet<_> = admissions
        .compared_tokens()
        .map(TokenTable::content)
        .collect();
    let old = token_files(old);
    let new = token_files(new);
    let mut changes = Vec::new();
    for (effect, with, without) in directions(&old, &new) {
        let mut files = Vec::new();
        for (content, tokens) in with {
            if !tokens.is_empty() && !without.contains_key(content) && !compared.contains(content) {
                // Without the directory, because a follower's copy has another one than the files of a source.
                let file = tokens.file().and_then(Path::file_name).unwrap_or_default();
                let who = listed(tokens.names().map(|name| format!("token:{name}")));
                files.push((file, who));
            }
        }
        files.sort();
        for (file, who) in files {
            let what = match effect {
                AccessEffect::Loses => format!("authentication with {}", file.display()),
                AccessEffect::Gains | AccessEffect::MayChange => {
                    format!("the sites and ingresses that use {}", file.display())
                }
            };
            changes.push(effect.of(who, what));
        }
    }
    changes
}

/// Returns the tokens of all sites and ingresses, by their contents.
fn token_files(spec: &ProxySpec) -> BTreeMap<Option<Digest>, &TokenTable> {
    let of_ingresses = spec.ingresses.iter().map(|ingress| &ingress.auth);
    let of_sites = spec.sites.iter().filter_map(|site| site.auth.as_ref());
    let tables = of_ingresses.chain(of_sites).filter_map(IngressAuth::tokens);
    tables.map(|tokens| (tokens.content(), &**tokens)).collect()
}

pub(super) fn of_agent(keys: &[String], old: &AgentSpec, new: &AgentSpec) -> Vec<AccessChange> {
    let mut changes = of_allow_list("agent.allow", &old.allow, &new.allow);
    for (effect, with, without) in directions(&service_access(old), &service_access(new)) {
        let differing = with.difference(without);
        changes.extend(differing.map(|(who, what)| effect.of(*who, what)));
    }
    if let Some(key) = old.keys.sso.renaming_key(&new.keys.sso) {
        let what = format!("{key} {RENAMES_PEOPLE}");
        changes.push(AccessEffect::MayChange.of(format!("user:{PERSON_PREFIX}*"), what));
    }
    changes.extend(of_node(
        keys,
        old,
        new,
        AdmissionChanges::of_listeners(old, new),
    ));
    changes
}

/// Returns the clients of each service, and what they reach. A service that moves to another address is thus lost and
/// gained.
fn service_access(spec: &AgentSpec) -> BTreeSet<(&'static str, String)> {
    let mut access = BTreeSet::new();
    for service in &spec.services {
        let target = Target::Service(service.name.clone());
        let target = service.protocol.ip_protocol().to(&target);
        let what = format!("{target} at {}", service.address);
        access.insert((AUTHORIZED_CLIENTS, format!("dial {what}")));
        if let Some(listen) = spec.sessions.listeners.get(&service.name) {
            access.insert((
                clients(&IngressAuth::Open),
                format!("{what}, through {listen}"),
            ));
        }
    }
    access
}

/// A deleted line is no certain gain: the cluster's list keeps the lines of proxies, and may have those of an agent too.
pub(super) fn of_deny_list(old: &DenyList, new: &DenyList) -> Vec<AccessChange> {
    let what = "connections to this node (tls.deny)";
    let mut changes = Vec::new();
    for added in new.entries.difference(&old.entries) {
        changes.push(AccessEffect::Loses.of(added.to_string(), what));
    }
    for deleted in old.entries.difference(&new.entries) {
        let what = format!("{what}, which stay denied while the cluster's deny list has the entry");
        changes.push(AccessEffect::MayChange.of(deleted.to_string(), what));
    }
    changes
}

fn of_allow_list(key: &str, old: &AllowList, new: &AllowList) -> Vec<AccessChange> {
    let mut changes = Vec::new();
    for (effect, with, without) in directions(old, new) {
        for rule in texts(&with.0).difference(&texts(&without.0)) {
            changes.push(effect.of(AUTHORIZED_CLIENTS, format!("dial {rule} ({key})")));
        }
    }
    changes
}

fn of_node<C: RoleConfig>(
    keys: &[String],
    old: &NodeSpec<C>,
    new: &NodeSpec<C>,
    admissions: AdmissionChanges,
) -> Vec<AccessChange> {
    let mut changes = Vec::new();
    for (effect, with, without) in directions(old, new) {
        let others = without.sets.members();
        for (set, members) in with.sets.members() {
            let other = others.get(&set);
            for member in members {
                if other.is_none_or(|other| !other.contains(member)) {
                    changes.push(effect.of(member, format!("membership of {set}")));
                }
            }
        }
    }
    changes.extend(of_deny_list(&old.deny, &new.deny));
    changes.extend(admissions.into_changes());
    for key in keys {
        if UNEXAMINED_KEYS.iter().any(|start| key.starts_with(*start)) {
            changes.push(AccessChange::unknown(key));
        }
    }
    changes
}
