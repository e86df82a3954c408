//! Checks of the documents: their config files load, their links have targets, and the tests that they name exist.
//! `tests/system/monitoring` compares their table of metrics with the metrics that the binary serves.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};

use certs::{Authority, Kind, Request, Validity};
use node::config::join::JoinFile;
use node::config::{Sources, load, schema};
use serde_json::Value;
use tempfile::TempDir;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

fn text(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The paths of all documents, relative to the root.
fn documents() -> Vec<String> {
    let mut documents = Vec::new();
    let dirs = ["", "benches/", "deploy/", "docs/", "mesh-proto/", "tests/"];
    let mut unread = Vec::from(dirs.map(str::to_owned));
    while let Some(dir) = unread.pop() {
        for entry in fs::read_dir(root().join(&dir)).unwrap() {
            let entry = entry.unwrap();
            let path = format!("{dir}{}", entry.file_name().display());
            if path.ends_with(".md") {
                documents.push(path);
            } else if dir.starts_with("docs/") && entry.path().is_dir() {
                unread.push(path + "/");
            }
        }
    }
    documents.sort_unstable();
    documents
}

/// The code blocks of a document in `language`.
fn blocks<'t>(text: &'t str, language: &str) -> Vec<&'t str> {
    let start = format!("```{language}\n");
    text.split(start.as_str())
        .skip(1)
        .map(|rest| rest.split("```").next().unwrap())
        .collect()
}

/// Loads a config file from the documents, with certificates as the documents create them. Returns the effective
/// config.
fn load_example(what: &str, config: &str) -> String {
    let dir = TempDir::new().unwrap();
    let days = Validity::days(90).unwrap();
    let authority = Authority::create("example.com".parse().unwrap(), &days).unwrap();
    authority.save(dir.path()).unwrap();
    for (kind, name) in [(Kind::Proxy, "proxy-1"), (Kind::Agent, "a1")] {
        let request = Request::new(kind, name.parse().unwrap(), days);
        let issued = authority.issue(&request).unwrap();
        issued.save(dir.path()).unwrap();
        let proxies = match kind {
            Kind::Agent => vec!["proxy.example.com:7443".into()],
            Kind::Proxy | Kind::User => Vec::new(),
        };
        let join = JoinFile::new(
            proxies,
            authority.ca_pem().into(),
            issued.cert_pem,
            issued.key_pem,
        );
        let path = dir.path().join(format!("{name}.join"));
        fs::write(&path, join.to_text("").unwrap()).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
    }
    let path = dir.path().join("node.toml");
    fs::write(&path, config).unwrap();
    let sources = Sources {
        file: Some(path),
        ..Sources::default()
    };
    let loaded = load(&sources).unwrap_or_else(|errors| panic!("{what}:\n{errors}"));
    assert!(loaded.warnings.is_empty(), "{what}: {:?}", loaded.warnings);
    loaded.to_toml().unwrap()
}

#[test]
fn config_files_load() {
    let trial = text("docs/start/trial.md");
    let [file] = blocks(&trial, "toml")[..] else {
        panic!("the trial must have one config file, for a proxy")
    };
    load_example("docs/start/trial.md", file);
    let config = text("docs/reference/config.md");
    for name in ["deploy/examples/proxy.toml", "deploy/examples/agent.toml"] {
        load_example(name, &text(name));
        assert!(
            config.contains(&format!("](../../{name})")),
            "docs/reference/config.md has no link to {name}"
        );
    }
}

/// Collects the keys of a schema, as in `ingress.tls.cert`.
fn keys(schema: &Value, prefix: &str, found: &mut BTreeSet<String>) {
    let table = schema.get("items").unwrap_or(schema);
    match table.get("properties").and_then(Value::as_object) {
        None => {
            found.insert(prefix.to_owned());
        }
        Some(properties) => {
            for (name, inner) in properties {
                assert!(!inner["description"].as_str().unwrap().is_empty(), "{name}");
                keys(inner, &format!("{prefix}.{name}"), found);
            }
        }
    }
}

/// Collects the keys of a config file in the same form.
fn written(value: &toml::Value, prefix: &str, found: &mut BTreeSet<String>) {
    // The names of variables, header fields, claims and sets are not keys.
    if let Some(table) = value
        .as_table()
        .filter(|_| prefix != ".workload.env" && !prefix.ends_with("_headers"))
        .filter(|_| !prefix.starts_with(".sets.") && !prefix.ends_with(".claims"))
    {
        for (name, inner) in table {
            written(inner, &format!("{prefix}.{name}"), found);
        }
    } else if let Some(list) = value.as_array()
        && list.iter().all(toml::Value::is_table)
    {
        for inner in list {
            written(inner, prefix, found);
        }
    } else {
        found.insert(prefix.to_owned());
    }
}

/// An example whose commented keys and tables are active.
fn uncommented(example: &str) -> String {
    let is_config = |text: &str| {
        let key = text.split(" = ").next().unwrap_or_default();
        let is_key = key != text
            && key
                .bytes()
                .all(|b| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'_');
        is_key || text.starts_with('[')
    };
    let lines = example.lines().map(|line| match line.strip_prefix("# ") {
        Some(rest) if is_config(rest) => rest,
        _ => line,
    });
    lines.collect::<Vec<_>>().join("\n")
}

#[test]
fn examples_have_every_key() {
    let mut all = BTreeSet::new();
    keys(&schema(), "", &mut all);
    assert!(all.len() > 60, "{all:?}");
    let config = text("docs/reference/config.md");
    for key in &all {
        // A row names the key without its section.
        let name = key.splitn(3, '.').last().unwrap();
        assert!(
            config.contains(&format!("\n| `{name}`")),
            "docs/reference/config.md lacks {key}"
        );
    }
    // Keys that only one of the roles has.
    let of_proxy = |key: &str| {
        [
            ".proxy.",
            ".ingress.",
            ".site.",
            ".grant.",
            ".store.",
            ".trust.",
        ]
        .iter()
        .any(|section| key.starts_with(section))
            || [
                ".metrics.discovery",
                ".quic.listen",
                ".quic.advertise",
                ".quic.peer_advertise",
                ".quic.websocket_listen",
                ".quic.connections_max",
                ".quic.connections_per_identity",
                ".quic.handshakes_per_second",
            ]
            .contains(&key)
    };
    let of_agent = |key: &str| {
        [
            ".agent.",
            ".service.",
            ".workload.",
            ".kubernetes.",
            ".sso.",
        ]
        .iter()
        .any(|section| key.starts_with(section))
    };
    for (name, foreign) in [
        (
            "deploy/examples/proxy.toml",
            &of_agent as &dyn Fn(&str) -> bool,
        ),
        ("deploy/examples/agent.toml", &of_proxy),
    ] {
        let active = uncommented(&text(name));
        let table = toml::from_str(&active).unwrap_or_else(|error| panic!("{name}: {error}"));
        let mut found = BTreeSet::new();
        written(&toml::Value::Table(table), "", &mut found);
        let wanted: BTreeSet<String> = all.iter().filter(|key| !foreign(key)).cloned().collect();
        assert_eq!(found, wanted, "{name}");
    }
}

/// Commented keys of an example show their defaults.
#[test]
fn examples_show_the_defaults() {
    for (name, sections) in [
        ("deploy/examples/proxy.toml", &["quic", "proxy", "log"][..]),
        ("deploy/examples/agent.toml", &["quic", "agent", "log"]),
    ] {
        let example = text(name);
        let effective: toml::Table = toml::from_str(&load_example(name, &example)).unwrap();
        let active: toml::Table = toml::from_str(&uncommented(&example)).unwrap();
        let mut compared = 0;
        for section in sections {
            for (key, value) in effective[*section].as_table().unwrap() {
                // `state_dir` is shown as an absolute path, and an empty list means that there is no default.
                if key == "state_dir" || value.as_array().is_some_and(Vec::is_empty) {
                    continue;
                }
                assert_eq!(&active[*section][key], value, "{name}: {section}.{key}");
                compared += 1;
            }
        }
        assert!(compared > 10, "{name}: {compared}");
    }
}

#[test]
fn links_have_targets() {
    for document in documents() {
        let text = text(&document);
        let dir = root().join(&document).parent().unwrap().to_owned();
        for link in text
            .split("](")
            .skip(1)
            .map(|rest| rest.split(')').next().unwrap())
        {
            if link.contains("://") {
                continue;
            }
            let (path, anchor) = link.split_once('#').unwrap_or((link, ""));
            if anchor.is_empty() && dir.join(path).is_dir() {
                continue;
            }
            let target = if path.is_empty() {
                text.clone()
            } else {
                fs::read_to_string(dir.join(path))
                    .unwrap_or_else(|error| panic!("{document}: {link}: {error}"))
            };
            let found = anchor.is_empty()
                || target
                    .lines()
                    .any(|line| anchor_of(line).as_deref() == Some(anchor));
            assert!(found, "{document}: {link} has no heading");
        }
    }
}

#[test]
fn readme_is_short() {
    let readme = text("README.md");
    let words = readme.split_whitespace().count();
    assert!(
        words <= 900,
        "README.md has {words} words: move details to docs/"
    );
}

/// On many machines, `node` is Node.js. The README uses the name that a build from source has.
#[test]
fn commands_are_called_mesh() {
    let verbs = [
        "--config",
        "--role agent",
        "--role proxy",
        "certs ",
        "completions ",
        "config check",
        "config init",
        "config show",
        "demo",
        "doctor",
        "forward --",
        "session ",
        "status",
        "tunnel ",
    ];
    for document in documents().into_iter().filter(|path| path != "README.md") {
        let text = text(&document);
        for verb in verbs {
            let command = format!("node {verb}");
            assert!(!text.contains(&command), "{document}: {command}");
        }
    }
}

/// The anchor of a heading.
fn anchor_of(line: &str) -> Option<String> {
    let heading = line
        .strip_prefix('#')?
        .trim_start_matches('#')
        .strip_prefix(' ')?;
    let kept = heading
        .chars()
        .filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
    Some(kept.collect::<String>().to_lowercase().replace(' ', "-"))
}

#[test]
fn tests_named_in_the_threat_model_exist() {
    let mut promises = 0;
    let model = text("tests/SECURITY.md");
    let (_, section) = model.split_once("\n## Promises and their tests\n").unwrap();
    let rows = section
        .lines()
        .take_while(|line| !line.starts_with("## "))
        .filter(|line| line.starts_with("| ") && !line.starts_with("| promise |"));
    for row in rows {
        let quoted = |cell: &str| -> Vec<String> {
            cell.split('`')
                .skip(1)
                .step_by(2)
                .map(str::to_owned)
                .collect()
        };
        let cells: Vec<&str> = row.trim_matches('|').split('|').collect();
        let [_, tests, files] = cells[..] else {
            panic!("{row}")
        };
        let tests = tests.split(" (").next().unwrap();
        let sources: Vec<String> = quoted(files).iter().map(|file| text(file)).collect();
        for test in quoted(tests) {
            let named = [format!("fn {test}("), format!("def {test}(")];
            let has_test = |source: &String| named.iter().any(|it| source.contains(it));
            assert!(sources.iter().any(has_test), "{test} is not in {files}");
            promises += 1;
        }
    }
    assert!(promises > 20, "{promises} promises");
}
