//! Which `[[workload]]` table and which Kubernetes object a name selects.

use std::fmt;
use std::str::FromStr;

use mesh_proto::name::{NodeName, ServiceName};

use super::{SessionsConfig, WorkloadConfig, WorkloadSection};
use crate::api::workload::WorkloadName;
use crate::config::checker::Checker;
use crate::config::sections::agent::check_unique_names;
use crate::config::setting::Setting;
use crate::config::values::word;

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

/// A kind of Kubernetes objects that have pods.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WorkloadKind {
    Deployment,
    StatefulSet,
    DaemonSet,
    Job,
    CronJob,
    Pod,
}

impl WorkloadKind {
    pub const ALL: [Self; 6] = [
        Self::Deployment,
        Self::StatefulSet,
        Self::DaemonSet,
        Self::Job,
        Self::CronJob,
        Self::Pod,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::Deployment => "Deployment",
            Self::StatefulSet => "StatefulSet",
            Self::DaemonSet => "DaemonSet",
            Self::Job => "Job",
            Self::CronJob => "CronJob",
            Self::Pod => "Pod",
        }
    }

    pub(super) fn setting() -> Setting<Self> {
        word(Self::ALL.map(|kind| (kind.as_str(), kind)))
    }
}

impl SessionsConfig {
    /// Returns the table of a workload. One with its name wins over `*`, also if it permits fewer users.
    #[doc(hidden)]
    pub fn workload(&self, name: &WorkloadName) -> Option<&WorkloadConfig> {
        let namespaces = &self.kubernetes.namespaces;
        let name = name.without_default(namespaces);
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
                    workload.name == *service || listed.any(|name| name == service)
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
        let key = format!("workload[{index}].name");
        match &mut workload.name {
            Some(NameOrAny::Any) if namespaces.is_empty() => check.error(
                &key,
                "\"*\" selects objects in Kubernetes",
                "set kubernetes.namespace, or write a name",
            ),
            Some(NameOrAny::Name(name)) => match &name.namespace {
                Some(namespace) if !namespaces.contains(namespace) => check.error(
                    &key,
                    format!("the agent does not read the namespace {namespace}"),
                    "add it to kubernetes.namespaces, or write a name without a dot",
                ),
                _ => *name = name.without_default(namespaces),
            },
            Some(NameOrAny::Any) | None => {}
        }
        for (key, is_set) in [
            ("kind", workload.kind.flatten().is_some()),
            ("container", matches!(workload.container, Some(Some(_)))),
        ] {
            if is_set && namespaces.is_empty() {
                let key = format!("workload[{index}].{key}");
                check.warn(&key, "has no effect: set kubernetes.namespace");
            }
        }
    }
    let names = workloads.iter().map(|workload| &workload.name);
    check_unique_names(check, "workload", names);
}
