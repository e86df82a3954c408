//! Finds the data volumes of a container, and for each a running pod that has it.

mod mount_points;

use std::collections::BTreeMap;
use std::path::PathBuf;

use mesh_api::tap::{DATA_VOLUME_TYPES, FILES};
use mesh_api::workload::is_file_path;
use mesh_proto::name::ServiceName;
use serde_json::{Value, json};

pub(crate) use self::mount_points::MountPoints;
use super::files::{absolute, sub_path};
use super::find::NoPod;
use super::objects::{Container, Pod, VolumeMount};
use super::sources::Sources;
use super::variables::{self, Variables};
use super::{PodContents, PodView};

/// The user in place of an unknown one that must not be root.
const UNPRIVILEGED_USER: u32 = 65534;

/// One mount of a data volume.
pub(crate) struct PodVolume {
    /// The name in sessions.
    pub(crate) name: ServiceName,
    pub(crate) mount: PathBuf,
    /// The name in the pod.
    pub(crate) volume: String,
    pub(crate) sub_path: PathBuf,
    pub(crate) mount_points: MountPoints,
    /// The reason why no config permits writing.
    pub(crate) read_only: Option<&'static str>,
    /// The pod that serves it, or the reason why there is none.
    pub(crate) pod: Result<VolumePod, String>,
}

/// A running pod with a volume.
pub(crate) struct VolumePod {
    pub(crate) name: String,
    pub(crate) uid: String,
    /// Identifies the volume's data across pods, as in `the claim data-db-0`.
    pub(crate) storage: String,
    user: ApplicationUser,
    /// The names of the container's data volumes, each with whether the container may write to it.
    volumes: Vec<(String, bool)>,
}

#[derive(Clone, Copy)]
enum ApplicationUser {
    /// With its group, if that is known.
    Known(u32, Option<u32>),
    /// The image decides, and may choose root.
    Unknown,
    UnknownButNotRoot,
}

/// A volume of one of the [`DATA_VOLUME_TYPES`].
#[derive(Clone, Copy)]
struct DataVolume<'a> {
    kind: &'a str,
    fields: &'a Value,
}

/// Returns whether [`add`] is responsible for a mount.
pub(super) fn is_data(view: PodView<'_>, mount: &VolumeMount) -> bool {
    DataVolume::of(view.pod, mount).is_some()
}

/// Adds a mount of a data volume, or the reason why it is withheld.
pub(super) fn add(
    contents: &mut PodContents,
    view: PodView<'_>,
    sources: &Sources,
    mount: &VolumeMount,
) {
    match build(contents, view, sources, mount) {
        Ok(volume) => contents.volumes.push(volume),
        Err(why) => drop((contents.withheld_paths).insert(absolute(&mount.mount_path), why)),
    }
}

fn build(
    contents: &PodContents,
    view: PodView<'_>,
    sources: &Sources,
    mount: &VolumeMount,
) -> Result<PodVolume, String> {
    let path = absolute(&mount.mount_path);
    let data = DataVolume::of(view.pod, mount).filter(|_| is_file_path(&path));
    let data = data.ok_or("is not a valid path for a volume")?;
    if uses_host(view.pod) {
        return Err("the agent adds no container to a pod with hostNetwork or hostPID: mount the volume at the agent, and add it to workload.volumes".into());
    }
    let running = view.running.iter().find_map(|pod| {
        let container = pod.container(&view.container.name)?;
        let mut mounts = container.volume_mounts.iter();
        let is_same = mounts.any(|own| own.name == mount.name)
            && DataVolume::of(pod, mount)?.storage("") == data.storage("");
        (is_same && !uses_host(pod)).then_some((&**pod, container))
    });
    let (pod, container) = running.unwrap_or((view.pod, view.container));
    let serving = running.map_or(view, |(pod, container)| PodView {
        pod,
        container,
        no_pod: None,
        ..view
    });
    let sub_path = sub_path_in(serving, sources, mount)?;
    let (mount_points, is_complete) = mount_points::find(serving, sources, mount)?;
    let user = ApplicationUser::of(pod, container);
    let volumes = data_volumes(pod, container);
    let read_only = if !data.is_writable(mount) || volumes.contains(&(mount.name.clone(), false)) {
        Some("the pod mounts it read-only")
    } else if matches!(user, ApplicationUser::UnknownButNotRoot) {
        Some("new files would not belong to the application: set runAsUser in the pod")
    } else if !is_complete {
        Some("a container has mounts within it, below a subPathExpr that the agent cannot expand")
    } else {
        None
    };
    let pod = match (running, view.no_pod) {
        (Some(_), _) => Ok(VolumePod {
            name: pod.metadata.name.clone(),
            uid: pod.metadata.uid.clone(),
            storage: data.storage(&format!(" {} ({})", pod.metadata.name, pod.metadata.uid)),
            user,
            volumes,
        }),
        (None, Some(NoPod::Unlisted(why))) => Err(why.clone()),
        (None, _) => Err(format!(
            "no running pod has {}: see `kubectl get pods`",
            data.storage("")
        )),
    };
    Ok(PodVolume {
        name: unused_name(contents, view, &mount.name).ok_or("has a name that is not valid")?,
        mount: path,
        volume: mount.name.clone(),
        sub_path,
        mount_points,
        read_only,
        pod,
    })
}

/// Expands `subPathExpr` with the values of `view.pod`. The session's variables may be those of another pod.
fn sub_path_in(
    view: PodView<'_>,
    sources: &Sources,
    mount: &VolumeMount,
) -> Result<PathBuf, String> {
    let mut own = PodContents::default();
    if !mount.sub_path_expr.is_empty() {
        variables::add(&mut own, view, sources, &Variables::new())
            .map_err(|error| error.to_string())?;
    }
    sub_path(&own, mount)
}

fn uses_host(pod: &Pod) -> bool {
    pod.spec.host_network || pod.spec.host_pid
}

/// Further mounts of the volume `data` are `data-2` and so on.
fn unused_name(contents: &PodContents, view: PodView<'_>, volume: &str) -> Option<ServiceName> {
    let mounts = &view.container.volume_mounts;
    let numbered = (2..=mounts.len() + 1).map(|number| format!("{volume:.56}-{number}"));
    let numbered = numbered.filter(|name| mounts.iter().all(|mount| mount.name != *name));
    std::iter::once(volume.to_owned())
        .chain(numbered)
        .filter_map(|name| name.parse().ok())
        .find(|name| contents.volumes.iter().all(|other| other.name != *name))
}

fn data_volumes(pod: &Pod, container: &Container) -> Vec<(String, bool)> {
    let mut volumes = BTreeMap::new();
    for mount in &container.volume_mounts {
        if let Some(data) = DataVolume::of(pod, mount) {
            *volumes.entry(mount.name.clone()).or_default() |= data.is_writable(mount);
        }
    }
    volumes.into_iter().collect()
}

impl VolumePod {
    /// Returns the fields of the ephemeral container, as the API server returns them. All mounts of a workload share it.
    pub(in crate::kubernetes) fn container_fields(&self, may_write: bool) -> Value {
        let (user, group) = match self.user {
            ApplicationUser::Known(user, group) => (user, group),
            ApplicationUser::Unknown => (0, None),
            ApplicationUser::UnknownButNotRoot => (UNPRIVILEGED_USER, None),
        };
        let mut context = json!({
            "allowPrivilegeEscalation": false,
            "capabilities": { "drop": ["ALL"] },
            "readOnlyRootFilesystem": true,
            "runAsNonRoot": user != 0,
            "runAsUser": user,
            "seccompProfile": { "type": "RuntimeDefault" },
        });
        if let Some(group) = group {
            context["runAsGroup"] = group.into();
        }
        // An application that starts as root often changes to a user with private directories.
        match (user, may_write) {
            (0, true) => {
                context["capabilities"]["add"] = json!(["CHOWN", "DAC_OVERRIDE", "FOWNER"]);
            }
            (0, false) => context["capabilities"]["add"] = json!(["DAC_OVERRIDE"]),
            _ => {}
        }
        let mounts = self.volumes.iter().map(|(name, is_writable)| {
            let path = format!("{}/{name}", FILES.working_directory);
            let mut mount = json!({ "name": name, "mountPath": path });
            if !(may_write && *is_writable) {
                mount["readOnly"] = true.into();
            }
            mount
        });
        json!({ "securityContext": context, "volumeMounts": Vec::from_iter(mounts) })
    }
}

impl ApplicationUser {
    fn of(pod: &Pod, container: &Container) -> Self {
        let (own, shared) = (&container.security_context, &pod.spec.security_context);
        let mut statuses = pod.status.container_statuses.iter();
        let status = statuses.find(|status| status.name == container.name);
        let reported = status.and_then(|status| status.user.linux);
        let user = (own.run_as_user.or(shared.run_as_user)).or(reported.map(|user| user.uid));
        let group = (own.run_as_group.or(shared.run_as_group)).or(reported.map(|user| user.gid));
        match (user, own.run_as_non_root.or(shared.run_as_non_root)) {
            (Some(user), _) => Self::Known(user, group),
            (None, Some(true)) => Self::UnknownButNotRoot,
            (None, _) => Self::Unknown,
        }
    }
}

impl<'a> DataVolume<'a> {
    fn of(pod: &'a Pod, mount: &VolumeMount) -> Option<Self> {
        let mut all = pod.spec.volumes.iter();
        let volume = all.find(|volume| volume.name == mount.name)?;
        let (kind, fields) = volume.other.first_key_value()?;
        DATA_VOLUME_TYPES
            .contains(&kind.as_str())
            .then_some(Self { kind, fields })
    }

    /// Returns a text that is equal for all mounts of the same data, in any pod.
    fn identity(pod: &'a Pod, mount: &VolumeMount) -> Option<String> {
        let data = Self::of(pod, mount)?;
        Some(data.storage(&format!("{} {}", pod.metadata.uid, mount.name)))
    }

    fn is_writable(self, mount: &VolumeMount) -> bool {
        !mount.read_only && self.fields["readOnly"] != true
    }

    /// `pod` is appended for a volume that ends with its pod.
    fn storage(self, pod: &str) -> String {
        let field = |name: &str| self.fields[name].as_str().unwrap_or_default();
        match self.kind {
            "persistentVolumeClaim" => format!("the claim {}", field("claimName")),
            "nfs" => format!("the export {}:{}", field("server"), field("path")),
            kind => format!("the {kind} volume of the pod{pod}"),
        }
    }
}

#[cfg(test)]
mod tests;
