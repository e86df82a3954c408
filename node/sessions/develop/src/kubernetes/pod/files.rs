//! Builds the files of a container's ConfigMap, Secret, downward and projected volumes.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::slice;

use bytes::Bytes;
use mesh_api::workload::{FileVersion, POD_FILES_MAX, is_file_path};

use super::objects::{Volume, VolumeMount};
use super::sources::{Source, Sources, TOKEN_WITHHELD};
use super::variables::{Variable, Variables, expand};
use super::{PodContents, PodView, downward, volumes};
use crate::kubernetes::server::SERVICE_ACCOUNT;

/// The most bytes of all files of a container.
const FILES_BYTES_MAX: usize = 8 << 20;

/// The mode of a file for which the volume sets none.
const DEFAULT_MODE: u32 = 0o644;

const EMPTY_DIR: &str = "emptyDir";

/// A file of a container. It has no `Debug`, because it may be a secret.
pub(crate) struct PodFile {
    pub(crate) content: Bytes,
    pub(crate) version: FileVersion,
}

/// The content of a volume, by relative path.
#[derive(Default)]
struct VolumeContent {
    /// Each file with its mode and whether it is a secret, or the reason why it is withheld.
    files: BTreeMap<PathBuf, Result<(Bytes, u32, bool), String>>,
    /// The reasons for parts whose paths are unknown.
    problems: Vec<String>,
}

/// Adds the files and the data volumes. Call it after the variables, to which `subPathExpr` refers.
pub(super) fn add(contents: &mut PodContents, view: PodView<'_>, sources: &Sources) {
    let mut mounts = Vec::from_iter(&view.container.volume_mounts);
    // A mount covers the files of those above it.
    mounts.sort_by_key(|mount| absolute(&mount.mount_path));
    for mount in mounts {
        let top = absolute(&mount.mount_path);
        contents.files.retain(|path, _| !path.starts_with(&top));
        (contents.withheld_paths).retain(|path, _| !path.starts_with(&top));
        if volumes::is_data(view, mount) && top != Path::new(SERVICE_ACCOUNT) {
            volumes::add(contents, view, sources, mount);
            continue;
        }
        let found = volume(view, mount).and_then(|volume| Ok((volume, sub_path(contents, mount)?)));
        match found {
            Ok((volume, sub_path)) if volume.other.contains_key(EMPTY_DIR) => {
                let source = normal(&absolute(&volume.name).join(sub_path));
                contents.empty_dirs.insert(top, source);
            }
            Ok((volume, sub_path)) => {
                if sub_path.as_os_str().is_empty() {
                    contents.file_sets.push(top.clone());
                }
                if parts(volume).iter().any(|part| part.secret.is_some()) {
                    contents.of_secrets.insert(top.display().to_string());
                }
                VolumeContent::new(view, volume, sources).mount(contents, &sub_path, top);
            }
            Err(why) => drop(contents.withheld_paths.insert(top, why)),
        }
    }
    for device in &view.container.volume_devices {
        let why = "is a block device, which sessions do not get".into();
        (contents.withheld_paths).insert(absolute(&device.device_path), why);
    }
}

/// Names each `emptyDir` that another container may fill. Call it last, because a withheld object counts as a possible
/// source of variables.
pub(super) fn withhold_shared_content(contents: &mut PodContents, view: PodView<'_>) {
    let spec = &view.pod.spec;
    for mount in &view.container.volume_mounts {
        let path = absolute(&mount.mount_path);
        let writes = |other: &VolumeMount| other.name == mount.name && !other.read_only;
        let mut all = spec.init_containers.iter().chain(&spec.containers);
        if contents.empty_dirs.contains_key(&path)
            && let Some(writer) =
                all.find(|it| it.name != view.container.name && it.volume_mounts.iter().any(writes))
        {
            contents.withheld_objects.insert(
                format!("content of {}", path.display()),
                format!(
                    "a session lacks the files that the container {} writes there",
                    writer.name
                ),
            );
        }
    }
}

/// Returns the parts of all volumes that [`add`] builds.
pub(super) fn mounted_parts(view: PodView<'_>) -> impl Iterator<Item = &Volume> {
    let mounts = view.container.volume_mounts.iter();
    mounts
        .filter_map(move |mount| volume(view, mount).ok())
        .flat_map(parts)
}

fn parts(volume: &Volume) -> &[Volume] {
    match &volume.projected {
        Some(projected) => &projected.sources,
        None => slice::from_ref(volume),
    }
}

/// Returns the volume of a mount, or the reason why all of it is withheld.
fn volume<'a>(view: PodView<'a>, mount: &VolumeMount) -> Result<&'a Volume, String> {
    // Its `ca.crt` would make client libraries look for the token.
    if Path::new(&mount.mount_path) == Path::new(SERVICE_ACCOUNT) {
        return Err(TOKEN_WITHHELD.into());
    }
    let mut all = view.pod.spec.volumes.iter();
    let volume = all.find(|volume| volume.name == mount.name);
    let volume = volume.ok_or("the pod does not define its volume")?;
    match volume.other.keys().next() {
        None => Ok(volume),
        Some(kind) if kind == EMPTY_DIR => Ok(volume),
        Some(kind) => Err(format!(
            "sessions get no volume of the type {kind}: use a persistent volume, or mount it at the agent and add it to workload.volumes"
        )),
    }
}

pub(super) fn sub_path(contents: &PodContents, mount: &VolumeMount) -> Result<PathBuf, String> {
    if mount.sub_path_expr.is_empty() {
        return Ok(normal(Path::new(&mount.sub_path)));
    }
    match expand(&mount.sub_path_expr, contents, &Variables::new()) {
        Variable::Plain(path) => Ok(normal(Path::new(&path))),
        Variable::Secret(_) => Err("its subPathExpr contains a secret".into()),
        Variable::Unknown(why) => Err(format!("its subPathExpr {why}")),
    }
}

impl VolumeContent {
    fn new(view: PodView<'_>, volume: &Volume, sources: &Sources) -> Self {
        let mut content = Self::default();
        let projected_mode = (volume.projected.as_ref()).and_then(|volume| volume.default_mode);
        let mode = |own: Option<u32>| own.or(projected_mode).unwrap_or(DEFAULT_MODE);
        for part in parts(volume) {
            if let Some(source) = Source::new(part.config_map.as_ref(), part.secret.as_ref()) {
                content.add_keys(&source, sources, mode(source.reference.default_mode));
            }
            if let Some(downward) = &part.downward_api {
                for item in &downward.items {
                    let mode = mode(item.mode.or(downward.default_mode));
                    let text = downward::value(view, &item.downward);
                    content.insert(&item.path, text.map(|text| (text.into(), mode, false)));
                }
            }
            for (kind, fields) in &part.other {
                let why = match kind.as_str() {
                    "serviceAccountToken" => TOKEN_WITHHELD.into(),
                    _ => format!("the agent cannot read a source of the type {kind}"),
                };
                match fields["path"].as_str() {
                    Some(path) => content.insert(path, Err(why)),
                    None => content.problems.push(why),
                }
            }
        }
        content
    }

    fn add_keys(&mut self, source: &Source<'_>, sources: &Sources, default_mode: u32) {
        let (data, reference) = (sources.data(source), source.reference);
        let file = |value: &Bytes, mode: Option<u32>| {
            Ok((
                value.clone(),
                mode.unwrap_or(default_mode),
                source.is_secret,
            ))
        };
        for item in &reference.items {
            let key = &item.key;
            let value = (data.clone()).map(|data| data.values.get(key).or(data.binary.get(key)));
            let entry = match value {
                Ok(Some(value)) => file(value, item.mode),
                Ok(None) if reference.optional => continue,
                Ok(None) => Err(format!("{} has no key {key}", source.resource)),
                Err(why) => Err(why),
            };
            self.insert(&item.path, entry);
        }
        match data {
            _ if !reference.items.is_empty() => {}
            Ok(data) => {
                for (key, value) in data.values.iter().chain(&data.binary) {
                    self.insert(key, file(value, None));
                }
            }
            Err(why) => self.problems.push(why),
        }
    }

    fn insert(&mut self, path: &str, file: Result<(Bytes, u32, bool), String>) {
        self.files.insert(normal(Path::new(path)), file);
    }

    /// Adds the files below `sub_path` at `top`.
    fn mount(mut self, contents: &mut PodContents, sub_path: &Path, top: PathBuf) {
        self.files.retain(|path, _| path.starts_with(sub_path));
        if self.files.is_empty() && self.problems.is_empty() {
            self.problems.push("has no files".into());
        }
        let mut bytes: usize = contents.files.values().map(|file| file.content.len()).sum();
        let mut left_out = 0;
        for (relative, file) in self.files {
            let path = normal(&top.join(relative.strip_prefix(sub_path).unwrap_or(&relative)));
            let count = contents.files.len() + contents.withheld_paths.len();
            let size = file.as_ref().map_or(0, |(content, ..)| content.len());
            match file {
                _ if count >= POD_FILES_MAX || bytes + size > FILES_BYTES_MAX => left_out += 1,
                Ok((content, mode, is_secret)) if is_file_path(&path) => {
                    bytes += size;
                    let version = FileVersion::new(&content, mode, is_secret);
                    contents.files.insert(path, PodFile { content, version });
                }
                Ok(_) => self.problems.push("has a path that is not valid".into()),
                Err(why) => drop(contents.withheld_paths.insert(path, why)),
            }
        }
        if left_out > 0 {
            self.problems.push(format!(
                "{left_out} of its files exceed the limit of {POD_FILES_MAX} files and {} MiB: offer them with workload.volumes",
                FILES_BYTES_MAX >> 20
            ));
        }
        if !self.problems.is_empty() {
            (contents.withheld_paths).insert(top, self.problems.join("; "));
        }
    }
}

pub(super) fn absolute(path: &str) -> PathBuf {
    normal(&Path::new("/").join(path))
}

/// Removes `.` and a final slash.
fn normal(path: &Path) -> PathBuf {
    let relative = path.strip_prefix(".").unwrap_or(path);
    relative.components().collect()
}
