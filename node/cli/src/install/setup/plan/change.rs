//! The differences between a plan and the disk: prints and writes them.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use mesh_os::service::files;
use mesh_proto::tunnel::mask_password;
use tempfile::TempPath;

use super::{Content, PlannedFile};
use crate::install::setup::host::Ownership;
use crate::install::setup::{checksum, temporary};
use crate::terminal::error::{CliError, failed};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Action {
    Keep,
    /// The file to remove does not exist.
    Absent,
    Create,
    Replace,
    Remove,
}

struct Change {
    path: PathBuf,
    action: Action,
    old: String,
    new: String,
    content: Content,
    owner: Ownership,
}

/// What a run does to the files, in the order of its plan.
pub(in crate::install::setup) struct Changes {
    dirs: Vec<(PathBuf, Ownership)>,
    files: Vec<Change>,
}

impl Changes {
    pub(super) fn new(dirs: Vec<(PathBuf, Ownership)>) -> Self {
        let files = Vec::new();
        Self { dirs, files }
    }

    pub(super) fn add(&mut self, file: &PlannedFile, action: Action, old: String) {
        self.files.push(Change {
            path: file.path.clone(),
            action,
            new: file.written(&old),
            old,
            content: file.content,
            owner: file.owner,
        });
    }

    /// Returns the files that change.
    pub(in crate::install::setup) fn paths(&self) -> impl Iterator<Item = &Path> {
        self.changed().map(|it| it.path.as_path())
    }

    /// Returns all files of the plan that exist afterwards, or all that do not.
    pub(in crate::install::setup) fn planned(&self, exist: bool) -> impl Iterator<Item = &Path> {
        let is_selected =
            move |it: &&Change| matches!(it.action, Action::Absent | Action::Remove) != exist;
        self.files
            .iter()
            .filter(is_selected)
            .map(|it| it.path.as_path())
    }

    /// Whether a file is replaced or removed.
    pub(in crate::install::setup) fn is_correction(&self) -> bool {
        self.changed().any(|it| it.action != Action::Create)
    }

    fn changed(&self) -> impl Iterator<Item = &Change> {
        self.files
            .iter()
            .filter(|it| !matches!(it.action, Action::Keep | Action::Absent))
    }

    /// Makes all changes or none, so that a full disk leaves no CA without its key. Everything is on the disk before the
    /// first file changes.
    pub(in crate::install::setup) fn write(&self) -> Result<(), CliError> {
        let cannot = |path: &Path, error: io::Error| {
            let action = if path.exists() { "change" } else { "create" };
            failed(format!(
                "cannot {action} {}: {error}; correct the cause and repeat this command",
                path.display()
            ))
        };
        for (path, owner) in &self.dirs {
            files::create_directory(path, *owner).map_err(|error| cannot(path, error))?;
        }
        let mut staged = Vec::new();
        for change in self.changed() {
            let files = change
                .stage()
                .map_err(|error| cannot(&change.path, error))?;
            staged.push((change, files));
        }
        for (index, (change, files)) in staged.iter().enumerate() {
            if let Err(error) = change.publish(files) {
                staged[..index]
                    .iter()
                    .rev()
                    .for_each(|(done, files)| done.undo(files));
                return Err(cannot(&change.path, error));
            }
        }
        Ok(())
    }

    pub(in crate::install::setup) fn report(&self, dry_run: bool) -> String {
        let mut text = String::new();
        for change in &self.files {
            let [planned, done] = match change.action {
                Action::Absent if change.content.is_secret() => continue,
                Action::Absent => ["found no"; 2],
                Action::Keep => ["would keep", "kept"],
                Action::Create => ["would write", "wrote"],
                Action::Replace => ["would replace", "replaced"],
                Action::Remove => ["would remove", "removed"],
            };
            let verb = if dry_run { planned } else { done };
            text += &format!("{verb} {}", change.path.display());
            if change.keeps_copy() {
                text += &format!(" (copy: {})", change.copy_name().display());
            }
            text += "\n";
            let [old, new] = [&change.old, &change.new].map(|it| checksum::strip(it));
            match change.action {
                _ if change.content.is_secret() => {}
                Action::Create if dry_run => text += &further_lines("    ", new, ""),
                Action::Replace => {
                    text += &(further_lines("  - ", old, new) + &further_lines("  + ", new, old));
                }
                Action::Keep | Action::Absent | Action::Create | Action::Remove => {}
            }
        }
        text
    }
}

/// The temporary files with the new text, and with the copy of the old one.
struct Staged {
    new: Option<TempPath>,
    copy: Option<TempPath>,
}

impl Change {
    fn keeps_copy(&self) -> bool {
        matches!(self.action, Action::Replace | Action::Remove)
            && !matches!(self.content, Content::Login | Content::NewJoin)
    }

    /// A node skips a hidden file in a directory that its config includes.
    fn copy_name(&self) -> OsString {
        let mut name = OsString::from(".");
        name.push(self.path.file_name().unwrap_or_default());
        name.push(".replaced");
        name
    }

    fn copy_path(&self) -> PathBuf {
        self.path.with_file_name(self.copy_name())
    }

    fn stage(&self) -> io::Result<Staged> {
        let stage_unless = |action, text| (self.action != action).then(|| self.stage_text(text));
        Ok(Staged {
            new: stage_unless(Action::Remove, &self.new).transpose()?,
            copy: stage_unless(Action::Create, &self.old).transpose()?,
        })
    }

    /// No step follows a link that the owner of the directory may have made.
    fn stage_text(&self, text: &str) -> io::Result<TempPath> {
        let mut file = temporary::create_beside(&self.path)?;
        file.as_file_mut().write_all(text.as_bytes())?;
        if self.action == Action::Create {
            files::set_ownership(file.as_file(), self.owner)?;
        } else {
            let old = self.path.symlink_metadata()?;
            if !old.is_file() {
                return Err(io::Error::other("it is no longer a regular file"));
            }
            mesh_os::fs::copy_access(file.as_file(), &self.path, &old)?;
        }
        file.as_file().sync_all()?;
        Ok(file.into_temp_path())
    }

    fn publish(&self, Staged { new, copy }: &Staged) -> io::Result<()> {
        if let Some(copy) = copy.as_ref().filter(|_| self.keeps_copy()) {
            mesh_os::fs::rename(copy, &self.copy_path())?;
        }
        match new {
            Some(new) if copy.is_none() => mesh_os::fs::rename_new(new, &self.path)?,
            Some(new) => mesh_os::fs::rename(new, &self.path)?,
            None => fs::remove_file(&self.path)?,
        }
        mesh_os::fs::sync_dir(&self.path.with_file_name("."))
    }

    fn undo(&self, staged: &Staged) {
        let _ = match &staged.copy {
            None => fs::remove_file(&self.path),
            Some(_) if self.keeps_copy() => mesh_os::fs::rename(&self.copy_path(), &self.path),
            Some(copy) => mesh_os::fs::rename(copy, &self.path),
        };
    }
}

/// Returns the lines of `text` that `other` lacks or has less often, each after `prefix`.
fn further_lines(prefix: &str, text: &str, other: &str) -> String {
    let mut others = BTreeMap::<&str, usize>::new();
    for line in other.lines() {
        *others.entry(line).or_default() += 1;
    }
    let further = text.lines().filter(|line| match others.get_mut(line) {
        Some(count @ 1..) => {
            *count -= 1;
            false
        }
        Some(0) | None => !line.is_empty() || other.is_empty(),
    });
    further
        .map(|line| format!("{prefix}{}\n", mask_password(line)))
        .collect()
}
