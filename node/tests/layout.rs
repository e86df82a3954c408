//! The folders of `node` and `mesh-core` against their table in `docs/internals/architecture.md`, and the log events against their list.

mod log_events;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// Returns the row of each folder, from 0 at the top.
fn rows() -> BTreeMap<&'static str, usize> {
    let page = include_str!("../../docs/internals/architecture.md");
    let table = page
        .lines()
        .skip_while(|line| *line != "| folder | crate | contents |");
    let rows = table.skip(2).take_while(|line| line.starts_with('|'));
    let cells = rows.map(|row| row.split('|').nth(1).unwrap());
    cells
        .enumerate()
        .flat_map(|(row, cell)| {
            let folders = cell.split('`').skip(1).step_by(2);
            folders.map(move |folder| (folder.trim_end_matches('/'), row))
        })
        .collect()
}

struct Source {
    /// The path below the root of its crate.
    path: PathBuf,
    folder: String,
    /// The text without comments, tests, and re-exports of `compat`.
    code: String,
}

/// Reads the crate whose root is in this directory of `node`.
fn sources(directory: &str) -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join(directory);
    let (mut unread, mut sources) = (vec![root.clone()], Vec::new());
    while let Some(whole) = unread.pop() {
        let path = whole.strip_prefix(&root).unwrap().to_owned();
        let name = path.file_stem().unwrap_or_default();
        if name == "tests" || name == "bin" {
            continue;
        }
        if whole.is_dir() {
            unread.extend(
                fs::read_dir(whole)
                    .unwrap()
                    .map(|file| file.unwrap().path()),
            );
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let text = fs::read_to_string(whole).unwrap();
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            let is_code = |line: &&str| !line.trim().starts_with("//");
            let is_released_path = |line: &&str| line.starts_with("pub use crate::compat::");
            let lines = code
                .lines()
                .filter(is_code)
                .filter(|line| !is_released_path(line));
            let folder = path.iter().next().unwrap().to_str().unwrap();
            sources.push(Source {
                folder: folder.trim_end_matches(".rs").to_owned(),
                code: lines.collect::<Vec<_>>().join("\n"),
                path,
            });
        }
    }
    sources
}

/// Reads the crates that have layers. The compiler checks the order of the crates.
fn layered_sources() -> Vec<Source> {
    let all = sources("core/src").into_iter();
    all.filter(|source| source.folder != "lib").collect()
}

#[test]
fn the_table_has_every_folder() {
    let sources = layered_sources();
    let found: BTreeSet<&str> = sources.iter().map(|source| &*source.folder).collect();
    assert_eq!(found, rows().into_keys().collect());
}

#[test]
fn no_import_runs_upwards() {
    let rows = rows();
    let mut faults = BTreeSet::new();
    for Source { path, folder, code } in layered_sources() {
        let above_folder = "super::".repeat(path.iter().count());
        let imports = code.split("crate::").skip(1);
        for import in imports.chain(code.split(&above_folder).skip(1)) {
            let mut words = import.split(|c: char| !c.is_alphanumeric() && c != '_');
            let name = words.next().unwrap();
            let fault = match rows.get(name) {
                Some(row) if *row < rows[&*folder] => "is in a row above",
                Some(_) => continue,
                // A module of `mesh-quic`.
                None if name == "random" => continue,
                None => "is no folder: import the item by the path of its file",
            };
            faults.insert(format!("{}: `{name}` {fault}", path.display()));
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}

#[test]
fn the_agents_parts_for_sessions_form_no_circle() {
    // Each may import only the later ones.
    const PARTS: [&str; 4] = ["workload", "kubernetes", "tap", "intercepts"];
    for Source { path, code, .. } in sources("agent/src") {
        let module = path.with_extension("");
        let is_own = |part: &&str| module.starts_with(part);
        let row = PARTS.iter().position(is_own).unwrap_or(0);
        let relative = "super::".repeat(path.iter().count());
        for above in &PARTS[..row] {
            for import in [format!("crate::{above}"), format!("{relative}{above}")] {
                assert!(!code.contains(&import), "{}: {import}", path.display());
            }
        }
    }
}
