//! Finds the paths in a volume on which the mounts of containers depend.

use std::collections::BTreeSet;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use super::{DataVolume, PodView, Sources, VolumeMount, absolute, sub_path_in};

/// The most bytes of all paths. They must fit in the first line of `mesh tap files`.
const PATHS_BYTES_MAX: usize = 8 << 10;

/// Paths from the top of a volume.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct MountPoints {
    /// The application sees other mounts there, and not the content of the volume.
    pub(crate) covered: BTreeSet<PathBuf>,
    /// The mount points and `subPath`s of all containers. Removing or replacing one would detach its mount.
    pub(crate) fixed: BTreeSet<PathBuf>,
}

/// Returns those of the volume of `served` in all running pods, and whether they are complete.
pub(super) fn find(
    view: PodView<'_>,
    sources: &Sources,
    served: &VolumeMount,
) -> Result<(MountPoints, bool), String> {
    let (mut points, mut is_complete) = (MountPoints::default(), true);
    let wanted = DataVolume::identity(view.pod, served);
    let containers = view.running.iter().flat_map(|pod| {
        let spec = &pod.spec;
        let all = spec.containers.iter().chain(&spec.init_containers);
        all.chain(&spec.ephemeral_containers)
            .map(move |container| (pod, container))
    });
    for (pod, container) in containers {
        let own = PodView {
            pod,
            container,
            no_pod: None,
            ..view
        };
        let mounts = container.volume_mounts.iter();
        let devices = container.volume_devices.iter().map(|it| &it.device_path);
        let paths = mounts.clone().map(|it| &it.mount_path).chain(devices);
        let paths = Vec::from_iter(paths.map(|path| absolute(path)));
        for mount in mounts.filter(|mount| DataVolume::identity(pod, mount) == wanted) {
            let top = absolute(&mount.mount_path);
            let others = paths.iter().filter(|path| **path != top);
            let nested = Vec::from_iter(others.filter_map(|path| path.strip_prefix(&top).ok()));
            let Ok(sub_path) = sub_path_in(own, sources, mount) else {
                is_complete &= nested.is_empty();
                continue;
            };
            let nested = nested.iter().map(|path| sub_path.join(path));
            if pod.metadata.uid == view.pod.metadata.uid
                && container.name == view.container.name
                && top == absolute(&served.mount_path)
            {
                points.covered.extend(nested.clone());
            }
            points.fixed.extend(nested);
            points
                .fixed
                .extend(sub_path.file_name().is_some().then_some(sub_path));
        }
    }
    let bytes: usize = points.fixed.iter().map(|it| it.as_os_str().len()).sum();
    if bytes > PATHS_BYTES_MAX {
        return Err("the pods have too many mounts within this volume".into());
    }
    Ok((points, is_complete))
}
