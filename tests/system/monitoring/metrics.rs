//! The real binary's `/metrics`: valid and documented.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, ensure};
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, http, probe, programs};

use crate::monitoring::support::{site_config, text};
use crate::sites::support::tcp_port;

/// The type and the label names of a metric.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Family {
    kind: String,
    labels: BTreeSet<String>,
}

/// All metrics of a response, by name.
fn families(exposition: &str) -> Result<BTreeMap<String, Family>> {
    let mut families: BTreeMap<String, Family> = BTreeMap::new();
    let mut current = String::new();
    for line in exposition.lines() {
        if let Some(typed) = line.strip_prefix("# TYPE ") {
            let (name, kind) = typed.split_once(' ').context("no type")?;
            name.clone_into(&mut current);
            families.entry(current.clone()).or_default().kind = kind.to_owned();
        } else if let Some((_, labels)) = line.split_once('{') {
            let (labels, _) = labels.rsplit_once('}').context("no labels")?;
            let names = labels.split("\",").filter_map(|label| {
                let (name, _) = label.split_once('=')?;
                (name != "le").then(|| name.to_owned())
            });
            families
                .entry(current.clone())
                .or_default()
                .labels
                .extend(names);
        }
    }
    Ok(families)
}

/// A row of the metrics table in docs/reference/metrics.md.
struct Row<'t> {
    name: &'t str,
    kind: &'t str,
    labels: &'t str,
    role: &'t str,
}

fn rows(page: &str) -> Vec<Row<'_>> {
    page.lines()
        .filter(|line| line.starts_with("| `mesh_"))
        .filter_map(|line| {
            let cells: Vec<&str> = line.split('|').map(str::trim).collect();
            match cells[..] {
                [_, name, kind, labels, role, _, _] => Some(Row {
                    name: name.trim_matches('`'),
                    kind,
                    labels,
                    role,
                }),
                _ => None,
            }
        })
        .collect()
}

/// promtool reports no problem, and docs/reference/metrics.md documents exactly the existing metrics.
#[tokio::test]
async fn metrics_are_valid_and_documented() -> Result {
    let mut fleet = Fleet::new(1, 1)?;
    let port = tcp_port(free_port()?, "a1", free_port()?);
    fleet.start_proxy(
        0,
        1,
        &(site_config(free_port()?)? + &port + "[store]\nurl = \"redb:store.redb\"\n"),
    )?;
    fleet.start_agent(1, &[0], 0)?;
    probe::eventually("the sites and ports are sampled", || async {
        let metrics = http::get(fleet.proxies[0].admin, "/metrics").await?;
        ensure!(metrics.text().contains("mesh_site_agents"));
        ensure!(metrics.text().contains("mesh_port_agents"));
        Ok(())
    })
    .await?;
    let page = text("docs/reference/metrics.md")?;
    let rows = rows(&page);
    for (role, listener) in [
        ("proxy", fleet.proxies[0].admin),
        ("agent", fleet.agents[0].admin),
    ] {
        let exposition = http::get(listener, "/metrics").await?.text();
        let mut promtool = programs::command("promtool")?;
        let checked = programs::run_fed(promtool.args(["check", "metrics"]), |input| {
            input.write_all(exposition.as_bytes())
        })?;
        ensure!(
            checked.status.success() && checked.stderr.is_empty(),
            "{role}: {}\n{exposition}",
            checked.stderr
        );
        let mut found = families(&exposition)?;
        found.retain(|name, _| name.starts_with("mesh_"));
        for row in rows
            .iter()
            .filter(|row| row.role == "both" || row.role.starts_with(role))
        {
            let name = row.name;
            // The tests of these conditions check their series.
            if row.role.ends_with(", if any") && !found.contains_key(name) {
                continue;
            }
            let family = found
                .remove(name)
                .with_context(|| format!("the {role} has no {name}"))?;
            ensure!(family.kind == row.kind, "{name} is a {}", family.kind);
            for label in &family.labels {
                let documented = row.labels.contains(&format!("`{label}`"));
                ensure!(documented, "{name} has a label {label}");
            }
            ensure!(
                family.labels.is_empty() == row.labels.is_empty(),
                "{name} has no label"
            );
        }
        ensure!(
            found.is_empty(),
            "docs/reference/metrics.md lacks these metrics of the {role}: {found:?}"
        );
    }
    Ok(())
}
