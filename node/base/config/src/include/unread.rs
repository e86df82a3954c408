//! Refuses the files of included directories that look like configs, but are not read.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use serde_json::Value;
use toml::de::DeTable;

use super::NameKind;
use crate::checker::Checker;
use crate::files::resolved;
use crate::full_key::key;
use crate::input;
use crate::key::full_key;
use crate::last_read::access;
use crate::origins::Origins;
use crate::sections::ROOT;

/// The files that nodes write to the top of their state directories.
const STATE_FILES: [&str; 6] = [
    "agents.json",
    "denials.json",
    "history.json",
    "proxies.json",
    "snapshot.json",
    "snapshot-fetched.json",
];

const REMEDY: &str = "write it in TOML under a name that ends in .toml, name the file itself in `include`, \
    or move it out of the directory";

/// Call this after all sections were read, because a file that any key names is in use.
pub(crate) fn check_unread(check: &mut Checker<'_>) {
    // The part of the config that is missing may name them.
    if check.report.incomplete {
        return;
    }
    let origins = check.origins;
    let unread: Vec<&PathBuf> = origins
        .unread
        .iter()
        .filter(|file| !check.report.files.contains(*file) && is_config(file))
        .collect();
    if unread.is_empty() {
        return;
    }
    let mut used = check.report.files.clone();
    collect_paths(check.effective(), "", origins, &mut used);
    let names: BTreeSet<_> = unread.iter().map(|file| file.file_name()).collect();
    let used: BTreeSet<PathBuf> = used
        .iter()
        .filter(|path| names.contains(&path.file_name()))
        .map(|path| place_of(path))
        .collect();
    for file in unread {
        if !used.contains(&place_of(file)) {
            let what = format!(
                "{} is not applied, because only the .toml files of a directory are read",
                file.display()
            );
            check.tolerable_error(&key!(include), what, REMEDY);
        }
    }
}

fn is_config(file: &Path) -> bool {
    match file.file_name().map(NameKind::of) {
        // A directory can have such a name too.
        Some(NameKind::OtherConfig) => !input::metadata(file).is_ok_and(|found| found.is_dir()),
        Some(NameKind::Ambiguous) => {
            input::read_config(file).is_ok_and(|text| looks_like_config(&text))
        }
        Some(NameKind::Included | NameKind::Unrelated) | None => false,
    }
}

/// Its first line also identifies a config with a syntax error, but not a README with an example.
fn looks_like_config(text: &str) -> bool {
    let mut lines = text.lines().map(str::trim);
    let first = lines.find(|line| !line.is_empty() && !line.starts_with(['#', '`']));
    first.is_some_and(has_keys) || has_keys(text)
}

fn has_keys(text: &str) -> bool {
    DeTable::parse(text).is_ok_and(|root| {
        let is_known = |name: &str| ROOT.keys().iter().any(|key| key.name == name);
        root.get_ref().keys().any(|name| is_known(name.get_ref()))
    })
}

/// Adds each string as a path, because a load does not read all files that a config names, such as those of a workload.
fn collect_paths(value: &Value, key: &str, origins: &Origins, paths: &mut BTreeSet<PathBuf>) {
    if let Some(text) = value.as_str() {
        // An effective path is absolute already.
        let path = origins.resolve(key, text);
        if key.ends_with(".state_dir") {
            paths.extend(STATE_FILES.map(|name| path.join(name)));
        }
        paths.insert(path);
    }
    for (index, entry) in value.as_array().into_iter().flatten().enumerate() {
        collect_paths(entry, &format!("{key}[{index}]"), origins, paths);
    }
    for (name, entry) in value.as_object().into_iter().flatten() {
        collect_paths(entry, &full_key(key, name), origins, paths);
    }
}

fn place_of(path: &Path) -> PathBuf {
    access(path, resolved).unwrap_or_else(|| path.to_owned())
}
