//! `/healthz`, `/readyz` and `/metrics`, and access to them.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::ensure;
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::TokioIo;
use mesh_harness::binary;
use mesh_harness::command_line::{agent_config, exits, mode, proxy_config};
use mesh_harness::http::{self as client, Client};
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, probe, web};
use tokio::net::UnixStream;

async fn status(listener: SocketAddr, path: &str) -> Result<u16> {
    Ok(client::get(listener, path).await?.status)
}

async fn until_status(listener: SocketAddr, path: &str, wanted: u16) -> Result {
    probe::eventually(&format!("{path} answers {wanted}"), || async {
        let found = status(listener, path).await?;
        ensure!(found == wanted, "it is {found}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn an_isolated_proxy_is_ready_only_for_agents() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let mut proxy = fleet.spawn("proxy", &proxy_config(&fleet, "300s", "600s", ""))?;
    proxy.wait_for_log("proxy started")?;
    until_status(fleet.proxies[0].metrics, "/readyz", 200).await?;
    ensure!(status(fleet.proxies[0].metrics, "/readyz/users").await? == 503);
    for method in ["HEAD", "OPTIONS"] {
        for (path, expected) in [("/readyz", 200), ("/readyz/users", 503)] {
            let request = Request::builder().method(method).uri(path);
            let mut client = Client::connect(fleet.proxies[0].metrics).await?;
            let answer = client.ask(request.body(Full::default())?).await?;
            ensure!(answer.status == expected, "{method} {path}");
        }
    }
    let agent = fleet.spawn("agent", &agent_config(&fleet, ""))?;
    until_status(fleet.proxies[0].metrics, "/readyz/users", 200).await?;
    agent.signal("TERM")?;
    until_status(fleet.proxies[0].metrics, "/readyz/users", 503).await?;
    ensure!(status(fleet.proxies[0].metrics, "/readyz").await? == 200);

    // The first process may still have the port for metrics.
    drop(agent);
    let _agent = fleet.spawn("agent", &agent_config(&fleet, ""))?;
    until_status(fleet.proxies[0].metrics, "/readyz/users", 200).await?;
    proxy.signal("TERM")?;
    until_status(fleet.proxies[0].metrics, "/readyz/users", 503).await
}

/// An agent is ready while it has a connection. A proxy is ready until it begins to drain, but continues to serve until
/// a balancer has noticed.
#[tokio::test]
async fn readiness_follows_the_node() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let echo = web::start().await?;
    let path = format!("/client/a1/http/{}/", echo.addr);
    let timers = "[quic]\nhandshake_timeout = '3s'\nkeepalive = '1s'\nidle_timeout = '5s'\n";
    let mut agent = fleet.spawn("agent", &agent_config(&fleet, timers))?;
    agent.wait_for_log("agent started")?;
    until_status(fleet.agent_metrics[0], "/healthz", 200).await?;
    ensure!(status(fleet.agent_metrics[0], "/readyz").await? == 503);
    agent.wait_for_log("cannot connect to a proxy")?;
    ensure!(status(fleet.agent_metrics[0], "/readyz").await? == 503);

    // The notice is long enough for the checks below, and the second signal ends the node.
    let mut proxy = fleet.spawn("proxy", &proxy_config(&fleet, "300s", "600s", ""))?;
    proxy.wait_for_log("proxy started")?;
    until_status(fleet.proxies[0].metrics, "/readyz", 200).await?;
    ensure!(status(fleet.proxies[0].metrics, "/healthz").await? == 200);
    until_status(fleet.agent_metrics[0], "/readyz", 200).await?;
    for (listener, series) in [
        (fleet.proxies[0].metrics, "mesh_proxy_agents"),
        (fleet.agent_metrics[0], "mesh_agent_connected_proxies"),
    ] {
        let answer = client::get(listener, "/metrics").await?;
        ensure!(answer.headers["content-type"] == "text/plain; version=0.0.4; charset=utf-8");
        let metrics = binary::metrics(listener).await?;
        ensure!(metrics.get(series)?.to_bits() == 1f64.to_bits());
        for name in [
            "mesh_draining",
            "mesh_streams_open",
            "process_resident_memory_bytes",
        ] {
            metrics.get(name)?;
        }
        ensure!(metrics.sum("mesh_build_info").to_bits() == 1f64.to_bits());
        ensure!(metrics.sum("mesh_cert_expiry_timestamp_seconds") > 1e9);
        // The listener serves nothing else.
        for path in ["/", "/api/v1/agents", "/metrics/", "/debug"] {
            ensure!(status(listener, path).await? == 404, "{path}");
        }
    }
    ensure!(client::get(fleet.proxies[0].http, &path).await?.status == 200);

    proxy.signal("TERM")?;
    until_status(fleet.proxies[0].metrics, "/readyz", 503).await?;
    for _ in 0..3 {
        let answer = client::get(fleet.proxies[0].http, &path).await?;
        ensure!(answer.status == 200, "{}", answer.text());
        ensure!(status(fleet.proxies[0].metrics, "/readyz").await? == 503);
        ensure!(status(fleet.proxies[0].metrics, "/readyz?exclude=draining").await? == 200);
        ensure!(status(fleet.proxies[0].metrics, "/healthz").await? == 200);
    }
    let draining = binary::metrics(fleet.proxies[0].metrics)
        .await?
        .get("mesh_draining")?;
    ensure!(draining.to_bits() == 1f64.to_bits());
    ensure!(status(fleet.agent_metrics[0], "/readyz").await? == 200);
    proxy.signal("TERM")?;
    ensure!(proxy.wait()?.code() == Some(1));
    until_status(fleet.agent_metrics[0], "/readyz", 503).await?;
    ensure!(status(fleet.agent_metrics[0], "/healthz").await? == 200);
    agent.signal("TERM")?;
    ensure!(agent.wait()?.code() == Some(0), "{}", agent.log());
    Ok(())
}

/// If two proxies have the same name, the one that started earlier is superseded and not ready.
#[tokio::test]
async fn a_superseded_proxy_is_not_ready() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let (quic, http, metrics) = (free_port()?, free_port()?, free_port()?);
    let peers =
        |peer: SocketAddr| format!("[proxy]\npeers = [\"{peer}\"]\njoin_deadline = \"1s\"\n");
    let config = proxy_config(&fleet, "0s", "1s", "");
    let earlier = config.replace("[proxy]\n", &peers(quic));
    let mut earlier = fleet.spawn("earlier", &earlier)?;
    earlier.wait_for_log("proxy started")?;
    until_status(fleet.proxies[0].metrics, "/readyz", 200).await?;

    std::fs::create_dir(fleet.dir().join("state"))?;
    std::fs::write(fleet.dir().join("state/epoch"), "9999999999\n")?;
    let later = config
        .replace(&fleet.proxies[0].quic.to_string(), &quic.to_string())
        .replace(&fleet.proxies[0].http.to_string(), &http.to_string())
        .replace(&fleet.proxies[0].metrics.to_string(), &metrics.to_string())
        .replace(
            "[proxy]\n",
            &format!("{}state_dir = \"state\"\n", peers(fleet.proxies[0].quic)),
        );
    let mut later = fleet.spawn("later", &later)?;
    later.wait_for_log("proxy started")?;
    until_status(fleet.proxies[0].metrics, "/readyz", 503).await?;
    let answer = client::get(fleet.proxies[0].metrics, "/readyz").await?;
    ensure!(
        answer.text().starts_with("superseded: "),
        "{}",
        answer.text()
    );
    ensure!(status(fleet.proxies[0].metrics, "/readyz?exclude=draining").await? == 503);
    until_status(metrics, "/readyz", 200).await?;
    Ok(())
}

/// The admin listener on a loopback address rejects requests from pages of other sites. With tokens, it also rejects
/// requests without one.
#[tokio::test]
async fn admin_listener_checks_origin_and_token() -> Result {
    const TOKEN: &str = "an-admin-token-of-some-length";
    let fleet = Fleet::new(1, 1)?;
    let admin = free_port()?;
    std::fs::write(fleet.dir().join("tokens"), format!("root:{TOKEN}\n"))?;
    for auth in ["", "auth = { tokens_file = \"tokens\" }\n"] {
        let more = format!("[admin]\nlisten = \"{admin}\"\n{auth}");
        let mut proxy = fleet.spawn("proxy", &proxy_config(&fleet, "0s", "1s", &more))?;
        proxy.wait_for_log("proxy started")?;
        let bearer = format!("Bearer {TOKEN}");
        let open = auth.is_empty();
        for (headers, allowed) in [
            (vec![("host", "localhost")], open),
            (vec![("host", "127.0.0.1:1")], open),
            (
                vec![
                    ("host", "localhost"),
                    ("authorization", "Bearer wrong-token-of-some-length"),
                ],
                open,
            ),
            (
                vec![("host", "localhost"), ("authorization", &*bearer)],
                true,
            ),
            (
                vec![
                    ("host", "localhost"),
                    ("origin", "http://localhost"),
                    ("authorization", &bearer),
                ],
                true,
            ),
            (
                vec![("host", "rebound.example.com"), ("authorization", &bearer)],
                false,
            ),
            (
                vec![
                    ("host", "localhost"),
                    ("origin", "https://evil.example.com"),
                    ("authorization", &bearer),
                ],
                false,
            ),
            (
                vec![
                    ("host", "localhost"),
                    ("origin", "null"),
                    ("authorization", &bearer),
                ],
                false,
            ),
        ] {
            for path in ["/healthz", "/readyz", "/metrics"] {
                let mut request = Request::get(path);
                for (name, value) in &headers {
                    request = request.header(*name, *value);
                }
                let answer = Client::connect(admin)
                    .await?
                    .ask(request.body(Full::default())?)
                    .await?;
                let token_missing = !open && !headers.iter().any(|(_, value)| *value == bearer);
                let expected = if allowed {
                    200
                } else if token_missing {
                    401
                } else {
                    403
                };
                ensure!(
                    answer.status == expected,
                    "{headers:?} {path}: {} {}",
                    answer.status,
                    answer.text()
                );
                let cache_control = answer.headers.get("cache-control");
                ensure!(!allowed || cache_control.is_some_and(|value| value == "private"));
            }
        }
        proxy.signal("TERM")?;
        ensure!(proxy.wait()?.code() == Some(0));
        ensure!(!proxy.log().contains(TOKEN));
    }
    Ok(())
}

async fn get_unix(socket: &Path, path: &str) -> Result<(u16, Bytes)> {
    let stream = UnixStream::connect(socket).await?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let connection = tokio::spawn(connection);
    let request = Request::get(path)
        .header("host", "anything")
        .body(Full::<Bytes>::default())?;
    let answer = sender.send_request(request).await?;
    let status = answer.status().as_u16();
    let body = answer.into_body().collect().await?.to_bytes();
    drop(sender);
    connection.await??;
    Ok((status, body))
}

/// Only the owner can use the admin listener's Unix socket. The node removes the socket when it exits, and replaces one
/// that a killed node has left.
#[tokio::test]
async fn the_admin_listener_on_a_unix_socket() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let socket = fleet.dir().join("admin.sock");
    let more = format!("[admin]\nlisten = \"unix:{}\"\n", socket.display());
    let config = proxy_config(&fleet, "0s", "1s", &more);
    let mut proxy = fleet.spawn("proxy", &config)?;
    proxy.wait_for_log("proxy started")?;
    ensure!(mode(&socket)? == 0o600);
    ensure!(get_unix(&socket, "/readyz").await?.0 == 200);
    let (status, body) = get_unix(&socket, "/metrics").await?;
    ensure!(status == 200 && String::from_utf8_lossy(&body).contains("mesh_proxy_agents 0"));

    // Another node cannot take it over.
    let agent = agent_config(&fleet, &more);
    std::fs::write(fleet.dir().join("agent.toml"), agent)?;
    let (_, error) = exits(fleet.dir(), &["--config", "agent.toml"], 1)?;
    ensure!(
        error.contains("admin.listen") && error.contains("admin.sock"),
        "{error}"
    );
    ensure!(get_unix(&socket, "/healthz").await?.0 == 200);

    // A killed node leaves the socket file.
    proxy.signal("KILL")?;
    proxy.wait()?;
    ensure!(socket.exists());
    let mut proxy = fleet.spawn("proxy", &config)?;
    proxy.wait_for_log("proxy started")?;
    ensure!(get_unix(&socket, "/readyz").await?.0 == 200);
    proxy.signal("TERM")?;
    ensure!(proxy.wait()?.code() == Some(0), "{}", proxy.log());
    ensure!(!socket.exists());
    Ok(())
}

/// Its only peer has stopped, and it serves targets of its own.
#[tokio::test]
async fn a_proxy_that_needs_no_agent_is_ready_for_users() -> Result {
    let fleet = Fleet::new(1, 1)?;
    let keys = format!(
        "[proxy]\nallow = [\"127.0.0.1:*\"]\npeers = [\"{}\"]\njoin_deadline = \"1s\"\n",
        free_port()?
    );
    let config = proxy_config(&fleet, "0s", "1s", "").replace("[proxy]\n", &keys);
    let mut proxy = fleet.spawn("proxy", &config)?;
    proxy.wait_for_log("proxy started")?;
    until_status(fleet.proxies[0].metrics, "/readyz/users", 200).await
}
