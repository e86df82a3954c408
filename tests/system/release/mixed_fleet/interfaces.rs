//! Verbs, flags and config files, which need no running node.

use std::fs;
use std::path::Path;

use anyhow::ensure;
use mesh_harness::Result;
use mesh_harness::ports::free_port;
use serde_json::Value;

use super::Version::{Current, Released};
use super::fleet::MixedVersions;
use super::{Names, Version, items, lost, members, path_in};

/// The defaults of the release's flags that have changed. Each has a step under "Upgrading" in the changelog.
const FORMER_FLAG_DEFAULTS: [&str; 5] = [
    " kube install: default read",
    " kube install: default user:dev-*",
    " setup agent: default 7480",
    " setup cluster: default 7480",
    " setup proxy: default 7480",
];

#[cfg_attr(feature = "release", test)]
fn released_verbs_and_flags_exist() -> Result {
    let dir = tempfile::tempdir()?;
    let mut verbs = vec![String::new()];
    let mut missing = Vec::new();
    let mut compared = Names::new();
    while let Some(verb) = verbs.pop() {
        let line = format!("{verb} --help");
        let released = Released.must(dir.path(), &line)?;
        let current = Current.must(dir.path(), &line)?;
        missing.extend(lost(&verb, &options(&released), &options(&current)));
        compared.extend(options(&released).iter().map(|it| format!("{verb} {it}")));
        verbs.extend(subcommands(&released).map(|name| format!("{verb} {name}")));
    }
    missing.retain(|line| !FORMER_FLAG_DEFAULTS.contains(&line.as_str()));
    ensure!(missing.is_empty(), "lost: {missing:#?}");
    ensure!(compared.contains(" tunnel upsert --ttl"), "{compared:#?}");
    Ok(())
}

fn subcommands(help: &str) -> impl Iterator<Item = &str> {
    help.split("\n\n")
        .filter(|block| block.starts_with("Commands"))
        .flat_map(str::lines)
        .filter_map(|line| line.strip_prefix("  ")?.split(' ').next())
        .filter(|name| !name.is_empty() && *name != "help")
}

/// Returns the flags, environment variables and defaults in a help text.
fn options(help: &str) -> Names {
    // Descriptions are indented further, and may name the flags of other verbs.
    let flags = help
        .lines()
        .take_while(|line| *line != "Examples:")
        .filter(|line| line.starts_with("  -") || line.starts_with("      --"))
        .flat_map(|line| line.split_whitespace().take_while(|it| it.starts_with('-')))
        .map(|flag| flag.trim_end_matches([',', '.']).to_owned());
    let variables = help
        .split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_')
        .filter(|word| word.starts_with("MESH_"))
        .map(str::to_owned);
    let unwrapped = help.split_whitespace().collect::<Vec<_>>().join(" ");
    let defaults = unwrapped
        .split("[default: ")
        .skip(1)
        .filter_map(|rest| Some(format!("default {}", rest.split_once(']')?.0)));
    flags.chain(variables).chain(defaults).collect()
}

/// An operator follows a rollout by the versions. Between releases, the number is still that of the last one.
#[cfg_attr(feature = "release", test)]
fn a_new_release_has_a_new_version() -> Result {
    let changelog = fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../CHANGELOG.md"))?;
    ensure!(
        changelog.contains("\n## Unreleased\n") || Released.number()? != Current.number()?,
        "set a new version in Cargo.toml, or begin a section \"Unreleased\" in CHANGELOG.md"
    );
    Ok(())
}

#[cfg_attr(feature = "release", test)]
fn released_config_keys_exist() -> Result {
    let dir = tempfile::tempdir()?;
    let keys_of = |version: Version| -> Result<Names> {
        let schema = version.must(dir.path(), "config schema")?;
        Ok(keys("", &serde_json::from_str(&schema)?))
    };
    let released = keys_of(Released)?;
    ensure!(released.contains(".ingress.listen"), "{released:#?}");
    let missing = lost("config schema", &released, &keys_of(Current)?);
    ensure!(missing.is_empty(), "lost: {missing:#?}");
    Ok(())
}

fn keys(path: &str, schema: &Value) -> Names {
    let mut found = Names::new();
    for (key, schema) in members(&schema["properties"]) {
        let path = format!("{path}.{key}");
        found.extend(keys(&path, schema));
        found.insert(path);
    }
    let alternatives = items(&schema["anyOf"]).chain(items(&schema["oneOf"]));
    for schema in alternatives.chain(schema.get("items")) {
        found.extend(keys(path, schema));
    }
    found
}

/// The defaults of the release's keys that have changed. Each has a step under "Upgrading" in the changelog.
const FORMER_KEY_DEFAULTS: [&str; 3] = [
    ".workload.0.pod_volumes = \"read\"",
    ".proxy.read_needs_grant = false",
    ".proxy.end_revoked = false",
];

/// Covers the defaults too, because `config show` prints every key.
#[cfg_attr(feature = "release", test)]
fn released_config_files_yield_the_same_values() -> Result {
    let fleet = MixedVersions::install(free_port()?)?;
    let dir = fleet.dir();
    let mut configs = vec!["p1.toml".to_owned(), "a2.toml".to_owned()];
    for (role, flags) in [
        ("proxy", "--join p1.join"),
        ("agent", "--join a1.join --allow 127.0.0.1:22"),
    ] {
        fs::create_dir(dir.join(role))?;
        let file = format!("{role}/generated.toml");
        Released.must(dir, &format!("config init {role} {flags} --output {file}"))?;
        configs.push(file);
    }
    for (file, role) in [
        ("examples/proxy.toml", "proxy"),
        ("examples/agent.toml", "agent"),
        ("docker/proxy.toml", "proxy"),
        ("docker/agent.toml", "agent"),
        ("kubernetes/proxies.yaml", "proxy"),
        ("kubernetes/agents.yaml", "agent"),
        ("kubernetes/develop/agent.yaml", "agent"),
    ] {
        let text = released_example(file)?
            .replace("/etc/mesh/tokens/", "")
            .replace("denied.txt", "denied")
            .replace("/var/lib/mesh", "state");
        let copy = format!("{}.toml", file.replace('/', "-"));
        fs::write(dir.join(&copy), &text)?;
        let (name, join) = match role {
            "proxy" => ("proxy-1", "p1.join"),
            _ => ("a1", "a1.join"),
        };
        configs.push(if text.contains("\njoin = ") {
            format!("{copy} --set join={join}")
        } else {
            format!(
                "{copy} --set tls.ca=certs/ca.pem --set tls.cert=certs/{name}.pem --set tls.key=certs/{name}.key"
            )
        });
    }
    let mut changed = Vec::new();
    for config in configs {
        let mut released = shown(Released, dir, &config)?;
        // The default of a proxy depends on the cores of the host.
        released.retain(|value| value != ".quic.shards = 1");
        // These depend on the memory limit.
        let budgets = [".quic.buffer_bytes_max =", ".quic.stream_window ="];
        released.retain(|value| !budgets.iter().any(|key| value.starts_with(key)));
        released.retain(|value| !FORMER_KEY_DEFAULTS.contains(&value.as_str()));
        changed.extend(lost(&config, &released, &shown(Current, dir, &config)?));
    }
    ensure!(changed.is_empty(), "changed: {changed:#?}");
    Ok(())
}

/// Returns a config file of the release's `deploy/`, or the one in the ConfigMap of a manifest.
fn released_example(file: &str) -> Result<String> {
    let deploy = path_in("MESH_TEST_RELEASED_SOURCE")?.join("deploy");
    let text = fs::read_to_string(deploy.join(file))?;
    if file.ends_with(".toml") {
        return Ok(text);
    }
    let lines = text.lines().skip_while(|line| !line.ends_with(".toml: |"));
    let is_inside = |line: &&str| line.is_empty() || line.starts_with("    ");
    let lines: Vec<_> = lines.skip(1).take_while(is_inside).collect();
    Ok(lines.join("\n"))
}

fn shown(version: Version, dir: &Path, config: &str) -> Result<Names> {
    let output = version.must(dir, &format!("config show --json --config {config}"))?;
    let shown = values("", &serde_json::from_str::<Value>(&output)?["config"]);
    ensure!(shown.len() > 1, "no config in {output}");
    Ok(shown)
}

fn values(path: &str, value: &Value) -> Names {
    if !value.is_object() && !value.is_array() {
        return Names::from([format!("{path} = {value}")]);
    }
    let members = members(value).map(|(key, value)| (key.clone(), value));
    let items = items(value).enumerate();
    members
        .chain(items.map(|(index, value)| (index.to_string(), value)))
        .flat_map(|(key, value)| values(&format!("{path}.{key}"), value))
        .collect()
}
