//! The crates and their folders against `docs/internals/architecture.md`, the log events against
//! their list, and the limits of the platform layer.

mod crates;
mod log_events;
mod platform;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

const ARCHITECTURE: &str = include_str!("../../docs/internals/architecture.md");

/// The start of the table of a crate's folders, before the crate's name.
const TABLE_HEAD: &str = "| folder of `";

/// Every file may import this module, so no table lists it.
const LOG_TARGETS: &str = "log_target";

/// The row for all files and folders that a table does not name.
const OTHERS: &str = "*";

/// Returns the names of the crates that have a table of layers.
fn layered() -> Vec<&'static str> {
    let heads = ARCHITECTURE
        .lines()
        .filter_map(|line| line.strip_prefix(TABLE_HEAD));
    let names: Vec<_> = heads.filter_map(|rest| rest.split('`').next()).collect();
    assert!(names.contains(&"mesh-proxy"));
    names
}

/// Returns the row of each folder of a crate, from 0 at the top.
fn rows(name: &str) -> BTreeMap<&'static str, usize> {
    let head = format!("{TABLE_HEAD}{name}` | contents |");
    let table = ARCHITECTURE.lines().skip_while(|line| *line != head);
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

/// Returns the name under which a table has a folder, or an item in the root of the crate.
fn row_name<'a>(rows: &BTreeMap<&str, usize>, name: &'a str) -> &'a str {
    if rows.contains_key(OTHERS) && !rows.contains_key(name) {
        OTHERS
    } else {
        name
    }
}

struct Source {
    /// The path below the root of its crate.
    path: PathBuf,
    folder: String,
    /// The text without comments and tests.
    code: String,
}

/// Reads the modules in this directory of the repository.
fn sources(directory: &str) -> Vec<Source> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("..")
        .join(directory);
    let (mut unread, mut sources) = (vec![root.clone()], Vec::new());
    while let Some(whole) = unread.pop() {
        let path = whole.strip_prefix(&root).unwrap().to_owned();
        let name = path.file_stem().unwrap_or_default();
        if name == "tests" {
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
            let lines = code.lines().filter(is_code);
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

impl Source {
    /// Returns the names in the root of the crate that this file reaches through `crate::` or `super::`.
    fn imports(&self) -> Vec<&str> {
        let (depth, mut names) = (self.path.iter().count(), Vec::new());
        for keyword in ["crate::", "super::"] {
            for (start, _) in self.code.match_indices(keyword) {
                if !self.code[..start].ends_with("::") {
                    root_names(&self.code[start..], depth, &mut names);
                }
            }
        }
        names
    }
}

/// Follows the path at the start of `code` from a module that is `depth` levels below the root.
fn root_names<'a>(code: &'a str, depth: usize, names: &mut Vec<&'a str>) {
    let code = code.trim_start();
    if let Some(rest) = code.strip_prefix("crate::") {
        root_names(rest, 0, names);
    } else if let Some(rest) = code.strip_prefix("super::") {
        root_names(rest, depth.saturating_sub(1), names);
    } else if code.starts_with('{') {
        let mut braces = 0;
        for (index, character) in code.char_indices() {
            braces += i32::from(character == '{') - i32::from(character == '}');
            match (braces, character) {
                (0, _) => break,
                (1, '{' | ',') => root_names(&code[index + 1..], depth, names),
                _ => {}
            }
        }
    } else if depth == 0 && !code.starts_with('}') {
        names.extend(
            code.split(|c: char| !c.is_alphanumeric() && c != '_')
                .next(),
        );
    }
}

fn layered_sources(name: &str) -> Vec<Source> {
    let mut all = sources(&format!("{}/src", crates::named(name).directory));
    all.retain(|source| source.folder != "lib" && source.folder != LOG_TARGETS);
    all
}

#[test]
fn the_tables_have_every_folder() {
    for package in layered() {
        let sources = layered_sources(package);
        let rows = rows(package);
        let found: BTreeSet<&str> = sources
            .iter()
            .map(|source| row_name(&rows, &source.folder))
            .collect();
        assert_eq!(found, rows.keys().copied().collect(), "{package}");
    }
}

#[test]
fn no_import_runs_upwards() {
    let mut faults = BTreeSet::new();
    for package in layered() {
        let rows = rows(package);
        for source in layered_sources(package) {
            for name in source.imports() {
                // `lib.rs` declares these types.
                let folder = match name {
                    "Proxy" => "start",
                    "Cli" => "help",
                    LOG_TARGETS => continue,
                    _ => row_name(&rows, name),
                };
                let fault = match rows.get(folder) {
                    Some(row) if *row < rows[row_name(&rows, &source.folder)] => {
                        "is in a row above"
                    }
                    Some(_) => continue,
                    None => "is no folder: import the item by the path of its file",
                };
                let path = source.path.display();
                faults.insert(format!("{package}: src/{path}: `{name}` {fault}"));
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}

#[test]
fn imports_are_found_in_every_spelling() {
    for (code, names) in [
        ("use crate::a::B;", &["a"][..]),
        ("let b = super::super::a::b();", &["a"]),
        ("use super::sibling;", &[]),
        ("use crate::{\n    a::{B, C},\n    d,\n};", &["a", "d"]),
        ("use super::super::{a, b::C};", &["a", "b"]),
        ("use super::{sibling, super::a};", &["a"]),
    ] {
        let source = Source {
            path: "folder/file.rs".into(),
            folder: "folder".into(),
            code: code.into(),
        };
        assert_eq!(source.imports(), names, "{code}");
    }
}

#[test]
fn the_checks_of_a_host_import_no_command() {
    let mut sources = sources("node/cli/src/operate");
    sources.retain(|source| source.folder == "checks");
    assert!(!sources.is_empty());
    for mut source in sources {
        source.code = source.code.replace("crate::operate::", "crate::");
        for name in source
            .imports()
            .into_iter()
            .filter(|name| *name != LOG_TARGETS)
        {
            assert_eq!(name, "checks", "{}", source.path.display());
        }
    }
}

#[test]
fn the_command_line_and_the_agent_have_few_modules_at_the_top() {
    for package in ["mesh-cli", "mesh-agent"] {
        assert!(rows(package).len() <= 12, "{package}");
    }
}
