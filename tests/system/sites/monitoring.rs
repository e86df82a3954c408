//! How verbs, metrics and the page name a broken site, a failing health check and a missing agent.

use std::net::SocketAddr;

use anyhow::ensure;
use mesh_harness::binary::{self, Process};
use mesh_harness::browser::Browser;
use mesh_harness::curl::curl;
use mesh_harness::ports::free_port;
use mesh_harness::{Result, http, probe, web};
use tokio::net::TcpListener;

use super::support::{Websites, ingress, site};

/// Returns the exit code and the output of a verb.
pub(super) fn verb(admin: SocketAddr, args: &[&str]) -> Result<(Option<i32>, String)> {
    let url = format!("http://{admin}");
    let output = binary::run(".".as_ref(), &[args, &["--admin", &url]].concat())?;
    Ok((output.status.code(), String::from_utf8(output.stdout)?))
}

/// Waits until `mesh status --check` exits with `code`, and prints all `parts`.
pub(super) async fn wait_for_status(admin: SocketAddr, code: i32, parts: &[&str]) -> Result {
    probe::eventually("the status", || async {
        let (exit, status) = verb(admin, &["status", "--check"])?;
        let is_complete = parts.iter().all(|part| status.contains(part));
        ensure!(exit == Some(code) && is_complete, "{status}");
        Ok(())
    })
    .await
}

/// Waits until exactly these lines of the metrics begin with `prefix`.
pub(super) async fn wait_for_series(
    listener: SocketAddr,
    prefix: &str,
    expected: &[&str],
) -> Result {
    probe::eventually(prefix, || async {
        let metrics = http::get(listener, "/metrics").await?.text();
        let lines = metrics.lines().filter_map(|line| line.strip_prefix(prefix));
        let lines: Vec<_> = lines.collect();
        ensure!(lines == expected, "{lines:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failing_check_shows_at_the_agent_and_the_proxy() -> Result {
    let mut mesh = Websites::new()?;
    let (proxy, agent, service) = (free_port()?, free_port()?, free_port()?);
    let shop = "[[site]]\nname = 'shop.example.localhost'\nagent = 'a1'\ntarget = 'service:web'\n";
    let sites = ingress(mesh.plain, "") + shop;
    mesh.start_proxy(&format!("[admin]\nlisten = '{proxy}'\n{sites}"))?;
    mesh.start_agent(
        "a1",
        &format!(
            "[admin]\nlisten = '{agent}'\n[[service]]\nname = 'web'\naddress = '{service}'\ncheck = 'tcp'\n"
        ),
    )?;
    let at_agent = r#"mesh_agent_health_check_failing{service="web"} "#;
    let at_proxy = "mesh_proxy_health_checks_failing ";
    let error = format!("health check: web ({service} refused the agent's connection");
    wait_for_status(agent, 1, &[&error]).await?;
    let unavailable = "no healthy agent: shop.example.localhost/ (service:web of a1)";
    wait_for_status(proxy, 1, &["health check: web of a1", unavailable]).await?;
    wait_for_series(agent, at_agent, &["1"]).await?;
    wait_for_series(proxy, at_proxy, &["1"]).await?;
    let (_, services) = verb(proxy, &["services"])?;
    let cells: Vec<_> = services.split_whitespace().skip(4).collect();
    assert_eq!(cells, ["FAILING", "web", "tcp", "1", "a1", "a1"]);
    let (_, explained) = verb(proxy, &["explain", &mesh.http("shop", "/")])?;
    assert!(explained.contains("service:web of a1 fails its health check"));

    let mut browser = Browser::open(&format!("http://{proxy}/"), 1280, 800).await?;
    browser.wait_for("#health", "2 problems").await?;
    let row = browser.wait_for("#site-rows", "unavailable").await?;
    assert!(row.contains("shop.example.localhost/") && row.contains("0 of 1"));

    let _service = TcpListener::bind(service).await?;
    // A reload repeats the checks at once.
    mesh.nodes[1].signal("HUP")?;
    for (admin, series) in [(agent, at_agent), (proxy, at_proxy)] {
        wait_for_status(admin, 0, &[]).await?;
        wait_for_series(admin, series, &["0"]).await?;
    }
    browser
        .wait_for("#site-rows [data-state=good]", "ok")
        .await?;
    assert!(
        browser.complaints().is_empty(),
        "{:?}",
        browser.complaints()
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn series_follow_the_sites_and_the_expected_agents() -> Result {
    let (mut mesh, web) = (Websites::new()?, web::start().await?);
    mesh.write("expected", "")?;
    mesh.write("conf.d/sites.toml", &site("shop", web.addr, ""))?;
    mesh.start(&[
        "expected_agents_file = 'expected'\n".to_owned(),
        ingress(mesh.plain, ""),
        site("*", web.addr, "").replace("'a1'", "'{}'"),
    ])?;
    for (name, status) in [("shop", 200), ("a1", 200), ("invented", 502)] {
        mesh.curl(&mesh.http(name, "/"), &[])?.expect(status);
    }
    let listener = mesh.metrics;
    let durations = "mesh_site_request_duration_seconds_count";
    let counts = [
        r#"{site="*.example.localhost/"} 2"#,
        r#"{site="shop.example.localhost/"} 1"#,
    ];
    wait_for_series(listener, durations, &counts).await?;
    let agents = r#"mesh_site_agents{site="shop.example.localhost/",state="#;
    let states = [r#""healthy"} 1"#, r#""remote"} 0"#, r#""unhealthy"} 0"#];
    wait_for_series(listener, agents, &states).await?;
    let missing = "mesh_proxy_expected_agent_missing";
    for (expected, named) in [(150, 100), (1200, 120)] {
        let names: String = (0..expected)
            .map(|number| format!("b{number:04}\n"))
            .collect();
        mesh.write("expected", &names)?;
        let first: Vec<_> = (0..named)
            .map(|number| format!("{{agent=\"b{number:04}\"}} 1"))
            .collect();
        let first: Vec<_> = first.iter().map(String::as_str).collect();
        wait_for_series(listener, missing, &first).await?;
    }
    let metrics = binary::metrics(listener).await?;
    assert_eq!(metrics.sum("mesh_proxy_agents_by_version") as u64, 1);

    mesh.write("expected", "a1\nb149\n")?;
    mesh.write("conf.d/sites.toml", &site("blog", web.addr, ""))?;
    wait_for_series(listener, missing, &[r#"{agent="b149"} 1"#]).await?;
    wait_for_series(listener, agents, &[]).await?;
    let metrics = http::get(listener, "/metrics").await?.text();
    assert!(!metrics.contains("shop.") && !metrics.contains("invented"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hanging_and_absent_applications_are_problems_unless_they_are_personal() -> Result {
    let (mut mesh, admin) = (Websites::new()?, free_port()?);
    let hanging = mesh_harness::services::Service::silent().await?;
    let absent = |name: &str, target: &str, more: &str| {
        format!(
            "[[site]]\nname = '{name}.localhost'\nagent = 'gone-*'\ntarget = 'service:{target}'\n{more}\n"
        )
    };
    mesh.start(&[
        format!("[admin]\nlisten = '{admin}'\n"),
        ingress(mesh.plain, ""),
        site("hangs", hanging.addr, ""),
        absent("*.apps", "app-{}", ""),
        absent("laptop", "web", "monitor = false"),
        absent("shared", "share", ""),
    ])?;
    let url = mesh.http("hangs", "/");
    let start = |seconds| {
        Process::spawn(curl([
            "--http2-prior-knowledge",
            "--max-time",
            seconds,
            &url,
        ])?)
    };
    let _clients = [start("11")?, start("11")?, start("17")?];
    let problems = [
        "a site has no healthy agent: *.apps.localhost/",
        "hangs.example.localhost/ (3 of 3)",
    ];
    wait_for_status(admin, 1, &problems).await
}
