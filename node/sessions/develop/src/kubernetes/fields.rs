//! The fields that several models of Kubernetes objects share, and the rule that names a pod's workload.

use std::collections::BTreeMap;
use std::fmt;

use mesh_config::WorkloadKind;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::client::encode;

/// The least number of digits in the name of a CronJob's Job, which counts minutes since 1970.
const SCHEDULE_DIGITS_MIN: usize = 8;

/// The metadata of a pod or its owner. Annotations can be large and change often, so `A` selects what is kept of them.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata<A = IgnoredAny> {
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) creation_timestamp: Option<String>,
    pub(super) deletion_timestamp: Option<String>,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) annotations: A,
    pub(super) owner_references: Owners,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
pub(super) struct Owners(Vec<Owner>);

impl Owners {
    pub(super) fn controller(&self) -> Option<&Owner> {
        self.0.iter().find(|owner| owner.controller)
    }

    /// Not all operators mark their resource as the controller.
    pub(super) fn first(&self) -> Option<&Owner> {
        self.controller().or(self.0.first())
    }
}

#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Owner {
    pub(super) kind: String,
    pub(super) name: String,
    api_version: String,
    uid: String,
    controller: bool,
}

impl Owner {
    /// Returns the path of its API if Kubernetes itself defines its kind. Other groups reuse names such as `Job`.
    pub(super) fn built_in_api(&self) -> Option<&'static str> {
        let api = api_of(&self.kind)?;
        let (_, version) = api.split_once('/')?;
        (self.api_version == version).then_some(api)
    }

    /// Returns the built-in workload of the pods that this object controls, judging by its kind and name alone.
    pub(super) fn workload(&self) -> Option<(WorkloadKind, &str)> {
        let name = self.name.as_str();
        let (stem, suffix) = name.rsplit_once('-').unwrap_or((name, ""));
        let is_scheduled = suffix.len() >= SCHEDULE_DIGITS_MIN && suffix.parse::<u64>().is_ok();
        match self.kind.as_str() {
            "ReplicaSet" => Some((WorkloadKind::Deployment, stem)),
            "Job" if is_scheduled => Some((WorkloadKind::CronJob, stem)),
            kind => Some((WorkloadKind::named(kind)?, name)),
        }
    }

    /// Whether this object is the workload, or was created by it. A session may also name one Job of a CronJob.
    pub(super) fn belongs_to(&self, kind: WorkloadKind, name: &str) -> bool {
        if self.name == name {
            return self.kind == kind.as_str();
        }
        self.workload() == Some((kind, name))
    }
}

/// Returns the path of the API that has a built-in kind, if its objects are pods or own pods.
pub(super) fn api_of(kind: &str) -> Option<&'static str> {
    match kind {
        "Deployment" | "StatefulSet" | "DaemonSet" | "ReplicaSet" => Some("apis/apps/v1"),
        "Job" | "CronJob" => Some("apis/batch/v1"),
        "Pod" | "ReplicationController" => Some("api/v1"),
        _ => None,
    }
}

/// Returns the path of an object of a built-in kind within its namespace, such as `jobs/migrate`.
pub(super) fn resource(kind: &str, name: &str) -> String {
    format!("{}s/{}", kind.to_lowercase(), encode(name))
}

#[derive(Clone, Default, PartialEq, Deserialize)]
pub(super) struct Conditions(Vec<Condition>);

impl Conditions {
    pub(super) fn is_true(&self, name: &str) -> bool {
        let mut all = self.0.iter();
        all.any(|condition| condition.r#type == name && condition.status == "True")
    }
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Condition {
    r#type: String,
    status: String,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct Address {
    pub(super) ip: String,
}

/// A port of a Service, an EndpointSlice or a container.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Port {
    pub(super) name: String,
    pub(super) protocol: String,
    pub(super) app_protocol: Option<String>,
    #[serde(alias = "containerPort")]
    pub(super) port: u16,
    pub(super) target_port: Option<PortReference>,
}

/// Selects a port of a container.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(untagged)]
pub(super) enum PortReference {
    Number(u16),
    Name(String),
}

impl fmt::Display for PortReference {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Number(number) => write!(formatter, "{number}"),
            Self::Name(name) => write!(formatter, "{name:?}"),
        }
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    pod_owners,
    [r#"[{"apiVersion":"batch/v1","kind":"Job","name":"a-29000000","controller":true}]"#],
    |data: &[u8]| {
        let owners: Owners = serde_json::from_slice(data).unwrap_or_default();
        let Some(owner) = owners.first() else {
            return;
        };
        assert!(
            owner
                .workload()
                .is_none_or(|(_, name)| owner.name.starts_with(name))
        );
        if owner.built_in_api().is_some() {
            let path = resource(&owner.kind, &owner.name);
            assert!(path.matches('/').count() == 1 && !path.contains(['?', '#']));
        }
    }
);

#[cfg(test)]
mod tests {
    use mesh_config::WorkloadKind::{CronJob, Deployment, Job};

    use super::*;

    fn owner(kind: &str, name: &str) -> Owner {
        Owner {
            kind: kind.into(),
            name: name.into(),
            controller: true,
            ..Owner::default()
        }
    }

    #[test]
    fn only_a_job_with_a_time_in_its_name_belongs_to_a_cron_job() {
        let numbered = owner("Job", "report-1");
        assert_eq!(numbered.workload(), Some((Job, "report-1")));
        assert!(!numbered.belongs_to(CronJob, "report"));
        let scheduled = owner("Job", "report-29384756");
        assert_eq!(scheduled.workload(), Some((CronJob, "report")));
        assert!(scheduled.belongs_to(CronJob, "report"));
        assert!(scheduled.belongs_to(Job, "report-29384756"));
    }

    #[test]
    fn a_replica_set_has_the_name_of_its_deployment_and_one_suffix() {
        assert!(owner("ReplicaSet", "web-5d8f").belongs_to(Deployment, "web"));
        for other in ["web", "web-admin-5d8f"] {
            assert!(!owner("ReplicaSet", other).belongs_to(Deployment, "web"));
        }
    }
}
