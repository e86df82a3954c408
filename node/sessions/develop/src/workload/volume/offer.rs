//! Decides which data volumes of a pod a workload offers.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use mesh_api::workload::VOLUMES_MAX;
use mesh_config::{PodVolumeAccess, SessionsConfig, WorkloadConfig};

use crate::kubernetes::{PodContents, PodVolume};
use crate::remedy::Remedy;

#[derive(Default)]
pub(in crate::workload) struct VolumeOffer<'a> {
    pub(in crate::workload) volumes: Vec<&'a PodVolume>,
    /// The paths of the others, each with the reason.
    pub(in crate::workload) withheld: BTreeMap<PathBuf, String>,
}

pub(in crate::workload) fn pod_volumes<'a>(
    sessions: &SessionsConfig,
    table: &WorkloadConfig,
    pod: &'a PodContents,
) -> VolumeOffer<'a> {
    let mut offer = VolumeOffer::default();
    for volume in &pod.volumes {
        match offer.obstacle(sessions, table, volume) {
            Some(why) => drop(offer.withheld.insert(volume.mount.clone(), why)),
            None => offer.volumes.push(volume),
        }
    }
    offer
}

impl VolumeOffer<'_> {
    /// Returns the reason why nothing else can appear at `path`.
    pub(in crate::workload) fn covers(&self, path: &Path) -> Option<String> {
        let outer = self.volumes.iter().find(|it| path.starts_with(&it.mount))?;
        Some(format!(
            "lies in the volume {}, and sessions mount nothing within a volume: move it in the pod",
            outer.name
        ))
    }

    fn obstacle(
        &self,
        sessions: &SessionsConfig,
        table: &WorkloadConfig,
        volume: &PodVolume,
    ) -> Option<String> {
        let overlaps =
            |path: &PathBuf| path.starts_with(&volume.mount) || volume.mount.starts_with(path);
        let mounts = table.volumes.iter().map(|own| &own.mount);
        Some(if sessions.kubernetes.tap_image.is_none() {
            format!(
                "a volume of the pod needs {} at the agent",
                Remedy::Tap.name()
            )
        } else if table.pod_volumes == PodVolumeAccess::None {
            let setting = Remedy::ReadVolumes.name_in(table);
            format!("a volume of the pod needs {setting} at the agent")
        } else if table.volumes.iter().any(|own| own.name == volume.name) {
            format!("workload.volumes replaces the volume {}", volume.name)
        } else if let Some(path) = mounts.chain(&table.files).find(|path| overlaps(path)) {
            format!("overlaps {} of the agent's config", path.display())
        } else if table.volumes.len() + self.volumes.len() >= VOLUMES_MAX {
            format!("a workload has at most {VOLUMES_MAX} volumes")
        } else {
            return self.covers(&volume.mount);
        })
    }
}

#[cfg(test)]
mod tests {
    use mesh_config::VolumeConfig;

    use super::*;
    use crate::kubernetes::MountPoints;

    #[test]
    fn the_config_and_overlaps_withhold_volumes() {
        let volume = |name: &str, mount: &str| PodVolume {
            name: name.parse().unwrap(),
            mount: mount.into(),
            volume: name.into(),
            sub_path: PathBuf::new(),
            mount_points: MountPoints::default(),
            read_only: None,
            pod: Err(String::new()),
        };
        let mut pod = PodContents::default();
        let named = [("a", "/a"), ("in", "/a/in"), ("b", "/b"), ("c", "/c")];
        pod.volumes.extend(named.map(|(name, at)| volume(name, at)));
        let more = (10..25).map(|number| volume(&format!("v{number}"), &format!("/v{number}")));
        pod.volumes.extend(more);
        let mut table = WorkloadConfig::any();
        table.volumes = vec![VolumeConfig {
            name: "b".parse().unwrap(),
            path: "/srv".into(),
            mount: "/c/own".into(),
            write: false,
        }];
        let mut sessions = SessionsConfig::default();
        sessions.kubernetes.tap_image = Some("mesh".into());
        assert!(pod_volumes(&sessions, &table, &pod).volumes.is_empty());
        table.pod_volumes = PodVolumeAccess::Read;
        let offer = pod_volumes(&sessions, &table, &pod);
        assert_eq!(offer.volumes.len(), VOLUMES_MAX - 1);
        for (path, why) in [
            ("/a/in", "lies in the volume a"),
            ("/b", "workload.volumes replaces"),
            ("/c", "overlaps /c/own"),
            ("/v24", "at most 16"),
        ] {
            assert!(offer.withheld[Path::new(path)].contains(why), "{path}");
        }
        sessions.kubernetes.tap_image = None;
        assert!(pod_volumes(&sessions, &table, &pod).volumes.is_empty());
    }
}
