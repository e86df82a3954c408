//! Prometheus finds and scrapes agents through two proxies, with the job of `docs/operate/monitoring.md`.

use anyhow::{Context as _, ensure};
use certs::{Kind, Request, Validity};
use mesh_harness::binary::{self, Process};
use mesh_harness::ports::free_port;
use mesh_harness::processes::{Fleet, SHORT_TIMERS};
use mesh_harness::{Result, http, probe};
use serde_json::{Value, json};

use crate::monitoring::support::{Prometheus, text};

const TOKEN: &str = "0123456789abcdef0123";

fn start_proxy(fleet: &Fleet, index: usize, metrics_keys: &str) -> Result<Process> {
    let proxy = &fleet.proxies[index];
    fleet
        .proxy(index)
        .table("quic", SHORT_TIMERS)
        .listen("metrics", proxy.metrics)
        .table("metrics", metrics_keys)
        .addresses("proxy", "peers", &fleet.addresses())
        .table(
            "proxy",
            "expected_agents_file = 'expected'\ndrain_notice = '10m'\ndrain_deadline = '20m'",
        )
        .ingress("http", proxy.http)
        .text("auth.tokens_file = 'tokens'\ntls = { cert = 'scrape.pem', key = 'scrape.key' }")
        .text("[[grant]]\nwho = 'token:prometheus'\nmay = 'dial'\ntargets = 'service:node'")
        .text("[sets.agent]\nall = ['*']\nshops = ['shop-*']")
        .start()
}

/// Starts an agent that offers its own metrics as this service.
fn start_agent(fleet: &Fleet, name: &str, service: &str) -> Result<Process> {
    let metrics = free_port()?;
    fleet
        .agent(name, &fleet.addresses())
        .table("quic", SHORT_TIMERS)
        .listen("metrics", metrics)
        .text(&format!(
            "[[service]]\nname = '{service}'\naddress = '{metrics}'"
        ))
        .connect()
}

/// Returns a config with the manual's job. It queries each proxy, and scrapes through the first one.
fn config(fleet: &Fleet) -> Result<String> {
    let page = text("docs/operate/monitoring.md")?;
    let start = page.find("  - job_name: node\n").context("no job")?;
    let (job, _) = page[start..].split_once("```").context("no end")?;
    let url = |index: usize| {
        let metrics = fleet.proxies[index].metrics;
        format!("- {{ url: 'http://{metrics}/discovery', refresh_interval: 1s }}")
    };
    let job = job
        .replace("- url: http://p1:7481/discovery", &url(0))
        .replace("- url: http://p2:7481/discovery", &url(1))
        .replace("      - url: http://p3:7481/discovery\n", "")
        .replace("proxy.example.com:8123", &fleet.proxies[0].http.to_string())
        .replace("mesh-scrape.pem", "ca.pem")
        .replace("/etc/prometheus/", "");
    Ok(format!(
        "global: {{ scrape_interval: 2s }}\nscrape_configs:\n{job}"
    ))
}

/// Waits until Prometheus has exactly these targets, each once.
async fn has_targets(prometheus: &Prometheus, expected: &[&str]) -> Result {
    probe::eventually("the targets are as expected", || async {
        let data = prometheus.api("targets?state=active").await?;
        let mut found = Vec::new();
        for target in data["activeTargets"].as_array().context("no targets")? {
            if target["labels"]["job"] == "node" {
                let cells = [&target["labels"]["instance"], &target["health"]];
                found.push(cells.map(|cell| cell.as_str().unwrap_or("?")).join(" "));
            }
        }
        found.sort();
        ensure!(found == expected, "{data}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_job_of_the_manual_scrapes_each_agent_once() -> Result {
    let fleet = Fleet::new(2, 0)?;
    fleet.write("expected", "unborn\n")?;
    fleet.write("tokens", &format!("prometheus:{TOKEN}\n"))?;
    fleet.write("mesh-token", TOKEN)?;
    let mut request = Request::new(Kind::Proxy, "scrape".parse()?, Validity::days(90)?);
    request.ips.push(fleet.proxies[0].http.ip());
    fleet.pki.authority().issue(&request)?.save(fleet.dir())?;
    let first = start_proxy(&fleet, 0, "discovery = true")?;
    let second = start_proxy(&fleet, 1, "discovery = true")?;
    let shop = start_agent(&fleet, "shop-1", "node")?;
    let _without_exporter = start_agent(&fleet, "db", "nodes")?;
    let prometheus = Prometheus::with_config(fleet.dir(), &config(&fleet)?)?;
    has_targets(&prometheus, &["shop-1 up", "unborn down"]).await?;

    drop(second);
    drop(shop);
    let _new = start_agent(&fleet, "shop-2", "node")?;
    has_targets(&prometheus, &["shop-1 down", "shop-2 up", "unborn down"]).await?;
    let listener = fleet.proxies[0].metrics;
    probe::eventually("the offline agent has its labels", || async {
        let groups: Value = serde_json::from_slice(&http::get(listener, "/discovery").await?.body)?;
        let labels = json!({
            "__meta_mesh_cluster": fleet.pki.authority().cluster().as_str(),
            "__meta_mesh_connected": "false",
            "__meta_mesh_expected": "false",
            "__meta_mesh_services": ",node,",
            "__meta_mesh_sets": ",all,shops,",
        });
        ensure!(
            groups[1] == json!({"targets": ["shop-1"], "labels": labels}),
            "{groups}"
        );
        Ok(())
    })
    .await?;
    let metrics = binary::metrics(listener).await?;
    ensure!(metrics.get("mesh_proxy_agents_expected")? == 1.0);

    first.signal("TERM")?;
    probe::eventually("a draining proxy lists nothing", || async {
        let answer = http::get(listener, "/discovery").await?;
        ensure!(answer.status == 503 && answer.text() == "draining\n");
        Ok(())
    })
    .await?;

    let _second = start_proxy(&fleet, 1, "")?;
    let off = http::get(fleet.proxies[1].metrics, "/discovery").await?;
    ensure!(off.status == 404 && off.text().contains("metrics.discovery"));
    Ok(())
}
