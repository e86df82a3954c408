//! The fields of workloads and their sources that the agent reads. They have no `Debug`, because values may be secrets.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::fields::{Address, Conditions, Metadata, Port};

pub(super) type AnnotatedMetadata = Metadata<BTreeMap<String, String>>;

/// An object that creates pods, or the template of a Job.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Controller {
    pub(super) metadata: AnnotatedMetadata,
    pub(super) spec: ControllerSpec,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ControllerSpec {
    pub(super) template: Pod,
    /// A CronJob has none.
    pub(super) selector: Option<LabelSelector>,
    /// Of a CronJob.
    pub(super) job_template: Option<Box<Controller>>,
    /// Of a StatefulSet.
    pub(super) volume_claim_templates: Vec<ClaimTemplate>,
    pub(super) ordinals: Ordinals,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct LabelSelector {
    pub(super) match_labels: BTreeMap<String, String>,
    pub(super) match_expressions: Vec<LabelRequirement>,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct LabelRequirement {
    pub(super) key: String,
    pub(super) operator: String,
    pub(super) values: Vec<String>,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ClaimTemplate {
    pub(super) metadata: AnnotatedMetadata,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Ordinals {
    pub(super) start: u32,
}

/// A pod, or the template of one.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Pod {
    pub(super) metadata: AnnotatedMetadata,
    pub(super) spec: PodSpec,
    pub(super) status: PodStatus,
}

impl Pod {
    pub(super) fn is_ending(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    /// The pod with the least rank is the source of a session.
    pub(super) fn rank(&self) -> [bool; 3] {
        let is_ready = self.status.conditions.is_true("Ready");
        [self.is_ending(), !is_ready, self.status.phase == "Pending"]
    }

    /// A sidecar may be an init container.
    pub(super) fn containers(&self) -> impl Iterator<Item = &Container> {
        self.spec
            .containers
            .iter()
            .chain(&self.spec.init_containers)
    }

    pub(super) fn container(&self, name: &str) -> Option<&Container> {
        self.containers().find(|container| container.name == name)
    }

    pub(super) fn into_ports(self) -> Vec<Port> {
        let containers = self.spec.containers.into_iter();
        containers.flat_map(|container| container.ports).collect()
    }
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PodSpec {
    pub(super) containers: Vec<Container>,
    pub(super) init_containers: Vec<Container>,
    pub(super) ephemeral_containers: Vec<Container>,
    pub(super) volumes: Vec<Volume>,
    pub(super) service_account_name: Option<String>,
    pub(super) node_name: String,
    pub(super) enable_service_links: Option<bool>,
    pub(super) host_aliases: Vec<HostAlias>,
    pub(super) dns_policy: String,
    pub(super) dns_config: DnsConfig,
    pub(super) host_network: bool,
    #[serde(rename = "hostPID")]
    pub(super) host_pid: bool,
    pub(super) resources: Resources,
    pub(super) security_context: SecurityContext,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct HostAlias {
    pub(super) ip: String,
    pub(super) hostnames: Vec<String>,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct DnsConfig {
    pub(super) nameservers: Vec<String>,
    pub(super) searches: Vec<String>,
}

/// Of a pod or a container.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct SecurityContext {
    pub(super) run_as_user: Option<u32>,
    pub(super) run_as_group: Option<u32>,
    pub(super) run_as_non_root: Option<bool>,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct PodStatus {
    pub(super) phase: String,
    pub(super) container_statuses: Vec<ContainerStatus>,
    pub(super) conditions: Conditions,
    #[serde(rename = "podIPs")]
    pub(super) pod_ips: Vec<Address>,
    #[serde(rename = "hostIP")]
    pub(super) host_ip: String,
    #[serde(rename = "hostIPs")]
    pub(super) host_ips: Vec<Address>,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ContainerStatus {
    pub(super) name: String,
    pub(super) user: ContainerUser,
}

/// Only some container runtimes report it.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ContainerUser {
    pub(super) linux: Option<LinuxUser>,
}

#[derive(Clone, Copy, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(super) struct LinuxUser {
    pub(super) uid: u32,
    pub(super) gid: u32,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Container {
    pub(super) name: String,
    pub(super) env: Vec<EnvVar>,
    pub(super) env_from: Vec<EnvFromSource>,
    pub(super) resources: Resources,
    pub(super) volume_mounts: Vec<VolumeMount>,
    pub(super) volume_devices: Vec<VolumeDevice>,
    pub(super) ports: Vec<Port>,
    pub(super) liveness_probe: serde_json::Value,
    pub(super) readiness_probe: serde_json::Value,
    pub(super) startup_probe: serde_json::Value,
    pub(super) security_context: SecurityContext,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Resources {
    pub(super) limits: BTreeMap<String, String>,
    pub(super) requests: BTreeMap<String, String>,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct EnvVar {
    pub(super) name: String,
    pub(super) value: String,
    pub(super) value_from: Option<EnvVarSource>,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct EnvVarSource {
    pub(super) config_map_key_ref: Option<DataReference>,
    pub(super) secret_key_ref: Option<DataReference>,
    #[serde(flatten)]
    pub(super) downward: DownwardValue,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct EnvFromSource {
    pub(super) prefix: String,
    pub(super) config_map_ref: Option<DataReference>,
    pub(super) secret_ref: Option<DataReference>,
}

/// Names a ConfigMap or a Secret; in `env` also one of its keys, and in a volume its files.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct DataReference {
    #[serde(alias = "secretName")]
    pub(super) name: String,
    pub(super) key: String,
    pub(super) optional: bool,
    pub(super) items: Vec<FileItem>,
    pub(super) default_mode: Option<u32>,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct DownwardValue {
    pub(super) field_ref: Option<FieldSelector>,
    pub(super) resource_field_ref: Option<ResourceSelector>,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct FieldSelector {
    pub(super) field_path: String,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ResourceSelector {
    pub(super) container_name: String,
    pub(super) resource: String,
    pub(super) divisor: String,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct VolumeMount {
    pub(super) name: String,
    pub(super) mount_path: String,
    pub(super) sub_path: String,
    pub(super) sub_path_expr: String,
    pub(super) read_only: bool,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct VolumeDevice {
    pub(super) device_path: String,
}

/// A volume, or one source of a projected volume.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Volume {
    pub(super) name: String,
    pub(super) config_map: Option<DataReference>,
    pub(super) secret: Option<DataReference>,
    #[serde(rename = "downwardAPI")]
    pub(super) downward_api: Option<DownwardVolume>,
    pub(super) projected: Option<ProjectedVolume>,
    /// Any other type, such as `emptyDir`.
    #[serde(flatten)]
    pub(super) other: BTreeMap<String, serde_json::Value>,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct DownwardVolume {
    pub(super) items: Vec<FileItem>,
    pub(super) default_mode: Option<u32>,
}

#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct ProjectedVolume {
    pub(super) sources: Vec<Volume>,
    pub(super) default_mode: Option<u32>,
}

/// A file with the value of a key, or of the downward API.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct FileItem {
    pub(super) path: String,
    pub(super) mode: Option<u32>,
    pub(super) key: String,
    #[serde(flatten)]
    pub(super) downward: DownwardValue,
}

/// A ConfigMap or a Secret.
#[derive(Clone, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct DataObject {
    pub(super) r#type: String,
    pub(super) data: BTreeMap<String, Option<String>>,
    pub(super) binary_data: BTreeMap<String, Option<String>>,
}
