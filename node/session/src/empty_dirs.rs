//! Gives a session a private, writable directory for each `emptyDir` of a pod.

use std::collections::BTreeMap;
use std::fs::{self, DirBuilder};
use std::io;
use std::os::unix::fs::{DirBuilderExt as _, lchown};
use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use mesh_core::api::workload::{Workload, is_file_path};

use super::isolation::{Isolation, sudo_user};
use super::undo_journal::{Change, SessionDir};
use super::{files, volume};

/// The most directories of a session.
const DIRECTORIES_MAX: usize = 64;

/// Removes the notices that are meant for sessions without such directories.
pub(super) fn accept(workload: &mut Workload) {
    for path in workload.empty_dirs.keys() {
        workload.withheld.remove(&path.display().to_string());
    }
}

#[derive(Default)]
pub(super) struct EmptyDirs {
    /// They stay until the session ends, because commands may use them.
    created: Vec<PathBuf>,
    /// Each with the reason.
    pub(super) withheld: BTreeMap<PathBuf, String>,
}

impl EmptyDirs {
    /// Creates the missing directories. Call it before files and volumes are created, which may lie in them.
    pub(super) async fn update(
        &mut self,
        workload: &Workload,
        isolation: &mut Isolation,
        session: &SessionDir,
    ) {
        self.withheld
            .retain(|path, _| workload.empty_dirs.contains_key(path));
        for (path, source) in &workload.empty_dirs {
            if self.created.contains(path) || self.withheld.contains_key(path) {
                continue;
            }
            if let Err(error) = self.create(path, source, isolation, session).await {
                self.withheld.insert(path.clone(), format!("{error:#}"));
            }
        }
    }

    async fn create(
        &mut self,
        path: &Path,
        source: &Path,
        isolation: &mut Isolation,
        session: &SessionDir,
    ) -> Result<()> {
        ensure!(
            self.created.len() < DIRECTORIES_MAX,
            "a session has at most {DIRECTORIES_MAX} mounts of an emptyDir"
        );
        ensure!(is_file_path(source), "has a subPath that is not valid");
        let place = files::place_of_pod(path, isolation.mode()).map_err(anyhow::Error::msg)?;
        if let Some(namespaces) = isolation.namespaces() {
            namespaces
                .add_empty_dir(&place, source.strip_prefix("/")?)
                .await?;
        } else {
            volume::create_directory(place.parent().unwrap_or(&place), session)?;
            session.record(&Change::Directory(place.clone()))?;
            DirBuilder::new().mode(0o700).create(&place)?;
            // Only now is it certain that all content will be the session's.
            session.record(&Change::EmptyDir(place.clone()))?;
            lchown(&place, sudo_user(), None)?;
        }
        self.created.push(path.into());
        Ok(())
    }
}

/// Removes a directory outside the namespaces with its content, but never the files of a volume in it.
pub(super) fn remove(path: &Path) -> io::Result<()> {
    // The table escapes these characters.
    let escaped = ['\\', ' ', '\t', '\n']
        .into_iter()
        .fold(path.display().to_string(), |text, character| {
            text.replace(character, &format!("\\{:03o}", u32::from(character)))
        });
    let table = fs::read("/proc/self/mounts")?;
    let table = String::from_utf8_lossy(&table);
    let mut points = table.lines().filter_map(|line| line.split(' ').nth(1));
    if let Some(point) = points.find(|point| Path::new(point).starts_with(&escaped)) {
        return Err(io::Error::other(format!("unmount {point} first")));
    }
    fs::remove_dir_all(path)
}
