//! `mesh kube install --tap`: the config and the rights for ephemeral containers, and the admission policy that
//! confines these rights.

use clap::{Args, ValueEnum};
use mesh_api::tap::{ContainerKind, DATA_VOLUME_TYPES, FILES, TAP, WRITABLE_FILES};
use mesh_proto::name::NodeName;
use serde::Serialize;
use serde_json::{Value, json};

use super::{quoted, rule};

/// The name of the agent's service account, as in `agent.yaml`.
const SERVICE_ACCOUNT: &str = "mesh-agent";

#[derive(Debug, Args)]
pub(super) struct TapArgs {
    /// Let sessions intercept the workloads of --develop, by ephemeral containers.
    #[arg(long, requires = "develop")]
    tap: bool,
    /// Let sessions also intercept requests without their flag, and whole connections.
    #[arg(long, requires = "tap")]
    intercept_all: bool,
    /// Let sessions close the quiet connections from before an intercept, which can cut the requests of others.
    #[arg(long, requires = "tap")]
    close_earlier: bool,
    /// The access of all users of --who to the persistent volumes of those workloads.
    #[arg(long, value_name = "ACCESS", default_value = "none", requires = "tap")]
    volumes: VolumeAccess,
}

/// The values of `workload.pod_volumes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize)]
#[serde(rename_all = "lowercase")]
enum VolumeAccess {
    None,
    Read,
    Write,
}

impl TapArgs {
    /// Adds the keys to a config that has the workload `*`.
    pub(super) fn configure(&self, config: &mut Value, image: &str) {
        if !self.tap {
            return;
        }
        config["kubernetes"]["tap"] = true.into();
        config["kubernetes"]["tap_image"] = image.into();
        let workload = &mut config["workload"][0];
        workload["intercept"] = json!(["*"]);
        if self.intercept_all {
            workload["intercept_all"] = true.into();
        }
        if self.close_earlier {
            workload["close_earlier"] = true.into();
        }
        workload["pod_volumes"] = json!(self.volumes);
    }

    /// Returns the further rules for each namespace of --develop.
    pub(super) fn rules(&self) -> Vec<Value> {
        if !self.tap {
            return Vec::new();
        }
        vec![
            rule("", &["pods/ephemeralcontainers"], &["patch"], None),
            // A WebSocket begins with GET, for which later versions of Kubernetes also require `create`.
            rule("", &["pods/exec"], &["get", "create"], None),
        ]
    }

    /// Returns the policy for the agent in `namespace`, with its binding. It applies in all namespaces, because an
    /// earlier installation may have left a Role in any of them.
    pub(super) fn policy(&self, namespace: &NodeName, image: &str) -> String {
        if !self.tap {
            return String::new();
        }
        // These strings and lists of JSON are also literals of CEL.
        let name_pattern = |kind: &ContainerKind| json!(format!("^{}[1-9][0-9]?$", kind.prefix));
        format!(
            include_str!("policy.yaml"),
            name = quoted(&format!("{namespace}-tap")),
            namespace = quoted(namespace),
            account = json!(format!(
                "system:serviceaccount:{namespace}:{SERVICE_ACCOUNT}"
            )),
            image = json!(image),
            tap_name = name_pattern(&TAP),
            tap_command = json!(TAP.command),
            tap_exec = json!(TAP.exec),
            tap_directory = json!(TAP.working_directory),
            files_name = name_pattern(&FILES),
            writable_name = name_pattern(&WRITABLE_FILES),
            files_command = json!(FILES.command),
            files_exec = json!(FILES.exec),
            files_directory = json!(FILES.working_directory),
            volume_types = json!(DATA_VOLUME_TYPES),
            may_read = self.volumes != VolumeAccess::None,
            may_write = self.volumes == VolumeAccess::Write,
        )
    }

    pub(super) fn notes(&self, image: &str) -> Vec<String> {
        if !self.tap {
            return Vec::new();
        }
        let mut notes = vec![
            "only the ValidatingAdmissionPolicy keeps the agent from controlling the pods of --develop: \
             if kubectl fails to create it or its binding, install again without --tap".into(),
            "intercepts need root and NET_ADMIN in the pod, \
             which the Pod Security levels baseline and restricted refuse; \
             there, put an agent in front of the Service with service.listen".into(),
            format!(
                "the pods of --develop must be able to pull {image}, with their own imagePullSecrets"
            ),
        ];
        let verb = match self.volumes {
            VolumeAccess::None => return notes,
            VolumeAccess::Read => "read",
            VolumeAccess::Write => "read and change",
        };
        notes.push(format!(
            "all users of --who can {verb} the claims of the workloads of --develop, such as the files of databases, \
             also without --secrets-for"
        ));
        notes
    }
}
