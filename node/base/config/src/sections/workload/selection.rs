//! Which `[[workload]]` table and which Kubernetes object a name selects.

use std::fmt;
use std::str::FromStr;

use mesh_api::workload::WorkloadName;
use mesh_proto::labels;
use mesh_proto::name::{NodeName, ServiceName};

use super::{SessionsConfig, WorkloadConfig, WorkloadSection};
use crate::checker::Checker;
use crate::full_key::key;
use crate::sections::agent::check_unique_names;
use crate::setting::Setting;
use crate::values::parsed;

/// A name, or `*`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum NameOrAny<T> {
    Name(T),
    Any,
}

impl<T> NameOrAny<T> {
    pub fn name(&self) -> Option<&T> {
        match self {
            Self::Name(name) => Some(name),
            Self::Any => None,
        }
    }
}

impl<T: FromStr> FromStr for NameOrAny<T> {
    type Err = T::Err;

    fn from_str(text: &str) -> Result<Self, T::Err> {
        match text {
            "*" => Ok(Self::Any),
            name => name.parse().map(Self::Name),
        }
    }
}

impl<T: fmt::Display> fmt::Display for NameOrAny<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => name.fmt(f),
            Self::Any => f.write_str("*"),
        }
    }
}

/// The longest name of a kind in Kubernetes, in bytes.
const KIND_BYTES_MAX: usize = 63;

/// The name of any kind of Kubernetes objects, such as `StatefulSet` or `Rollout`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct KindName(String);

impl KindName {
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn is_built_in(&self) -> bool {
        WorkloadKind::named(&self.0).is_some()
    }

    pub(super) fn setting() -> Setting<Self> {
        parsed::<Self>("a kind", |remedy| remedy)
    }
}

impl FromStr for KindName {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let singular = text.strip_suffix('s').unwrap_or(text);
        let mut built_in = WorkloadKind::ALL.map(WorkloadKind::as_str).into_iter();
        // A short name such as `Job` is too close to other real kinds.
        let is_misspelt = |kind: &str| kind.len() > 3 && strsim::osa_distance(kind, text) == 1;
        if let Some(meant) =
            built_in.find(|kind| kind.eq_ignore_ascii_case(singular) || is_misspelt(kind))
            && meant != text
        {
            return Err(format!("write \"{meant}\""));
        }
        let is_valid = text.len() <= KIND_BYTES_MAX
            && text.starts_with(|first: char| first.is_ascii_uppercase())
            && text.bytes().all(|byte| byte.is_ascii_alphanumeric());
        is_valid.then(|| Self(text.into())).ok_or_else(|| {
            "write it as the manifest does, without an API group, as in \"Rollout\"".into()
        })
    }
}

impl fmt::Display for KindName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

labels! {
    /// A kind of workloads that is built into Kubernetes.
    #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
    pub enum WorkloadKind {
        Deployment = "Deployment",
        StatefulSet = "StatefulSet",
        DaemonSet = "DaemonSet",
        Job = "Job",
        CronJob = "CronJob",
        Pod = "Pod",
    }
    pub const ALL;
}

impl WorkloadKind {
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.as_str() == name)
    }
}

impl SessionsConfig {
    /// Returns the table of a workload. One with its name wins over `*`, also if it permits fewer users.
    #[doc(hidden)]
    pub fn workload(&self, name: &WorkloadName) -> Option<&WorkloadConfig> {
        let namespaces = &self.kubernetes.namespaces;
        let name = name.of_table(namespaces);
        let is_listed = |namespace| namespaces.contains(namespace);
        if !name.namespace.as_ref().is_none_or(is_listed) {
            return None;
        }
        [NameOrAny::Name(name), NameOrAny::Any]
            .iter()
            .find_map(|name| self.workloads.iter().find(|table| table.name == *name))
    }

    /// Returns whether `table` permits intercepts of a `[[service]]`. Two stars leave out the services that
    /// another table has in its `name` or `intercept`.
    #[doc(hidden)]
    pub fn permits_intercept(&self, table: &WorkloadConfig, service: &ServiceName) -> bool {
        let has_own_table = || {
            self.workloads.iter().any(|other| {
                let mut listed = other.intercept.iter().filter_map(NameOrAny::name);
                other.name.name().is_some_and(|workload| {
                    workload.service_name().as_ref() == Ok(service)
                        || listed.any(|name| name == service)
                })
            })
        };
        table.intercept.iter().any(|entry| match entry {
            NameOrAny::Name(name) => name == service,
            NameOrAny::Any => table.name != NameOrAny::Any || !has_own_table(),
        })
    }
}

/// Checks the keys that need `[kubernetes]`, and gives each name its shortest spelling.
pub(super) fn check_names(
    check: &mut Checker<'_>,
    workloads: &mut [WorkloadSection],
    namespaces: &[NodeName],
) {
    for (index, workload) in workloads.iter_mut().enumerate() {
        let key = key!(workload[index].name);
        match &mut workload.name {
            Some(NameOrAny::Any) if namespaces.is_empty() => check.error(
                &key,
                "\"*\" selects objects in Kubernetes",
                "set kubernetes.namespace, or write a name",
            ),
            Some(NameOrAny::Name(name)) if name.container.is_some() => {
                check.error(&key, "names a container", "set workload.container instead");
            }
            Some(NameOrAny::Name(name)) => match &name.namespace {
                Some(namespace) if !namespaces.contains(namespace) => check.error(
                    &key,
                    format!("the agent does not read the namespace {namespace}"),
                    "add it to kubernetes.namespaces, or append the namespace to a name that has a dot",
                ),
                _ => *name = name.of_table(namespaces),
            },
            Some(NameOrAny::Any) | None => {}
        }
        let has_extra_kinds = workload.extra_kinds.iter().flatten().next().is_some();
        let has_kind = matches!(workload.kind, Some(Some(_)));
        if has_extra_kinds && (has_kind || matches!(workload.name, Some(NameOrAny::Name(_)))) {
            check.error(
                &key!(workload[index].extra_kinds),
                "applies only to the table \"*\" without a kind",
                "remove one of these keys",
            );
        }
        for (key, is_set) in [
            (key!(workload[index].kind), has_kind),
            (
                key!(workload[index].other_containers),
                workload
                    .other_containers
                    .as_ref()
                    .is_some_and(|it| !it.is_empty()),
            ),
            (
                key!(workload[index].pod_ports),
                workload.pod_ports.as_ref().is_some_and(|it| !it.is_empty()),
            ),
            (
                key!(workload[index].container),
                matches!(workload.container, Some(Some(_))),
            ),
        ] {
            if is_set && namespaces.is_empty() {
                check.warn(&key, "has no effect: set kubernetes.namespace");
            }
        }
    }
    let names = workloads.iter().map(|workload| &workload.name);
    check_unique_names(check, &key!(workload), names);
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(workload_kind, ["Rollout", "statefulsets"], |text: &str| {
    if let Ok(kind) = text.parse::<KindName>() {
        assert_eq!(kind.as_str(), text);
        assert!(text.len() <= KIND_BYTES_MAX && text.chars().all(char::is_alphanumeric));
    }
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kind_is_spelt_as_in_manifests() {
        for kind in ["Deployment", "Rollout", "Prometheus", "K6"] {
            assert_eq!(kind.parse::<KindName>().unwrap().as_str(), kind);
        }
        for (text, remedy) in [
            ("Statefulset", "write \"StatefulSet\""),
            ("deployments", "write \"Deployment\""),
            ("Deploymnet", "write \"Deployment\""),
            ("rollout", "as the manifest does"),
            ("Rollout.argoproj.io", "without an API group"),
            ("", "as the manifest does"),
        ] {
            let error = text.parse::<KindName>().unwrap_err();
            assert!(error.contains(remedy), "{text}: {error}");
        }
    }
}
