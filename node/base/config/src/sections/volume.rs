//! `workload.volumes` and `workload.pod_volumes`.

use std::path::PathBuf;

use mesh_api::workload::VOLUMES_MAX;
use mesh_proto::name::ServiceName;

use super::workload::absolute_path;
use crate::checker::Checker;
use crate::declare::settings;
use crate::full_key::{FullKey, Table, name};
use crate::input;
use crate::setting::Setting;
use crate::values::{boolean, name, path, table, word};

impl Table for VolumeConfig {
    type Section = VolumeSection;
}

settings! {
    /// A directory of the agent's host that developer sessions mount.
    #[derive(Debug, Clone, PartialEq, Eq)]
    #[allow(unreachable_pub, reason = "the macro declares public items")]
    pub struct VolumeConfig from VolumeSection;

    required {
        /// The name in `mesh session mount`.
        name: ServiceName => name("a volume name").example(r#""data""#).live(),
        /// The directory on the agent's host.
        path: PathBuf => path().and_then(check_directory).example(r#""/srv/web""#).live(),
        /// The path at which the workload, and the commands of a session, see it.
        mount: PathBuf => absolute_path("a directory below /").example(r#""/var/lib/web""#).live(),
    }
    optional {
        /// Whether developers may change it, with `--write`.
        write: bool = false => boolean().live(),
    }
}

/// What sessions may do with the data volumes of a workload's pod.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PodVolumeAccess {
    None,
    Read,
    Write,
}

impl PodVolumeAccess {
    pub(super) fn setting() -> Setting<Self> {
        word([
            ("none", Self::None),
            ("read", Self::Read),
            ("write", Self::Write),
        ])
    }
}

pub(super) fn volumes() -> Setting<Vec<VolumeConfig>> {
    let list = table::<VolumeSection>()
        .list()
        .at_most(VOLUMES_MAX, "split them over several workloads");
    list.and_then(|check, key, volumes| {
        for (index, volume) in volumes.iter().enumerate() {
            for (first, other) in volumes[..index].iter().enumerate() {
                if volume.name.is_some() && volume.name == other.name {
                    check.error(
                        &key.index(index).entry(name!(workload.volumes, name)),
                        format!("is the name of volumes[{first}] too"),
                        "give every volume a name of its own",
                    );
                }
                if let (Some(one), Some(other)) = (&volume.mount, &other.mount)
                    && (one.starts_with(other) || other.starts_with(one))
                {
                    check.error(
                        &key.index(index).entry(name!(workload.volumes, mount)),
                        format!("overlaps that of volumes[{first}]"),
                        "offer only the outer directory, or choose another path",
                    );
                }
            }
        }
        volumes.into_iter().map(VolumeSection::build).collect()
    })
}

/// A missing directory is only a warning, because it may be mounted after the agent has started.
fn check_directory(check: &mut Checker<'_>, key: &FullKey, path: PathBuf) -> Option<PathBuf> {
    match input::metadata(&path) {
        Ok(found) if found.is_dir() => {}
        Ok(_) => {
            return check.reject(
                key,
                "is not a directory",
                "put a single file into workload.files",
            );
        }
        Err(error) => check.warn(
            key,
            format!(
                "{}: {error}; sessions lack this volume until it exists",
                path.display()
            ),
        ),
    }
    Some(path)
}
