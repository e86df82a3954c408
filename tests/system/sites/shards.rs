//! Limits, pools, reloads and the drain of a proxy whose ingresses run on several threads.
//!
//! The connections of users follow those of their agents, which are on random shards.

use std::process::Command;
use std::time::Duration;

use certs::Kind;
use futures_util::future::try_join_all;
use http::Request;
use http_body_util::{BodyExt as _, Full};
use mesh_harness::binary::{self, Process};
use mesh_harness::http::Client;
use mesh_harness::ports::free_port;
use mesh_harness::services::{Service, pattern};
use mesh_harness::{Result, probe, web};
use tokio::time::{Instant, sleep, timeout};

use super::ingress_reloads::{CLIENT_CA, INGRESS_FILE, connect_tls, echoes, ingress, reload};
use super::support::{TLS, TOKEN_AUTH, Websites};

const AGENTS: usize = 4;

/// Starts a proxy with eight shards and an empty deny list, and the agents `a0` to `a3`.
fn start(ingress: impl FnOnce(&Websites) -> String) -> Result<Websites> {
    let mut mesh = Websites::new()?;
    mesh.fleet.issue(Kind::User, "alice")?;
    mesh.write("clients.pem", mesh.fleet.pki.authority().ca_pem())?;
    mesh.write("denied.txt", "")?;
    mesh.write(
        "conf.d/shards.toml",
        "[quic]\nshards = 8\nwebsocket_listen = 'off'\n[tls]\ndeny = '../denied.txt'\n",
    )?;
    mesh.write(INGRESS_FILE, &ingress(&mesh))?;
    mesh.start_proxy("")?;
    for agent in 0..AGENTS {
        mesh.start_agent(&format!("a{agent}"), "")?;
    }
    Ok(mesh)
}

fn get(agent: usize, target: &Service, path: &str) -> Result<Request<Full<bytes::Bytes>>> {
    let url = format!("/client/a{agent}/http/{}{path}", target.addr);
    Ok(Request::get(url).body(Full::default())?)
}

/// Returns one client for each agent, after two requests.
async fn clients(mesh: &Websites, target: &Service) -> Result<Vec<Client>> {
    let mut clients = Vec::new();
    for agent in 0..AGENTS {
        let mut client = Client::connect(mesh.plain).await?;
        for _ in 0..2 {
            assert_eq!(client.ask(get(agent, target, "/")?).await?.status, 200);
        }
        clients.push(client);
    }
    Ok(clients)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn limits_apply_to_all_shards_together() -> Result {
    let target = web::start().await?;
    let limits = format!("connections_max = {AGENTS}\nbytes_per_second = '1MiB'");
    let mesh = start(|mesh| ingress("http", mesh.plain, &limits))?;
    let mut clients = clients(&mesh, &target).await?;
    let (mut further, request) = (Client::connect(mesh.plain).await?, get(0, &target, "/")?);
    let mut waiting = Box::pin(further.ask(request));
    assert!(
        timeout(Duration::from_millis(200), &mut waiting)
            .await
            .is_err()
    );

    let (started, target) = (Instant::now(), &target);
    try_join_all(
        clients
            .iter_mut()
            .enumerate()
            .map(|(agent, client)| async move {
                let answer = client.ask(get(agent, target, "/source/262144")?).await?;
                anyhow::ensure!(answer.body == pattern(0, 256 << 10), "wrong bytes");
                Ok(())
            }),
    )
    .await?;
    assert!(started.elapsed() > Duration::from_millis(800));

    clients.pop();
    assert_eq!(timeout(probe::PATIENCE, waiting).await??.status, 200);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reloads_reach_the_connections_and_pools_of_all_shards() -> Result {
    let target = web::start().await?;
    let mut mesh = start(|mesh| ingress("http", mesh.plain, ""))?;
    let mut kept = clients(&mesh, &target).await?;
    let protected = ingress("http", mesh.plain, TOKEN_AUTH);
    reload(&mut mesh, INGRESS_FILE, &protected)?;
    for (agent, client) in kept.iter_mut().enumerate() {
        assert_eq!(client.ask(get(agent, &target, "/")?).await?.status, 401);
    }
    let open = ingress("http", mesh.plain, "");
    reload(&mut mesh, INGRESS_FILE, &open)?;

    let mut kept = clients(&mesh, &target).await?;
    reload(&mut mesh, "denied.txt", "agent:a1\nagent:a2\n")?;
    for (agent, client) in kept.iter_mut().enumerate() {
        let status = client.ask(get(agent, &target, "/")?).await?.status;
        assert_eq!(
            status == 200,
            agent == 0 || agent == 3,
            "a{agent}: {status}"
        );
    }

    reload(&mut mesh, INGRESS_FILE, "")?;
    probe::until("the pools are closed", || target.open() == 0).await?;
    for client in &mut kept {
        assert!(client.ask(get(0, &target, "/")?).await.is_err());
    }
    Ok(())
}

/// Each request goes to another agent, so the connection moves again and again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moving_connection_loses_no_bytes() -> Result {
    let target = web::start().await?;
    let mesh = start(|mesh| ingress("http", mesh.plain, ""))?;
    let mut client = Client::connect(mesh.plain).await?;
    for agent in (0..AGENTS).cycle().take(16) {
        let answer = client.ask(get(agent, &target, "/source/300000")?).await?;
        assert!(answer.body == pattern(0, 300_000));
        sleep(Duration::from_millis(60)).await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_denied_user_loses_its_tls_connections_on_all_shards() -> Result {
    let target = Service::echo().await?;
    let backend = format!(
        "agent = 'a*'\ntarget = '{}'\n{TLS}\n{CLIENT_CA}",
        target.addr
    );
    let mut mesh = start(|mesh| ingress("tcp", mesh.secure, &backend))?;
    let mut sockets = Vec::new();
    for _ in 0..8 {
        let mut socket = connect_tls(&mesh, true).await?;
        assert!(echoes(&mut socket).await? && echoes(&mut socket).await?);
        sockets.push(socket);
    }
    reload(&mut mesh, "denied.txt", "user:alice\n")?;
    probe::until("all connections end", || target.open() == 0).await?;
    for socket in &mut sockets {
        assert!(!echoes(socket).await?);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_drain_waits_for_the_responses_of_all_shards() -> Result {
    let target = web::start().await?;
    let mut mesh = start(|mesh| ingress("http", mesh.plain, ""))?;
    let _idle = clients(&mesh, &target).await?;
    let mut busy = clients(&mesh, &target).await?;
    let mut responses = Vec::new();
    for (agent, client) in busy.iter_mut().enumerate() {
        responses.push(client.send(get(agent, &target, "/slow/131072")?).await?);
    }
    mesh.nodes[0].signal("TERM")?;
    for response in responses {
        assert!(response.collect().await?.to_bytes() == pattern(0, 128 << 10));
    }
    assert!(mesh.nodes[0].wait()?.success());
    let log = mesh.nodes[0].log();
    assert_eq!(log.matches("complete=true").count(), 5 * AGENTS, "{log}");
    Ok(())
}

#[test]
fn a_second_proxy_cannot_share_the_udp_port() -> Result {
    let mesh = start(|_| String::new())?;
    let metrics = format!("metrics.listen={}", free_port()?);
    let args = [
        "--config",
        "proxy-1.toml",
        "--set",
        "proxy.state_dir=second",
        "--set",
        &metrics,
    ];
    let mut second = Process::start(mesh.dir(), &args)?;
    second.wait_for_log("(quic.listen): Address")?;
    assert_eq!(second.wait()?.code(), Some(1));
    Ok(())
}

#[test]
fn a_proxy_uses_its_cores_by_default_and_an_agent_one() -> Result {
    let mut mesh = Websites::new()?;
    mesh.start(&[])?;
    let cores = std::thread::available_parallelism()?.get().min(64);
    let shown = |config: &str| -> Result<String> {
        let output = Command::new("prlimit")
            .arg("--nofile=4096")
            .arg(binary::path()?)
            .args(["config", "show", "--config", config])
            .current_dir(mesh.dir())
            .output()?;
        Ok(String::from_utf8(output.stdout)?)
    };
    assert!(shown("proxy-1.toml")?.contains(&format!("\nshards = {cores} ")));
    assert!(shown("a1.toml")?.contains("\nshards = 1 "));
    assert_eq!(mesh.nodes[0].log().contains("shards=1\n"), cores == 1);
    Ok(())
}
