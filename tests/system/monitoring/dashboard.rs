//! Runs each query of the dashboard `deploy/grafana/mesh.json` over a working mesh.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use certs::{Authority, Kind};
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, http, pki, probe, web};
use serde_json::Value;
use tokio::task::JoinSet;

use crate::monitoring::support::{Prometheus, metric_names, site_config, text};
use crate::sites::support::tcp_port;

/// Replaces the variables of a query, as Grafana does.
fn replace_variables(query: &str) -> Result<String> {
    let query = query
        .replace("$__rate_interval", "1m")
        .replace("$job", ".*")
        .replace("$instance", ".*");
    ensure!(!query.contains('$'), "unknown variable: {query}");
    Ok(query)
}

/// All panels and rows, including the panels of collapsed rows.
fn panels(dashboard: &Value) -> Result<Vec<&Value>> {
    let mut panels = Vec::new();
    for panel in dashboard["panels"].as_array().context("no panels")? {
        panels.push(panel);
        panels.extend(panel["panels"].as_array().into_iter().flatten());
    }
    Ok(panels)
}

/// The queries of all panels, with the panel's title.
fn panel_queries(dashboard: &Value) -> Result<Vec<(String, String)>> {
    let mut queries = Vec::new();
    for panel in panels(dashboard)? {
        let title = panel["title"].as_str().context("no title")?;
        for target in panel["targets"].as_array().into_iter().flatten() {
            let query = target["expr"].as_str().context("no query")?;
            queries.push((title.to_owned(), replace_variables(query)?));
        }
    }
    Ok(queries)
}

/// Sends requests continuously: to an agent of this proxy, to one of its peer, and to an unknown agent. Each connection
/// to the port `tcp` is a dial of its own, while HTTP requests share dials. The requests to `sites` and `closed` fail.
async fn traffic(ingress: SocketAddr, [tcp, sites, closed]: [SocketAddr; 3], target: SocketAddr) {
    loop {
        for agent in ["a1", "a2", "nobody"] {
            let path = format!("/client/{agent}/http/{target}/source/1000");
            // Failures count in the metrics, too.
            let _ = http::get(ingress, &path).await;
        }
        let _ = http::get(tcp, "/source/1000").await;
        let _ = http::get(sites, "/").await;
        let _ = http::get(closed, "/").await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
}

/// The open panels fit on one screen, which has about 24 units of Grafana's grid, and no two of them overlap.
#[test]
fn the_overview_fits_on_one_screen() -> Result {
    let dashboard: Value = serde_json::from_str(&text("deploy/grafana/mesh.json")?)?;
    let mut titles = Vec::new();
    let mut cells = BTreeSet::new();
    for panel in dashboard["panels"].as_array().context("no panels")? {
        if panel["collapsed"] == true {
            continue;
        }
        let title = panel["title"].as_str().context("no title")?;
        let position = |key: &str| panel["gridPos"][key].as_u64().context("no position");
        for x in position("x")?..position("x")? + position("w")? {
            for y in position("y")?..position("y")? + position("h")? {
                ensure!(x < 24 && y < 24, "`{title}` is outside the screen");
                ensure!(cells.insert((x, y)), "`{title}` overlaps another panel");
            }
        }
        titles.push(title);
    }
    ensure!(titles.len() <= 22, "{titles:?}");
    for title in ["Problems", "Agents online", "Proxies by generation"] {
        ensure!(titles.contains(&title), "`{title}` is not in {titles:?}");
    }
    Ok(())
}

/// Each query and each variable of the dashboard returns data. All alerts are evaluated, and the expected one fires.
#[tokio::test]
async fn every_query_of_the_dashboard_returns_data() -> Result {
    let mut fleet = Fleet::new(2, 2)?;
    let target = web::start().await?;
    let ports = [
        [free_port()?, free_port()?, free_port()?],
        [free_port()?, free_port()?, free_port()?],
    ];
    std::fs::write(fleet.dir().join("expected"), "a1\n")?;
    for (index, [port, sites, closed]) in ports.iter().enumerate() {
        let more = format!(
            "expected_agents_file = \"expected\"\n[store]\nurl = \"redb:store.redb\"\n\
             [[ingress]]\nkind = \"tcp\"\nlisten = \"{port}\"\nagent = \"a1\"\ntarget = \"{}\"\n",
            target.addr
        );
        let failing = site_config(*sites)? + &tcp_port(*closed, "a1", free_port()?);
        fleet.start_proxy(index, 1, &(more + &failing))?;
    }
    fleet.start_agent(1, &[0, 1], 0)?;
    fleet.start_agent(2, &[0], 1)?;
    fleet.until_ok(0)?;
    fleet.until_ok(1)?;
    std::fs::write(fleet.dir().join("expected"), "a1\naway\n")?;
    // The certificate of this agent expires soon.
    let authority = Authority::load(fleet.dir())?;
    pki::issue_aged(&authority, Kind::Agent, "a3", 10)?.save(fleet.dir())?;
    fleet.start_agent(3, &[0, 1], 0)?;
    let mut users = JoinSet::new();
    for (proxy, ports) in fleet.proxies.iter().zip(ports) {
        users.spawn(traffic(proxy.http, ports, target.addr));
    }

    let proxies: Vec<_> = fleet.proxies.iter().map(|proxy| proxy.admin).collect();
    let agents: Vec<_> = fleet.agents.iter().map(|agent| agent.admin).collect();
    let prometheus = Prometheus::start(fleet.dir(), &proxies, &agents)?;
    probe::eventually("all nodes are scraped", || async {
        let up = prometheus.query("up == 1").await?;
        // Prometheus also scrapes itself.
        ensure!(up.len() == proxies.len() + agents.len() + 1, "{up:?}");
        Ok(())
    })
    .await?;

    let dashboard: Value = serde_json::from_str(&text("deploy/grafana/mesh.json")?)?;
    let queries = panel_queries(&dashboard)?;
    ensure!(queries.len() > 40, "only {} queries", queries.len());
    for (title, query) in &queries {
        probe::eventually(&format!("`{title}` has data: {query}"), || async {
            let result = prometheus.query(query).await?;
            let is_number = |sample: &Value| sample["value"][1].as_str() != Some("NaN");
            ensure!(result.iter().any(is_number), "{result:?}");
            let is_foreign = |sample: &Value| sample["metric"]["job"] == "prometheus";
            ensure!(!result.iter().any(is_foreign), "{result:?}");
            Ok(())
        })
        .await?;
    }
    // Some queries return 0 without data, and would do so for a misspelt metric, too.
    let known = prometheus.api("label/__name__/values").await?;
    let known: BTreeSet<&str> = known
        .as_array()
        .context("no names")?
        .iter()
        .filter_map(Value::as_str)
        .collect();
    for (title, query) in &queries {
        let unknown: Vec<_> = metric_names(query)
            .into_iter()
            .filter(|name| !known.contains(name))
            .collect();
        ensure!(unknown.is_empty(), "`{title}` asks for {unknown:?}");
    }
    variables_have_values(&prometheus, &dashboard).await?;
    alerts_are_evaluated(&prometheus, fleet.agents[2].admin).await
}

/// For each variable `label_values(SELECTOR, LABEL)`, there is a series with that label.
async fn variables_have_values(prometheus: &Prometheus, dashboard: &Value) -> Result {
    let variables = dashboard["templating"]["list"].as_array();
    let mut count = 0;
    for variable in variables.context("no variables")? {
        let Some(query) = variable["query"]["query"].as_str() else {
            continue;
        };
        let (selector, label) = query
            .strip_prefix("label_values(")
            .and_then(|rest| rest.strip_suffix(')')?.rsplit_once(", "))
            .with_context(|| query.to_owned())?;
        let series = prometheus.query(&replace_variables(selector)?).await?;
        ensure!(
            series
                .iter()
                .any(|series| series["metric"][label].is_string()),
            "{query}: {series:?}"
        );
        count += 1;
    }
    ensure!(count == 2, "{count} variables");
    Ok(())
}

/// All rules work, and the alert for the certificate of `expiring` fires.
async fn alerts_are_evaluated(prometheus: &Prometheus, expiring: SocketAddr) -> Result {
    let alerts = text("deploy/prometheus/alerts.yml")?;
    let rules = alerts.matches("- alert: ").count() + alerts.matches("- record: ").count();
    probe::eventually("the alerts are evaluated", || async {
        let response = prometheus.api("rules").await?;
        let groups = response["groups"].as_array().context("no groups")?;
        let loaded_rules: Vec<&Value> = groups
            .iter()
            .filter_map(|group| group["rules"].as_array())
            .flatten()
            .collect();
        ensure!(loaded_rules.len() == rules, "{} rules", loaded_rules.len());
        for rule in &loaded_rules {
            ensure!(rule["health"] == "ok", "{rule}");
        }
        let expiry_alert = loaded_rules
            .iter()
            .find(|rule| rule["name"] == "MeshCertificateExpiresSoon")
            .context("no such alert")?;
        ensure!(expiry_alert["state"] == "firing", "{expiry_alert}");
        let firing = expiry_alert["alerts"].as_array().context("no alerts")?;
        ensure!(firing.len() == 1, "{expiry_alert}");
        let summary = firing[0]["annotations"]["summary"].as_str();
        let expected = format!("A certificate of a3 ({expiring}) expires in 9d");
        ensure!(
            summary.is_some_and(|summary| summary.starts_with(&expected)),
            "{summary:?}"
        );
        Ok(())
    })
    .await
}
