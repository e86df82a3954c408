//! Creates the files of a workload in a session, and keeps those of a pod up to date.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use bytes::Bytes;
use futures_util::future::try_join_all;
use mesh_api::workload::{FileVersion, Workload, WorkloadName, sha256};

use super::api::WorkloadApi;
use super::control::SessionInfo;
use super::empty_dirs::EmptyDirs;
use super::files;
use super::isolation::{Isolation, Mode, sudo_user};
use super::namespace::file_set::{DATA_LINK, FileSet};
use super::undo_journal::{Change, SessionDir, is_changed};

/// The most attempts to fetch files that belong to one version of the workload.
const FETCH_ATTEMPTS_MAX: usize = 3;

/// The mode of a file of `workload.files`.
const PRIVATE_MODE: u32 = 0o600;

/// The files of a session.
pub(super) struct SessionFiles {
    api: WorkloadApi,
    workload: WorkloadName,
    /// The files that come from the session instead of the agent. They are created only at the start.
    pub(super) own: BTreeMap<PathBuf, Bytes>,
    is_started: bool,
    empty_dirs: EmptyDirs,
    /// Of the latest [`FileSet`].
    serial: u64,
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
    /// The top of its [`FileSet`], and its content for the next version of that set.
    set: Option<(PathBuf, Bytes)>,
}

struct FetchedFile {
    path: PathBuf,
    place: PathBuf,
    content: Bytes,
}

/// The difference between two versions of a [`FileSet`].
#[derive(Default)]
struct SetChange {
    /// By the workload's path.
    written: BTreeMap<PathBuf, CreatedFile>,
    /// Relative to the top.
    removed: Vec<PathBuf>,
}

impl SessionFiles {
    pub(super) fn new(api: WorkloadApi, workload: WorkloadName) -> Self {
        Self {
            api,
            workload,
            own: BTreeMap::new(),
            is_started: false,
            empty_dirs: EmptyDirs::default(),
            serial: 0,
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
        self.empty_dirs.update(workload, isolation, directory).await;
        let mut workload = workload.clone();
        for _ in 0..FETCH_ATTEMPTS_MAX {
            if let Some(fetched) = self.fetch_outdated(&workload, isolation.mode()).await? {
                return self.apply(&workload, fetched, isolation, directory).await;
            }
            // The next update brings all other changes.
            let newer = Box::pin(self.api.workload(&self.workload)).await?;
            workload.file_versions.extend(newer.file_versions);
            workload.file_sets = newer.file_sets;
        }
        bail!("the files of the pod change faster than the session can fetch them")
    }

    /// Returns the outdated files, or `None` if one is newer than `workload` and so may not match the others.
    async fn fetch_outdated(
        &mut self,
        workload: &Workload,
        mode: Mode,
    ) -> Result<Option<Vec<FetchedFile>>> {
        let versions = &workload.file_versions;
        self.withheld
            .retain(|path, (tried, _)| tried.is_none() || tried.as_ref() == versions.get(path));
        let outdated = self.outdated(workload, mode);
        let mut fetched = Vec::new();
        for chunk in outdated.chunks(self.api.concurrent_fetches_max()) {
            let fetches = chunk.iter().map(|(path, _)| self.content(path));
            let contents = try_join_all(fetches).await?;
            for ((path, place), content) in chunk.iter().cloned().zip(contents) {
                if versions
                    .get(&path)
                    .is_some_and(|it| it.sha256 != sha256(&content))
                {
                    return Ok(None);
                }
                fetched.push(FetchedFile {
                    path,
                    place,
                    content,
                });
            }
        }
        Ok(Some(fetched))
    }

    async fn apply(
        &mut self,
        workload: &Workload,
        fetched: Vec<FetchedFile>,
        isolation: &mut Isolation,
        directory: &SessionDir,
    ) -> Result<()> {
        let versions = &workload.file_versions;
        let mut sets = BTreeMap::<PathBuf, SetChange>::new();
        let removed = self
            .created
            .extract_if(.., |path, file| {
                file.version.is_some() && !versions.contains_key(path)
            })
            .collect::<Vec<_>>();
        for (_, file) in removed {
            match &file.set {
                Some((top, _)) => {
                    let relative = file.place.strip_prefix(top)?.to_owned();
                    sets.entry(top.clone()).or_default().removed.push(relative);
                }
                None => file.remove(isolation).await?,
            }
        }
        for FetchedFile {
            path,
            place,
            content,
        } in fetched
        {
            let previous = self.created.get(&path);
            let top = match previous {
                Some(file) => file.set.as_ref().map(|(top, _)| top.clone()),
                None => top_of_set(workload, &path, &place, isolation.mode()),
            };
            let mut file = CreatedFile {
                place,
                version: versions.get(&path).cloned(),
                set: None,
            };
            if let Some(top) = top {
                file.set = Some((top.clone(), content));
                sets.entry(top).or_default().written.insert(path, file);
                continue;
            }
            match file.write(&content, previous, isolation, directory).await {
                Ok(()) => drop(self.created.insert(path, file)),
                Err(error) if file.version.is_some() => {
                    self.withheld
                        .insert(path, (file.version, format!("{error:#}")));
                }
                Err(error) => return Err(error.context(format!("cannot create {path:?}"))),
            }
        }
        for (top, change) in sets {
            self.write_set(top, change, isolation).await?;
        }
        self.is_started = true;
        Ok(())
    }

    async fn write_set(
        &mut self,
        top: PathBuf,
        change: SetChange,
        isolation: &mut Isolation,
    ) -> Result<()> {
        let SetChange { written, removed } = change;
        self.serial += 1;
        let mut set = FileSet {
            top,
            serial: self.serial,
            files: Vec::new(),
            removed,
        };
        for (_, file) in (self.created.iter())
            .filter(|(path, _)| !written.contains_key(*path))
            .chain(&written)
        {
            if let Some((top, content)) = &file.set
                && *top == set.top
            {
                let relative = file.place.strip_prefix(top)?.to_owned();
                set.files
                    .push((relative, data_encoding::BASE64.encode(content), file.mode()));
            }
        }
        let namespaces = isolation
            .namespaces()
            .context("the session has not started")?;
        match namespaces.write_file_set(set).await {
            Ok(()) => self.created.extend(written),
            Err(error) if written.is_empty() => {
                return Err(error.context("cannot remove a file of the pod"));
            }
            Err(error) => {
                for (path, file) in written {
                    self.withheld
                        .insert(path, (file.version, format!("{error:#}")));
                }
            }
        }
        Ok(())
    }

    pub(super) fn describe(&self, info: &mut SessionInfo) {
        let name = |path: &PathBuf| path.display().to_string();
        info.files = self.created.keys().map(name).collect();
        info.withheld_files = (self.withheld.iter())
            .map(|(path, (_, why))| (name(path), why.clone()))
            .chain((self.empty_dirs.withheld.iter()).map(|(path, why)| (name(path), why.clone())))
            .collect();
    }

    async fn content(&self, path: &Path) -> Result<Bytes> {
        match self.own.get(path) {
            Some(content) => Ok(content.clone()),
            None => self.api.file(&self.workload, path).await,
        }
    }

    /// Returns the files to fetch, each with its place.
    fn outdated(&mut self, workload: &Workload, mode: Mode) -> Vec<(PathBuf, PathBuf)> {
        let copied_once = workload
            .files
            .iter()
            .chain(self.own.keys())
            .filter(|_| !self.is_started);
        let paths: BTreeSet<_> = copied_once.chain(workload.file_versions.keys()).collect();
        let mut outdated = Vec::new();
        for path in paths {
            let version = workload.file_versions.get(path);
            let place = match self.created.get(path) {
                _ if self.withheld.contains_key(path) => continue,
                Some(file) if file.version.as_ref() == version => continue,
                Some(file) => Ok(file.place.clone()),
                None if version.is_some() => files::place_of_pod(path, mode),
                None => files::place(path, mode),
            };
            match place {
                Ok(place) => outdated.push((path.clone(), place)),
                Err(why) => drop(self.withheld.insert(path.clone(), (version.cloned(), why))),
            }
        }
        outdated
    }
}

/// Returns the top of the set to which a new file belongs. A container has none, because the developer may edit its files.
fn top_of_set(workload: &Workload, path: &Path, place: &Path, mode: Mode) -> Option<PathBuf> {
    if mode != Mode::Namespace || !workload.file_versions.contains_key(path) {
        return None;
    }
    let mut above = path.ancestors().skip(1);
    let top = above.find(|directory| {
        workload
            .file_sets
            .iter()
            .any(|top| top.as_path() == *directory)
    })?;
    let link = files::place_of_pod(&top.join(DATA_LINK), mode).ok()?;
    let top = link.parent()?;
    // A directory of this machine may lie between the two.
    (place.starts_with(top) && files::existing_ancestor(place) == files::existing_ancestor(top))
        .then(|| top.to_owned())
}

impl CreatedFile {
    /// The developer owns the file, and must be able to read it.
    fn mode(&self) -> u32 {
        let version = self.version.as_ref();
        version.map_or(PRIVATE_MODE, |version| version.mode & 0o755 | 0o400)
    }

    async fn write(
        &self,
        content: &[u8],
        previous: Option<&Self>,
        isolation: &mut Isolation,
        directory: &SessionDir,
    ) -> Result<()> {
        let (path, version) = (&self.place, self.version.as_ref());
        let mode = self.mode();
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
