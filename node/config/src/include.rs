//! `include`: further config files, and directories of them.

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use super::input;
use super::last_read::access;

/// The most files of one directory: one for each ingress.
const FILES_MAX: usize = 16_384;

/// Returns the files of one entry of `include`: the file itself, or the files of a directory whose
/// names end in `.toml`, sorted by name. An error is the problem and its remedy.
pub fn files(path: &Path) -> Result<Vec<PathBuf>, (String, &'static str)> {
    access(path, list).ok_or_else(|| (input::HUNG.to_owned(), input::HUNG_REMEDY))?
}

fn list(path: &Path) -> Result<Vec<PathBuf>, (String, &'static str)> {
    const REMEDY: &str =
        "create it, or correct the path (a relative one starts at the directory of this file)";
    let metadata = path
        .metadata()
        .map_err(|error| (input::describe(&error), REMEDY))?;
    if !metadata.is_dir() {
        return Ok(vec![path.to_owned()]);
    }
    let failed = |error: std::io::Error| {
        (
            format!("cannot be listed: {error}"),
            "check its permissions",
        )
    };
    let mut files = Vec::new();
    for entry in path.read_dir().map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        if is_included_name(&name) {
            files.push(path.join(name));
        }
        if files.len() > FILES_MAX {
            return Err((
                format!("has more than {FILES_MAX} files that end in .toml"),
                "put several into one",
            ));
        }
    }
    files.sort();
    Ok(files)
}

/// Whether a file of an included directory is read. Backup and swap files of editors start with a dot or have
/// another ending.
pub fn is_included_name(name: &OsStr) -> bool {
    !name.as_encoded_bytes().starts_with(b".")
        && Path::new(name).extension().is_some_and(|end| end == "toml")
}
