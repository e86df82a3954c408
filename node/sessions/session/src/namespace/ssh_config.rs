//! The files that ssh reads as its configuration.
//!
//! ssh rejects an included file unless root or the user owns it. In a user namespace, the files of root appear to
//! belong to the user `nobody`, so the session mounts copies over them.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::Uid;

use crate::isolation::home;

/// The most files that are examined.
const FILES_MAX: usize = 64;

/// The permissions with which ssh rejects a file also outside a session.
const WRITABLE_BY_OTHERS: u32 = 0o022;

/// Returns the files that need a copy.
pub(super) fn files_of_root() -> Vec<PathBuf> {
    let mut files = BTreeSet::new();
    let system = Path::new("/etc/ssh");
    add_included(&system.join("ssh_config"), system, &mut files);
    if let Some(own) = home().map(|home| home.join(".ssh")) {
        add(&own.join("config"), &own, &mut files);
    }
    let needs_copy = |path: &PathBuf| {
        let is_of_root = path
            .metadata()
            .is_ok_and(|file| file.uid() == 0 && file.mode() & WRITABLE_BY_OTHERS == 0);
        is_of_root && !Uid::effective().is_root() && fs::File::open(path).is_ok()
    };
    files.into_iter().filter(needs_copy).collect()
}

fn add(path: &Path, base: &Path, files: &mut BTreeSet<PathBuf>) {
    if let Ok(path) = path.canonicalize()
        && path.is_file()
        && files.len() < FILES_MAX
        && files.insert(path.clone())
    {
        add_included(&path, base, files);
    }
}

/// Relative paths in `Include` begin at `base`. Of their patterns, this knows one `*` in the name of the file.
fn add_included(config: &Path, base: &Path, files: &mut BTreeSet<PathBuf>) {
    let text = fs::read(config).unwrap_or_default();
    for line in String::from_utf8_lossy(&text).lines() {
        let words = shlex::split(&line.replacen('=', " ", 1)).unwrap_or_default();
        let Some((_, patterns)) = words
            .split_first()
            .filter(|(keyword, _)| keyword.eq_ignore_ascii_case("include"))
        else {
            continue;
        };
        for pattern in patterns.iter().map(|pattern| base.join(pattern)) {
            let name = pattern.file_name().unwrap_or_default().to_string_lossy();
            let Some(((start, end), directory)) = name.split_once('*').zip(pattern.parent()) else {
                add(&pattern, base, files);
                continue;
            };
            for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
                let name = entry.file_name().to_string_lossy().into_owned();
                if name.starts_with(start) && name.ends_with(end) {
                    add(&entry.path(), base, files);
                }
            }
        }
    }
}
