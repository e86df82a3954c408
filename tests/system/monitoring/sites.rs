//! Broken sites, broken ports and missing agents raise alerts that name them.

use std::collections::BTreeSet;

use anyhow::ensure;
use mesh_harness::ports::free_port;
use mesh_harness::{Result, http, probe, web};

use crate::monitoring::support::{Prometheus, text};
use crate::sites::support::{Websites, ingress, site, tcp_port};

/// Returns the shipped alerts, with seconds in place of the minutes for which a condition must last.
fn quick_alerts() -> Result<String> {
    let alerts = text("deploy/prometheus/alerts.yml")?;
    ensure!(alerts.contains(">= 300\n"));
    Ok(alerts
        .replace(">= 300\n", ">= 3\n")
        .replace("for: 2m", "for: 2s")
        .replace("for: 10m", "for: 3s"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alerts_name_dead_sites_and_missing_agents() -> Result {
    let (mut mesh, web, closed) = (Websites::new()?, web::start().await?, free_port()?);
    mesh.write("expected", "a1\naway\n")?;
    let tables = [
        "expected_agents_file = 'expected'\n".to_owned(),
        ingress(mesh.plain, ""),
        site("good", web.addr, ""),
        site("errors", closed, ""),
        // This site receives no request.
        site("idle", web.addr, "").replace("'a1'", "'web-*'"),
        // Clients choose the agent of this site.
        site("*", web.addr, "").replace("'a1'", "'{}'"),
    ];
    mesh.start(&tables)?;
    let prometheus = Prometheus::start_with(mesh.dir(), &[mesh.metrics], &[], &quick_alerts()?)?;
    let expected = [
        "MeshExpectedAgentMissing away",
        "MeshSiteFailing errors.example.localhost/",
        "MeshSiteUnavailable idle.example.localhost/",
    ];
    probe::eventually("the alerts fire", || async {
        for (name, status) in [("good", 200), ("invented", 502), ("errors", 502)] {
            mesh.curl(&mesh.http(name, "/"), &[])?.expect(status);
        }
        let query =
            r#"ALERTS{alertstate="firing", site!=""} or ALERTS{alertstate="firing", agent!=""}"#;
        let mut firing = BTreeSet::new();
        for alert in prometheus.query(query).await? {
            let label = |name: &str| alert["metric"][name].as_str().unwrap_or_default();
            let (name, site, agent) = (label("alertname"), label("site"), label("agent"));
            firing.insert(format!("{name} {site}{agent}"));
        }
        ensure!(firing.iter().eq(expected), "{firing:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn alerts_name_dead_ports() -> Result {
    let (mut mesh, web, closed) = (Websites::new()?, web::start().await?, free_port()?);
    let (good, failing) = (free_port()?, free_port()?);
    let (without_agent, unmonitored) = (free_port()?, free_port()?);
    mesh.start(&[
        tcp_port(good, "a1", web.addr),
        tcp_port(failing, "a1", closed),
        tcp_port(without_agent, "away", web.addr),
        tcp_port(unmonitored, "a1", closed) + "monitor = false\n",
    ])?;
    let prometheus = Prometheus::start_with(mesh.dir(), &[mesh.metrics], &[], &quick_alerts()?)?;
    let expected = BTreeSet::from([
        format!("MeshPortFailing {failing}"),
        format!("MeshPortUnavailable {without_agent}"),
    ]);
    probe::eventually("the alerts fire", || async {
        for port in [good, failing, without_agent, unmonitored] {
            ensure!(
                http::get(port, "/").await.is_ok() == (port == good),
                "{port}"
            );
        }
        let query = r#"ALERTS{alertstate="firing", listen!=""}"#;
        let mut firing = BTreeSet::new();
        for alert in prometheus.query(query).await? {
            let label = |name: &str| alert["metric"][name].as_str().unwrap_or_default();
            firing.insert(format!("{} {}", label("alertname"), label("listen")));
        }
        ensure!(firing == expected, "{firing:?}");
        Ok(())
    })
    .await
}
