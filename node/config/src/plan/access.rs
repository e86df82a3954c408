//! The clients that gain or lose access. Each kind of rule is compared by itself, so another rule may still admit or
//! reject a client.

use std::collections::BTreeMap;
use std::fmt;

use mesh_proto::allow::AllowList;
use serde::Serialize;

use super::admissions::AdmissionChanges;
use super::{grants, sites};
use crate::api::sso::{PERSON_PREFIX, RENAMES_PEOPLE};
use crate::rights::{listed, texts};
use crate::{AgentSpec, NodeSpec, ProxySpec, RoleConfig, TokenTable};

/// The starts of the keys that can change access in ways that a plan does not work out.
const UNEXAMINED_KEYS: [&str; 6] = [
    "tls.ca",
    "trust",
    "service",
    "workload",
    "kubernetes",
    "sso",
];

#[derive(Debug, Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum AccessEffect {
    Loses,
    Gains,
    MayChange,
}

#[derive(Debug, Serialize)]
pub(super) struct AccessChange {
    effect: AccessEffect,
    who: String,
    what: String,
}

impl AccessEffect {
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
    changes.extend(of_node(keys, old, new, admissions));
    changes
}

/// Names the tokens in the files that only `new` uses. [`of_proxy`] calls their holders only "clients with a token".
pub(super) fn of_new_token_files(old: &ProxySpec, new: &ProxySpec) -> Vec<AccessChange> {
    let known = token_files(old);
    let none = TokenTable::default();
    let mut changes = Vec::new();
    for (file, tokens) in token_files(new) {
        let who = listed(
            tokens
                .names_beyond(&none)
                .map(|name| format!("token:{name}")),
        );
        if !known.contains_key(&file) && !who.is_empty() {
            changes.push(
                AccessEffect::Gains.of(who, format!("the sites and ingresses that use {file}")),
            );
        }
    }
    changes
}

/// The keys lack the directory, because a follower's copy has another one than the files of a source.
fn token_files(spec: &ProxySpec) -> BTreeMap<String, &TokenTable> {
    let of_ingresses = spec.ingresses.iter().map(|ingress| &ingress.auth);
    let of_sites = spec.sites.iter().filter_map(|site| site.auth.as_ref());
    let named = of_ingresses.chain(of_sites).filter_map(|auth| {
        let tokens = auth.tokens()?;
        let name = tokens.file.as_ref()?.file_name()?;
        Some((name.to_string_lossy().into_owned(), &**tokens))
    });
    named.collect()
}

pub(super) fn of_agent(keys: &[String], old: &AgentSpec, new: &AgentSpec) -> Vec<AccessChange> {
    let mut changes = of_allow_list("agent.allow", &old.allow, &new.allow);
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

fn of_allow_list(key: &str, old: &AllowList, new: &AllowList) -> Vec<AccessChange> {
    let mut changes = Vec::new();
    for (effect, with, without) in directions(old, new) {
        for rule in texts(&with.0).difference(&texts(&without.0)) {
            changes.push(effect.of("authorized clients", format!("dial {rule} ({key})")));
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
        for entry in without.deny.entries.difference(&with.deny.entries) {
            changes.push(effect.of(entry.to_string(), "connections to this node (tls.deny)"));
        }
    }
    changes.extend(admissions.into_changes());
    for key in keys {
        if UNEXAMINED_KEYS.iter().any(|start| key.starts_with(*start)) {
            changes.push(AccessChange::unknown(key));
        }
    }
    changes
}
