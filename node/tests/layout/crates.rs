//! The crates of the workspace against their table and their picture in the page on the architecture.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use toml::Table;

use super::ARCHITECTURE;

/// A row of the table.
pub(super) struct Crate {
    pub(super) name: &'static str,
    /// From the root of the repository.
    pub(super) directory: &'static str,
    /// The crates that it must not reach, not even through others.
    forbidden: Vec<&'static str>,
}

/// Returns the crates of the product. Each comes before its dependencies.
pub(super) fn all() -> Vec<Crate> {
    let table = section()
        .lines()
        .skip_while(|line| !line.starts_with("|---"));
    let rows = table.skip(1).take_while(|line| line.starts_with('|'));
    rows.map(|row| {
        let cells: Vec<&str> = row.split('|').collect();
        Crate {
            name: quoted(cells[1])[0],
            directory: quoted(cells[2])[0],
            forbidden: quoted(cells[4]),
        }
    })
    .collect()
}

pub(super) fn named(name: &str) -> Crate {
    let found = all().into_iter().find(|row| row.name == name);
    found.unwrap_or_else(|| panic!("the table lacks {name}"))
}

fn section() -> &'static str {
    ARCHITECTURE.split_once("## Crates").unwrap().1
}

fn quoted(cell: &str) -> Vec<&str> {
    cell.split('`').skip(1).step_by(2).collect()
}

fn manifest(directory: &str) -> Table {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("..");
    let text = fs::read_to_string(root.join(directory).join("Cargo.toml")).unwrap();
    text.parse().unwrap()
}

fn is_of_product(name: &str) -> bool {
    (name.starts_with("mesh-") && name != "mesh-harness") || name == "certs" || name == "node"
}

impl Crate {
    /// The crates of the product that its manifest names, except for its tests and the fuzzer.
    fn dependencies(&self) -> BTreeSet<String> {
        let manifest = manifest(self.directory);
        let mut lists = vec![manifest.get("dependencies")];
        if let Some(targets) = manifest.get("target") {
            for (condition, target) in targets.as_table().unwrap() {
                if condition != "cfg(mesh_fuzz)" {
                    lists.push(target.get("dependencies"));
                }
            }
        }
        let lists = lists.into_iter().flatten();
        let names = lists.flat_map(|list| list.as_table().unwrap().keys());
        names.filter(|name| is_of_product(name)).cloned().collect()
    }
}

#[test]
fn the_table_and_the_picture_have_every_crate() {
    let workspace = manifest(".");
    let declared = workspace["workspace"]["dependencies"].as_table().unwrap();
    let picture = section().split("```").nth(1).unwrap();
    for (name, dependency) in declared.iter().filter(|(name, _)| is_of_product(name)) {
        assert_eq!(dependency["path"].as_str(), Some(named(name).directory));
        let is_shown = picture.split_whitespace().any(|word| word == name);
        assert!(is_shown, "the picture lacks {name}");
    }
}

#[test]
fn a_crate_depends_only_on_later_rows() {
    let crates = all();
    for (index, upper) in crates.iter().enumerate() {
        for dependency in upper.dependencies() {
            let is_later = crates[index + 1..].iter().any(|row| row.name == dependency);
            assert!(is_later, "{} depends on {dependency}", upper.name);
        }
    }
}

#[test]
fn no_crate_reaches_what_it_must_not_know() {
    assert!(named("mesh-proxy").forbidden.contains(&"mesh-user"));
    for start in all() {
        let mut unread: Vec<String> = start.dependencies().into_iter().collect();
        let mut reached = BTreeSet::new();
        while let Some(next) = unread.pop() {
            if reached.insert(next.clone()) {
                unread.extend(named(&next).dependencies());
            }
        }
        for forbidden in &start.forbidden {
            let forbidden = named(forbidden).name;
            assert!(
                !reached.contains(forbidden),
                "{} reaches {forbidden}",
                start.name
            );
        }
    }
}

#[test]
fn the_tunnel_knows_no_other_product() {
    let is_tunnel = |row: &Crate| {
        let shared = ["node/tunnel/", "node/base/", "certs", "mesh-proto"];
        shared.iter().any(|start| row.directory.starts_with(start))
    };
    for tunnel in all().iter().filter(|row| is_tunnel(row)) {
        for dependency in tunnel.dependencies() {
            assert!(
                is_tunnel(&named(&dependency)),
                "{} depends on {dependency}",
                tunnel.name
            );
        }
    }
}

#[test]
fn a_plain_agent_compiles_few_crates() {
    let output = std::process::Command::new(env!("CARGO"))
        .args(["tree", "--frozen", "--package", "mesh-tunnel"])
        .args(["--no-default-features", "--features", "agent"])
        .args(["--edges", "normal,build", "--prefix", "none"])
        .output()
        .unwrap();
    assert!(output.status.success(), "{output:?}");
    let tree = String::from_utf8(output.stdout).unwrap();
    let crates: BTreeSet<_> = tree
        .lines()
        .filter_map(|line| line.split(" (").next())
        .collect();
    for part in ["sftp", "netlink", "redb", "acme", "utoipa", "mesh-proxy"] {
        assert!(!crates.iter().any(|name| name.contains(part)), "{part}");
    }
    assert!(crates.len() <= 220, "{crates:?}");
}
