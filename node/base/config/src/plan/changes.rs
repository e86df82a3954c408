//! Adds the names of sites, ingresses and other entries to the keys that a reload reports.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use super::differences;
use crate::reload::{IngressChange, IngressChanges};
use crate::{AgentSpec, IngressConfig, ProxySpec, Site};

/// A key, or an entry of a repeated section, that differs.
#[derive(Debug, Serialize)]
pub(super) struct KeyChange {
    /// `added`, `removed` or `changed`.
    action: &'static str,
    key: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    /// The keys of the entry that differ.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    fields: Vec<String>,
}

impl KeyChange {
    pub(super) fn of(key: &str) -> Self {
        Self {
            action: "changed",
            key: key.to_owned(),
            name: None,
            fields: Vec::new(),
        }
    }

    fn of_entry(action: &'static str, key: &str, name: &str, fields: Vec<String>) -> Self {
        Self {
            action,
            key: key.to_owned(),
            name: Some(name.to_owned()),
            fields,
        }
    }
}

impl fmt::Display for KeyChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.action, self.key)?;
        if let Some(name) = &self.name {
            write!(f, " {name}")?;
        }
        if !self.fields.is_empty() {
            write!(f, ": {}", self.fields.join(", "))?;
        }
        Ok(())
    }
}

/// The indexes in `ingresses` refer to `written`.
pub(super) fn of_proxy(
    keys: &[String],
    old: &ProxySpec,
    new: &ProxySpec,
    ingresses: &IngressChanges,
    written: &[IngressConfig],
) -> Vec<KeyChange> {
    expand(keys, |key| match key {
        "site" => entries(key, &[old, new].map(served_sites), |old, new| {
            old.changed_keys(new)
        }),
        "grant" => {
            let grants = [old, new]
                .map(|spec| BTreeMap::from_iter(spec.grants.iter().map(|it| (it.to_string(), ()))));
            entries(key, &grants, no_fields)
        }
        "sets" => entries(key, &[old.sets.members(), new.sets.members()], no_fields),
        _ => Vec::from_iter(ingresses.get(key).and_then(|it| of_ingress(it, written))),
    })
}

pub(super) fn of_agent(keys: &[String], old: &AgentSpec, new: &AgentSpec) -> Vec<KeyChange> {
    expand(keys, |key| match key {
        "sets" => entries(key, &[old.sets.members(), new.sets.members()], no_fields),
        _ => Vec::new(),
    })
}

/// Replaces each key with its details, if it has any.
fn expand(keys: &[String], details: impl Fn(&str) -> Vec<KeyChange>) -> Vec<KeyChange> {
    let mut changes = Vec::new();
    for key in keys {
        let found = details(key);
        if found.is_empty() {
            changes.push(KeyChange::of(key));
        }
        changes.extend(found);
    }
    changes
}

fn served_sites(spec: &ProxySpec) -> BTreeMap<String, &Site> {
    spec.sites
        .iter()
        .map(|site| (site.label.clone(), site))
        .collect()
}

fn entries<T: PartialEq>(
    key: &str,
    [old, new]: &[BTreeMap<String, T>; 2],
    fields: impl Fn(&T, &T) -> Vec<String>,
) -> Vec<KeyChange> {
    let changes = differences(old, new).map(|(name, old, new)| match (old, new) {
        (Some(old), Some(new)) => KeyChange::of_entry("changed", key, name, fields(old, new)),
        (Some(_), None) => KeyChange::of_entry("removed", key, name, Vec::new()),
        (None, _) => KeyChange::of_entry("added", key, name, Vec::new()),
    });
    changes.collect()
}

fn no_fields<T>(_: &T, _: &T) -> Vec<String> {
    Vec::new()
}

fn of_ingress(change: &IngressChange, written: &[IngressConfig]) -> Option<KeyChange> {
    let (action, range, fields) = match change {
        IngressChange::Added(index) => ("added", written.get(*index)?.range(), Vec::new()),
        IngressChange::Changed(index, field) => {
            ("changed", written.get(*index)?.range(), vec![field.clone()])
        }
        IngressChange::Removed(range) => ("removed", *range, Vec::new()),
    };
    Some(KeyChange::of_entry(
        action,
        "ingress",
        &range.to_string(),
        fields,
    ))
}
