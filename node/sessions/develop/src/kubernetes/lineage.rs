//! Finds the `[[workload]]` tables of a pod, for sessions and taps alike.

#[cfg(test)]
mod tests;

use mesh_config::{KindName, NameOrAny, SessionsConfig, WorkloadConfig, WorkloadKind};
use mesh_proto::name::NodeName;

use super::fields::Owners;
use crate::remedy::{Installer, Remedy, in_config};

/// The first owner of a pod whose kind is not that of a built-in workload.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct CustomOwner {
    /// `None` if the agent may not read the pod's ReplicaSet, and knows only that no Deployment has this name.
    pub(super) kind: Option<String>,
    pub(super) name: String,
    /// Whether no built-in workload lies between it and the pod.
    pub(super) is_nearest: bool,
    /// Whether a built-in workload has the same name. It is read only if a table [`may_name_any_kind`].
    pub(super) has_namesake: Option<bool>,
}

/// A pod or a built-in workload, and the objects that own it.
#[derive(Clone)]
pub(super) struct Lineage {
    /// The objects that `workload` has created, such as the pod.
    parts: Vec<(WorkloadKind, String)>,
    /// The outermost built-in one, judging by the kind and name of the first owner.
    workload: (WorkloadKind, String),
    custom: Option<CustomOwner>,
}

/// The tables that apply in one namespace.
#[derive(Clone, Copy)]
pub(super) struct Tables<'a> {
    pub(super) sessions: &'a SessionsConfig,
    pub(super) namespace: &'a NodeName,
    /// That of the agent's pod, which `*` does not cover.
    pub(super) own_namespace: &'a str,
}

/// A table that covers a pod, and the object by which it does.
pub(super) struct Offer<'a> {
    pub(super) table: &'a WorkloadConfig,
    pub(super) kind: &'a str,
    pub(super) name: &'a str,
}

/// Returns the table with this name, or else `*`.
pub(super) fn table_named<'a>(
    sessions: &'a SessionsConfig,
    namespace: &NodeName,
    name: &str,
) -> Option<&'a WorkloadConfig> {
    sessions.workload(&format!("{name}.{namespace}").parse().ok()?)
}

/// Whether a table applies to the custom owner with its name, unless a built-in workload has that name too. A table with
/// sources of its own is complete without an object, so it must state the kind.
pub(super) fn may_name_any_kind(table: &WorkloadConfig) -> bool {
    table.name != NameOrAny::Any && table.kind.is_none() && !table.has_sources()
}

impl Lineage {
    /// `custom` is the result of `owners::custom_owner` for the first of `owners`.
    pub(super) fn new(
        kind: WorkloadKind,
        name: &str,
        owners: &Owners,
        mut custom: Option<CustomOwner>,
    ) -> Self {
        let (mut parts, mut workload) = (Vec::new(), (kind, name.to_owned()));
        if matches!(kind, WorkloadKind::Pod | WorkloadKind::Job)
            && let Some(owner) = owners.controller()
            && let Some((outer_kind, outer)) = owner.workload()
        {
            parts.push(std::mem::replace(&mut workload, (outer_kind, outer.into())));
            let between = WorkloadKind::named(&owner.kind).filter(|kind| *kind != outer_kind);
            parts.extend(between.map(|kind| (kind, owner.name.clone())));
        }
        if let Some(custom) = &mut custom {
            custom.is_nearest &= kind == WorkloadKind::Pod;
        }
        Self {
            parts,
            workload,
            custom,
        }
    }

    /// Returns the kind and name of the nearest workload that exists.
    pub(super) fn workload(&self) -> (&str, &str) {
        match self.custom.as_ref().filter(|custom| custom.is_nearest) {
            Some(custom) => (custom.kind(), &custom.name),
            None => (self.workload.0.as_str(), &self.workload.1),
        }
    }

    /// Returns the tables that cover the object. That of its built-in workload wins over that of its custom owner,
    /// and both win over `*`. A table that names a part, such as one pod of a StatefulSet, applies in addition.
    pub(super) fn offers<'a>(&'a self, tables: Tables<'a>) -> Vec<Offer<'a>> {
        let parts = self.parts.iter().filter_map(|part| tables.built_in(part));
        let mut offers = Vec::from_iter(parts.filter(Offer::is_named));
        let mut of_workload = tables.built_in(&self.workload);
        if let Some(custom) = self.custom.as_ref().filter(|custom| custom.is_nearest) {
            // The pod only resembles one of a built-in workload, so `*` needs the owner's kind in `extra_kinds`.
            of_workload = of_workload.filter(Offer::is_named);
            if let Some(offer) = &mut of_workload
                && !self.parts.is_empty()
            {
                offer.kind = custom.kind();
            }
        }
        let of_custom = self.custom.as_ref().and_then(|it| tables.custom(it));
        match (of_workload, of_custom) {
            (Some(named), _) if named.is_named() => offers.push(named),
            (_, Some(named)) if named.is_named() => offers.push(named),
            // The table that names the owner may apply, so `*` must wait.
            _ if self
                .custom
                .as_ref()
                .is_some_and(|it| tables.is_undecided(it)) => {}
            (first, second) => offers.extend(first.into_iter().chain(second)),
        }
        offers
    }

    /// Checks that a session with this name may have the object's variables. The error names one that may.
    pub(super) fn check_name(&self, tables: Tables<'_>, name: &str) -> Result<(), String> {
        let offers = self.offers(tables);
        if offers.iter().any(|offer| offer.name == name) {
            return Ok(());
        }
        let custom = self.custom.as_ref();
        let (asked, nearest) = (
            custom.filter(|custom| custom.name == name),
            custom.filter(|custom| custom.is_nearest),
        );
        Err(match (asked, offers.last(), nearest) {
            (Some(_), Some(offer), _) if offer.is_named() => format!(
                "the pods of {name} belong to the {} {}, which has a [[workload]] of its own: use that name",
                offer.kind, offer.name
            ),
            (Some(custom), ..) => custom.refusal(),
            (None, None, Some(custom)) => {
                format!(
                    "{name} belongs to {}, and {}",
                    custom.name,
                    custom.refusal()
                )
            }
            (None, offer, _) => {
                let (kind, outer) = offer.map_or(self.workload(), |it| (it.kind, it.name));
                let table = in_config("a [[workload]]");
                format!(
                    "{name} belongs to the {kind} {outer}: use that name, or name {name} in {table}"
                )
            }
        })
    }
}

impl CustomOwner {
    pub(super) fn kind(&self) -> &str {
        self.kind.as_deref().unwrap_or("workload")
    }

    pub(super) fn may_be(&self, kind: &KindName) -> bool {
        let own = self.kind.as_deref();
        own.map_or(!kind.is_built_in(), |own| own == kind.as_str())
    }

    fn refusal(&self) -> String {
        let (name, table) = (&self.name, in_config("a [[workload]]"));
        match &self.kind {
            Some(kind) => format!(
                "the {kind} {name} is not offered: add {kind} to {}, or name {name} in {table}",
                Remedy::ExtraKinds.name()
            ),
            None => format!(
                "{name} is not offered: name it in {table}; to offer its whole kind, the agent needs `get` on replicasets: {}",
                Installer::of_agent().restore_role()
            ),
        }
    }
}

impl<'a> Tables<'a> {
    fn named(self, name: &str) -> Option<&'a WorkloadConfig> {
        table_named(self.sessions, self.namespace, name).filter(|table| {
            table.name != NameOrAny::Any || self.own_namespace != self.namespace.as_str()
        })
    }

    fn built_in(self, (kind, name): &'a (WorkloadKind, String)) -> Option<Offer<'a>> {
        let (kind, table) = (kind.as_str(), self.named(name)?);
        let is_wanted = table.kind.as_ref().is_none_or(|it| it.as_str() == kind);
        is_wanted.then_some(Offer { table, kind, name })
    }

    /// Whether a table may name the owner, but the agent has not looked for a namesake since the config changed.
    fn is_undecided(self, owner: &CustomOwner) -> bool {
        owner.has_namesake.is_none() && self.named(&owner.name).is_some_and(may_name_any_kind)
    }

    fn custom(self, owner: &'a CustomOwner) -> Option<Offer<'a>> {
        let table = self.named(&owner.name)?;
        let is_kind = |kind: &KindName| Some(kind.as_str()) == owner.kind.as_deref();
        let is_wanted = match (&table.name, &table.kind) {
            (NameOrAny::Any, None) => table.extra_kinds.iter().any(is_kind),
            (NameOrAny::Any, Some(kind)) => is_kind(kind) && !kind.is_built_in(),
            (NameOrAny::Name(_), Some(kind)) => owner.may_be(kind),
            (NameOrAny::Name(_), None) => {
                may_name_any_kind(table) && owner.has_namesake == Some(false)
            }
        };
        is_wanted.then_some(Offer {
            table,
            kind: owner.kind(),
            name: &owner.name,
        })
    }
}

impl Offer<'_> {
    fn is_named(&self) -> bool {
        self.table.name != NameOrAny::Any
    }
}
