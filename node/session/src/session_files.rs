//! Creates the files of a workload in a session, and keeps those of a pod up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use futures_util::future::try_join_all;
use mesh_core::api::workload::{FileVersion, Workload, WorkloadName, sha256};

use super::api::WorkloadApi;
use super::control::SessionInfo;
use super::files;
use super::isolation::{Isolation, sudo_user};
use super::undo_journal::{Change, SessionDir, is_changed};

/// The most files that are fetched at one time.
const CONCURRENT_FETCHES_MAX: usize = 8;

/// The mode of a file of `workload.files`.
const PRIVATE_MODE: u32 = 0o600;

/// The files of a session.
pub(super) struct SessionFiles {
    api: WorkloadApi,
    workload: WorkloadName,
    is_started: bool,
    /// By the workload's path.
    created: BTreeMap<PathBuf, CreatedFile>,
    /// Each with the version that was tried, and the reason.
    withheld: BTreeMap<PathBuf, (Option<FileVersion>, String)>,
}

struct CreatedFile {
    /// Its path with links resolved.
    place: PathBuf,
    /// `None` for a file that is copied only at the start.
    version: Option<FileVersion>,
}

impl SessionFiles {
    pub(super) fn new(api: WorkloadApi, workload: WorkloadName) -> Self {
        Self {
            api,
            workload,
            is_started: false,
            created: BTreeMap::new(),
            withheld: BTreeMap::new(),
        }
    }

    /// Creates, replaces and removes files to match `workload`.
    pub(super) async fn update(
        &mut self,
        workload: &Workload,
        isolation: &mut Isolation,
        directory: &SessionDir,
    ) -> Result<()> {
        let versions = &workload.file_versions;
        self.withheld
            .retain(|path, (tried, _)| tried.is_none() || tried.as_ref() == versions.get(path));
        let removed = self
            .created
            .extract_if(.., |path, file| {
                file.version.is_some() && !versions.contains_key(path)
            })
            .collect::<Vec<_>>();
        for (_, file) in removed {
            file.remove(isolation).await?;
        }
        let outdated = self.outdated(workload, isolation);
        for chunk in outdated.chunks(CONCURRENT_FETCHES_MAX) {
            let fetches = chunk
                .iter()
                .map(|(path, _)| self.api.file(&self.workload, path));
            for ((path, place), content) in chunk.iter().zip(try_join_all(fetches).await?) {
                let wanted = versions.get(path);
                // The content may be newer than the document.
                let version = wanted.map(|it| FileVersion::new(&content, it.mode, it.is_secret));
                let place = place.clone();
                let file = CreatedFile { place, version };
                let previous = self.created.get(path);
                match file.write(&content, previous, isolation, directory).await {
                    Ok(()) => drop(self.created.insert(path.clone(), file)),
                    Err(error) if wanted.is_some() => {
                        let withheld = (wanted.cloned(), format!("{error:#}"));
                        self.withheld.insert(path.clone(), withheld);
                    }
                    Err(error) => return Err(error.context(format!("cannot create {path:?}"))),
                }
            }
        }
        self.is_started = true;
        Ok(())
    }

    pub(super) fn describe(&self, info: &mut SessionInfo) {
        let name = |path: &PathBuf| path.display().to_string();
        info.files = self.created.keys().map(name).collect();
        info.withheld_files = (self.withheld.iter())
            .map(|(path, (_, why))| (name(path), why.clone()))
            .collect();
    }

    /// Returns the files to fetch, each with its place.
    fn outdated(&mut self, workload: &Workload, isolation: &Isolation) -> Vec<(PathBuf, PathBuf)> {
        let copied_once = workload.files.iter().filter(|_| !self.is_started);
        let paths: BTreeSet<_> = copied_once.chain(workload.file_versions.keys()).collect();
        let mut outdated = Vec::new();
        for path in paths {
            let version = workload.file_versions.get(path);
            let place = match self.created.get(path) {
                _ if self.withheld.contains_key(path) => continue,
                Some(file) if file.version.as_ref() == version => continue,
                Some(file) => Ok(file.place.clone()),
                None if version.is_some() => files::place_of_pod(path, isolation.mode()),
                None => files::place(path, isolation.mode()),
            };
            match place {
                Ok(place) => outdated.push((path.clone(), place)),
                Err(why) => drop(self.withheld.insert(path.clone(), (version.cloned(), why))),
            }
        }
        outdated
    }
}

impl CreatedFile {
    async fn write(
        &self,
        content: &[u8],
        previous: Option<&Self>,
        isolation: &mut Isolation,
        directory: &SessionDir,
    ) -> Result<()> {
        let (path, version) = (&self.place, self.version.as_ref());
        // The developer owns the file, and must be able to read it.
        let mode = version.map_or(PRIVATE_MODE, |version| version.mode & 0o755 | 0o400);
        if let Some(namespaces) = isolation.namespaces() {
            let replaces = previous.is_some();
            return namespaces.write_file(path, content, mode, replaces).await;
        }
        ensure!(
            previous.is_none_or(Self::is_unchanged),
            "you have changed it, so it keeps your version"
        );
        let missing: Vec<&Path> = (path.ancestors().skip(1))
            .take_while(|directory| !directory.exists())
            .collect();
        for missing in missing.into_iter().rev() {
            directory.record(&Change::Directory(missing.into()))?;
        }
        directory.record(&Change::File {
            path: path.clone(),
            sha256: sha256(content),
        })?;
        // Outside a namespace, other users see the file too.
        let is_secret = version.is_some_and(|version| version.is_secret);
        let mode = if is_secret { mode & 0o700 } else { mode };
        files::write(path, content, mode, previous.is_some())?;
        Ok(std::os::unix::fs::lchown(path, sudo_user(), None)?)
    }

    async fn remove(&self, isolation: &mut Isolation) -> Result<()> {
        let path = &self.place;
        let removed = match isolation.namespaces() {
            Some(namespaces) => namespaces.remove_file(path).await,
            None if path.exists() && self.is_unchanged() => {
                std::fs::remove_file(path).map_err(Into::into)
            }
            None => Ok(()),
        };
        removed.with_context(|| format!("cannot remove {path:?}"))
    }

    fn is_unchanged(&self) -> bool {
        let version = self.version.as_ref();
        version.is_some_and(|version| !is_changed(&self.place, &version.sha256))
    }
}
