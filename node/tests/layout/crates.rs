//! The dependencies of the crates against the picture and the table of the crates.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use toml::Table;

use super::ARCHITECTURE;

struct Crate {
    /// Its line in the picture, from the top.
    line: usize,
    /// The crates of the table that it names in its manifest, except for its tests and the fuzzer.
    dependencies: BTreeSet<String>,
    /// The crates that it must not reach, not even through others.
    forbidden: Vec<&'static str>,
}

fn crates() -> BTreeMap<&'static str, Crate> {
    let (_, section) = ARCHITECTURE.split_once("## Crates").unwrap();
    let picture = section.split("```").nth(1).unwrap();
    let table = section.lines().skip_while(|line| !line.starts_with("|---"));
    let rows = table.skip(1).take_while(|line| line.starts_with('|'));

    let mut crates = BTreeMap::new();
    for row in rows {
        let cells: Vec<&str> = row.split('|').collect();
        let name = quoted(cells[1])[0];
        let has_name = |line: &str| line.split_whitespace().any(|word| word == name);
        let line = picture.lines().position(has_name);
        let found = Crate {
            line: line.unwrap_or_else(|| panic!("the picture lacks {name}")),
            dependencies: dependencies(quoted(cells[2])[0]),
            forbidden: quoted(cells[4]),
        };
        crates.insert(name, found);
    }
    crates
}

fn quoted(cell: &str) -> Vec<&str> {
    cell.split('`').skip(1).step_by(2).collect()
}

fn dependencies(directory: &str) -> BTreeSet<String> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let text = fs::read_to_string(root.join(directory).join("Cargo.toml")).unwrap();
    let manifest: Table = text.parse().unwrap();

    let mut lists = vec![manifest.get("dependencies")];
    if let Some(targets) = manifest.get("target") {
        for (condition, target) in targets.as_table().unwrap() {
            if condition != "cfg(mesh_fuzz)" {
                lists.push(target.get("dependencies"));
            }
        }
    }
    let names = lists
        .into_iter()
        .flatten()
        .flat_map(|list| list.as_table().unwrap().keys());
    let is_ours = |name: &&String| name.starts_with("mesh-") || *name == "certs";
    names
        .filter(is_ours)
        .filter(|name| *name != "mesh-commit")
        .cloned()
        .collect()
}

#[test]
fn a_crate_depends_only_on_lower_lines_of_the_picture() {
    let crates = crates();
    for (name, upper) in &crates {
        for dependency in &upper.dependencies {
            let lower = crates.get(&**dependency);
            let lower = lower.unwrap_or_else(|| panic!("the table lacks {dependency}"));
            assert!(lower.line > upper.line, "{name} depends on {dependency}");
        }
    }
}

#[test]
fn no_crate_reaches_what_it_must_not_know() {
    let crates = crates();
    assert!(crates["mesh-proxy"].forbidden.contains(&"mesh-develop"));
    for (name, start) in &crates {
        let mut unread: Vec<&String> = start.dependencies.iter().collect();
        let mut reached = BTreeSet::new();
        while let Some(next) = unread.pop() {
            if reached.insert(next.as_str()) {
                unread.extend(&crates[next.as_str()].dependencies);
            }
        }
        for forbidden in &start.forbidden {
            assert!(crates.contains_key(forbidden), "{forbidden} is no crate");
            assert!(!reached.contains(forbidden), "{name} reaches {forbidden}");
        }
    }
}
