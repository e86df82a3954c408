//! `include`: further config files, and directories of them.

mod unread;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

pub(super) use self::unread::check_unread;
use super::input;
use super::last_read::access;

/// The most files of one directory: one for each ingress.
const FILES_MAX: usize = 16_384;

/// The most files of one directory that may be configs, but are not read. Each included file may name several.
const UNREAD_MAX: usize = 4 * FILES_MAX;

/// The files of one entry of `include`, sorted by name.
#[derive(Debug, Clone, Default)]
pub struct Listing {
    /// The file itself, or the files of a directory whose names end in `.toml`.
    pub included: Vec<PathBuf>,
    /// The other files of a directory that may be meant as configs.
    pub unread: Vec<PathBuf>,
}

impl Listing {
    pub(super) fn of(included: Vec<PathBuf>) -> Self {
        Self {
            included,
            unread: Vec::new(),
        }
    }
}

/// What the name of a file in an included directory shows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NameKind {
    Included,
    /// A config in another format, or with a misspelt ending.
    OtherConfig,
    /// Only the content shows whether it is a config.
    Ambiguous,
    /// Such as a key, a hidden file, or the backup of an editor or a package manager.
    Unrelated,
}

impl NameKind {
    fn of(name: &OsStr) -> Self {
        let text = name.to_string_lossy().to_ascii_lowercase();
        // `mesh config schema` writes a schema for editors, which belongs beside the configs.
        if text.starts_with('.') || text.ends_with(['~', '#']) || text.ends_with(".schema.json") {
            return Self::Unrelated;
        }
        if Path::new(name).extension().is_some_and(|end| end == "toml") {
            return Self::Included;
        }
        // Notepad appends `.txt`.
        let text = text.trim_end_matches([' ', '.']).trim_end_matches(".txt");
        match text.rsplit_once('.').map(|(_, ending)| ending) {
            Some("toml" | "tml" | "yaml" | "yml" | "json" | "jsonc" | "json5") => Self::OtherConfig,
            Some("conf" | "config" | "cfg" | "ini") | None => Self::Ambiguous,
            Some(_) => Self::Unrelated,
        }
    }
}

/// Lists one entry of `include`. An error is the problem and its remedy.
pub fn files(path: &Path) -> Result<Listing, (String, &'static str)> {
    access(path, list).ok_or_else(|| (input::HUNG.to_owned(), input::HUNG_REMEDY))?
}

fn list(path: &Path) -> Result<Listing, (String, &'static str)> {
    const REMEDY: &str =
        "create it, or correct the path (a relative one starts at the directory of this file)";
    let metadata = path
        .metadata()
        .map_err(|error| (input::describe(&error), REMEDY))?;
    if !metadata.is_dir() {
        return Ok(Listing::of(vec![path.to_owned()]));
    }
    let failed = |error: std::io::Error| {
        (
            format!("cannot be listed: {error}"),
            "check its permissions",
        )
    };
    let mut files = Listing::default();
    for entry in path.read_dir().map_err(failed)? {
        let name = entry.map_err(failed)?.file_name();
        match NameKind::of(&name) {
            NameKind::Included => files.included.push(path.join(name)),
            NameKind::OtherConfig | NameKind::Ambiguous => files.unread.push(path.join(name)),
            NameKind::Unrelated => {}
        }
        if files.unread.len() > UNREAD_MAX {
            return Err((
                format!("has more than {UNREAD_MAX} other files"),
                "move them to another directory",
            ));
        }
        if files.included.len() > FILES_MAX {
            return Err((
                format!("has more than {FILES_MAX} files that end in .toml"),
                "put several into one",
            ));
        }
    }
    files.included.sort();
    files.unread.sort();
    Ok(files)
}

/// Whether a file of an included directory is read.
pub fn is_included_name(name: &OsStr) -> bool {
    NameKind::of(name) == NameKind::Included
}

/// Whether a file of an included directory is read, or may be refused.
pub fn is_listed_name(name: &OsStr) -> bool {
    NameKind::of(name) != NameKind::Unrelated
}
