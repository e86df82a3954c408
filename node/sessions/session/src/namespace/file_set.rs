//! Replaces the files of a volume in one step, as the kubelet does: each is a link through `..data`, which points to
//! the directory of the current version. Programs that reload their files watch that link.

use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::{fs, io};

use serde::{Deserialize, Serialize};

use crate::files;

pub(crate) const DATA_LINK: &str = "..data";

/// One version of the files below `top`. Their paths are relative. It has no `Debug`, because they may be secrets.
#[derive(Serialize, Deserialize)]
pub(crate) struct FileSet {
    pub(crate) top: PathBuf,
    /// Differs for each version.
    pub(crate) serial: u64,
    /// Each with its content in base64, and its mode.
    pub(crate) files: Vec<(PathBuf, String, u32)>,
    /// The files that only the previous version has.
    pub(crate) removed: Vec<PathBuf>,
}

impl FileSet {
    pub(super) fn write(&self) -> io::Result<()> {
        let data = self.top.join(DATA_LINK);
        let previous = fs::read_link(&data).ok();
        let name = format!("..{}", self.serial);
        let version = self.top.join(&name);
        fs::create_dir_all(&version)?;
        for (path, base64, mode) in &self.files {
            let content = data_encoding::BASE64.decode(base64.as_bytes());
            files::write(
                &version.join(path),
                &content.map_err(io::Error::other)?,
                *mode,
                false,
            )?;
        }
        for path in &self.removed {
            match fs::remove_file(self.top.join(path)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                other => other?,
            }
        }
        // New links come first, so that a watcher of `..data` finds all files.
        for (path, ..) in &self.files {
            self.link(path)?;
        }
        let next = self.top.join("..data_tmp");
        symlink(name, &next)?;
        fs::rename(next, data)?;
        // Commands can change the link if it is in an `emptyDir`.
        match previous.as_deref().and_then(Path::file_name) {
            Some(previous) => fs::remove_dir_all(self.top.join(previous)),
            None => Ok(()),
        }
    }

    fn link(&self, path: &Path) -> io::Result<()> {
        let to_top: PathBuf = path.iter().skip(1).map(|_| "..").collect();
        let (link, target) = (self.top.join(path), to_top.join(DATA_LINK).join(path));
        if fs::read_link(&link).is_ok_and(|found| found == target) {
            return Ok(());
        }
        fs::create_dir_all(link.parent().unwrap_or(&self.top))?;
        symlink(target, link)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_link_switches_all_files() {
        let directory = tempfile::tempdir().unwrap();
        let top = directory.path().canonicalize().unwrap().join("tls");
        for (serial, names, removed) in [
            (1, ["crt", "sub/key", "old"], None),
            (2, ["crt", "sub/key", "new"], Some("old")),
        ] {
            let set = FileSet {
                top: top.clone(),
                serial,
                files: names
                    .map(|name| (PathBuf::from(name), "a2V5".to_owned(), 0o400_u32))
                    .into(),
                removed: Vec::from_iter(removed.map(PathBuf::from)),
            };
            set.write().unwrap();
            for name in names {
                let real = top.join(name).canonicalize().unwrap();
                assert_eq!(real, top.join(format!("..{serial}/{name}")));
                assert_eq!(fs::read_to_string(real).unwrap(), "key");
            }
        }
        for name in ["old", "..1"] {
            assert!(top.join(name).symlink_metadata().is_err(), "{name}");
        }
    }
}
