//! The alerts of `deploy/prometheus`.

use std::collections::BTreeSet;

use anyhow::{Context as _, ensure};
use mesh_harness::{Result, programs};
use serde_json::Value;

use crate::monitoring::support::{file, metric_names, text};

/// The name and the remedy of each alert.
fn remedies(alerts: &str) -> Vec<(&str, &str)> {
    alerts
        .split("- alert: ")
        .skip(1)
        .filter_map(|alert| {
            let name = alert.lines().next()?;
            let remedy = alert
                .lines()
                .find_map(|line| line.trim().strip_prefix("remedy: "));
            Some((name, remedy.unwrap_or_default()))
        })
        .collect()
}

/// promtool checks that each alert fires alone, and only under its condition.
#[test]
fn alerts_fire_when_they_should() -> Result {
    let dir = file("deploy/prometheus");
    for args in [
        ["check", "config", "prometheus.yml"],
        ["test", "rules", "alerts.test.yml"],
    ] {
        // It computes silently for half a minute of CPU time.
        programs::must_finish(programs::command("promtool")?.args(args).current_dir(&dir))?;
    }
    let tests = text("deploy/prometheus/alerts.test.yml")?;
    for (alert, _) in remedies(&text("deploy/prometheus/alerts.yml")?) {
        let fires = format!("alertname=\"{alert}\"");
        ensure!(tests.contains(&fires), "no test expects {alert} to fire");
    }
    Ok(())
}

/// docs/ALERTS.md has a remedy for each alert, under the alert's name.
#[test]
fn remedies_are_documented() -> Result {
    let alerts = text("deploy/prometheus/alerts.yml")?;
    let page = text("docs/ALERTS.md")?;
    let mut headings: BTreeSet<&str> = page
        .lines()
        .filter_map(|line| line.strip_prefix("## Mesh"))
        .collect();
    for (alert, remedy) in remedies(&alerts) {
        let anchor = format!("docs/ALERTS.md#{}", alert.to_lowercase());
        ensure!(remedy.ends_with(&anchor), "{alert}: {remedy}");
        let heading = alert.strip_prefix("Mesh").unwrap_or(alert);
        ensure!(headings.remove(heading), "{alert} is not explained");
    }
    ensure!(
        headings.is_empty(),
        "headings without an alert: {headings:?}"
    );
    let monitoring = text("docs/reference/metrics.md")?;
    // An alert with a misspelt metric would never fire.
    for name in metric_names(&alerts) {
        let row = format!("| `{name}` |");
        ensure!(
            monitoring.contains(&row),
            "{name} is not a documented metric"
        );
    }
    Ok(())
}

/// Each alert links to its remedy below the placeholder that `deploy/release` replaces, and no summary has only the
/// address of a node.
#[test]
fn alerts_link_to_the_runbook_and_name_their_node() -> Result {
    let placeholder = "https://git.example.com/mesh";
    ensure!(text("deploy/release")?.contains(&format!("\nplaceholder={placeholder}\n")));
    let alerts: Value = serde_saphyr::from_str(&text("deploy/prometheus/alerts.yml")?)?;
    for group in alerts["groups"].as_array().context("no groups")? {
        for rule in group["rules"].as_array().context("no rules")? {
            let Some(alert) = rule["alert"].as_str() else {
                continue;
            };
            let annotations = &rule["annotations"];
            let anchor = alert.to_lowercase();
            let url = format!("{placeholder}/blob/main/docs/ALERTS.md#{anchor}");
            ensure!(annotations["runbook_url"] == url.as_str(), "{rule}");
            let summary = annotations["summary"].as_str().context("no summary")?;
            let has_name = summary.contains(".Labels.name") || summary.contains("$labels.agent");
            ensure!(has_name || !summary.contains("$labels.instance"), "{rule}");
        }
    }
    Ok(())
}
