//! The directory of a pod's service account, of which sessions get only the namespace.

use std::path::Path;

use bytes::Bytes;
use mesh_api::kube::SERVICE_ACCOUNT;
use mesh_api::workload::{FileVersion, POD_FILES_MAX};

use super::sources::TOKEN_WITHHELD;
use super::{PodContents, PodFile, PodView};

/// Adds the file `namespace`. Only a pod shows whether admission mounts the directory, which it does by default.
pub(super) fn add_namespace(contents: &mut PodContents, view: PodView<'_>) {
    let directory = Path::new(SERVICE_ACCOUNT);
    let is_mounted = view.no_pod.is_some() || contents.withheld_paths.contains_key(directory);
    if !is_mounted || contents.files.len() >= POD_FILES_MAX {
        return;
    }
    let content = Bytes::copy_from_slice(view.namespace.as_bytes());
    let version = FileVersion::new(&content, 0o644, false);
    (contents.files).insert(directory.join("namespace"), PodFile { content, version });
    if contents.withheld_paths.remove(directory).is_some() {
        let why = format!("{TOKEN_WITHHELD}; with --kube-api, programs use the API as you");
        contents.withheld_paths.insert(directory.join("token"), why);
    }
}
