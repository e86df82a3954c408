//! Runs the examples that are servers, as processes.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result};
use axum::Router;
use axum::body::{Body, to_bytes};
use hyper_util::client::legacy::Client;
use hyper_util::rt::TokioExecutor;
use mesh_tunnel::agent::ConnectionState;
use mesh_tunnel::app::{self, Parts};
use mesh_tunnel::certs::Credentials;
use mesh_tunnel::config::{AgentConfig, JoinFile};
use tokio::task::JoinSet;
use tokio::time::timeout;

const PATIENCE: Duration = Duration::from_secs(60);
const ADMIN: &str = "the-admin-token";

/// It is killed when this is dropped.
struct Example(Child, BufReader<ChildStdout>);

impl Example {
    fn start(name: &str, args: &[&str], input: &str) -> Result<Self> {
        let directory = Path::new(env!("CARGO_BIN_EXE_mesh")).with_file_name("examples");
        let mut child = Command::new(directory.join(name))
            .args(args)
            .env("ADMIN_TOKEN", ADMIN)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .context("`cargo test` without a filter for packages or targets builds the examples")?;
        child.stdin.take().unwrap().write_all(input.as_bytes())?;
        let output = BufReader::new(child.stdout.take().unwrap());
        Ok(Self(child, output))
    }

    /// Starts a replica of the control plane. Also returns its web address and its own.
    fn replica(directory: &Path, web: &str, peers: &[&str]) -> Result<(Self, [String; 2])> {
        let args = [&[directory.to_str().unwrap(), web, "127.0.0.1:0"], peers].concat();
        let mut replica = Self::start("control_plane", &args, "")?;
        let mut line = String::new();
        replica.1.read_line(&mut line)?;
        let words = Vec::from_iter(line.split_whitespace());
        Ok((replica, [words[1].to_owned(), words[3].to_owned()]))
    }
}

impl Drop for Example {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Sends a request on a new connection, with `token` as its body and its bearer token.
async fn call(method: &str, address: &str, path: &str, token: &str) -> Result<(u16, String)> {
    let request = http::Request::builder()
        .method(method)
        .uri(format!("http://{address}{path}"))
        .header("authorization", format!("Bearer {token}"))
        .body(Body::from(token.to_owned()))?;
    let client = Client::builder(TokioExecutor::new()).build_http();
    let response = timeout(PATIENCE, client.request(request)).await??;
    let status = response.status().as_u16();
    let body = to_bytes(Body::new(response.into_body()), 1 << 16).await?;
    Ok((status, String::from_utf8(body.into())?))
}

/// Repeats a `GET` until its body is `expected`.
async fn await_body(address: &str, path: &str, expected: &str) {
    let mut last = None;
    let poll = async {
        loop {
            let answer = last.insert(call("GET", address, path, ADMIN).await);
            if answer.as_ref().is_ok_and(|(_, body)| body == expected) {
                break;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let is_in_time = timeout(PATIENCE, poll).await.is_ok();
    assert!(is_in_time, "{path}: {last:?}");
}

async fn until(mut is_done: impl FnMut() -> bool) -> Result<()> {
    let poll = async {
        while !is_done() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    Ok(timeout(PATIENCE, poll).await?)
}

#[tokio::test]
async fn the_server_reaches_the_client() -> Result<()> {
    let address = std::net::TcpListener::bind("127.0.0.1:0")?
        .local_addr()?
        .to_string();
    let _server = Example::start("server", &[&address, "token"], "")?;
    await_body(&address, "/connect/none", "").await;
    assert_eq!(call("POST", &address, "/", "wrong").await?.0, 403);
    let (_, join) = call("POST", &address, "/", "token").await?;
    let _client = Example::start("client", &[], &join)?;
    await_body(&address, "/a1", "hello, ingress:embedded\n").await;
    Ok(())
}

/// Only Linux spreads the connections of one port over its listeners.
#[cfg(target_os = "linux")]
#[tokio::test]
async fn the_control_plane_survives_a_killed_replica_under_load() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (killed, [web, first]) = Example::replica(directory.path(), "127.0.0.1:0", &[])?;
    let (_survivor, [_, second]) = Example::replica(
        directory.path(),
        &web,
        &[&format!("http://{first}/connect")],
    )?;
    assert_eq!(call("PUT", &web, "/clusters/c1", "wrong").await?.0, 401);
    let mut joins = Vec::new();
    for name in ["c1", "c2"] {
        let (_, token) = call("PUT", &web, &format!("/clusters/{name}"), ADMIN).await?;
        let path = format!("/register/{name}");
        assert_eq!(call("POST", &web, &path, "1").await?.0, 403);
        joins.push(call("POST", &web, &path, &token).await?.1);
        assert_eq!(call("POST", &web, &path, &token).await?.0, 403);
    }
    let _client = Example::start("client", &[], &joins[1])?;
    let join = JoinFile::parse(&joins[0]).unwrap();
    let pem = [&join.ca, &join.cert, &join.key].map(String::as_bytes);
    let credentials = Arc::new(Credentials::from_pem(pem[0], pem[1], pem[2])?);
    let parts = Parts::current();
    let mut tasks = JoinSet::new();
    let routes = Router::new().fallback(async |uri: http::Uri| uri.to_string());
    tasks.spawn(axum::serve(parts.listen("web")?, routes).into_future());
    let node = app::start(AgentConfig::new(credentials, join.proxies).into(), parts).await?;
    let agent = node.agent().unwrap();
    timeout(PATIENCE, agent.connected().wait_for(|count| *count == 2)).await??;
    for replica in [&first, &second] {
        await_body(replica, "/clusters", "c1\nc2\n").await;
        await_body(replica, "/clusters/c2/x", "hello, ingress:embedded\n").await;
    }
    await_body(&first, "/clusters/c1/a%2Fb%20c?page=2", "/a%2Fb%20c?page=2").await;
    assert_eq!(
        call("DELETE", &first, "/clusters/c2", ADMIN).await?,
        (200, String::new())
    );
    for replica in [&first, &second] {
        await_body(replica, "/clusters", "c1\n").await;
    }

    // Only the connections that the killed replica has accepted may fail: at most one of each client of the web port.
    let served = Arc::new(AtomicUsize::new(0));
    let mut clients = JoinSet::new();
    for (address, mut may_fail) in [(&web, true), (&second, false)].repeat(4) {
        let address = address.clone();
        let served = served.clone();
        clients.spawn(async move {
            while served.fetch_add(1, Ordering::Relaxed) < 600 {
                match call("GET", &address, "/clusters/c1/x", ADMIN).await {
                    Ok(answer) => assert_eq!(answer, (200, "/x".to_owned())),
                    Err(error) => assert!(std::mem::take(&mut may_fail), "{error:?}"),
                }
            }
        });
    }
    until(|| served.load(Ordering::Relaxed) >= 100).await?;
    drop(killed);
    assert!(served.load(Ordering::Relaxed) < 600);
    clients.join_all().await;

    // The answer may name the killed replica as one that has not confirmed.
    call("DELETE", &web, "/clusters/c1", ADMIN).await?;
    until(|| matches!(agent.status(), ConnectionState::Refused(_))).await?;
    await_body(&web, "/clusters", "").await;
    assert_eq!(call("GET", &web, "/clusters/c1/x", ADMIN).await?.0, 502);
    Ok(())
}

#[tokio::test]
async fn the_control_plane_refuses_an_earlier_cluster_of_the_same_name() -> Result<()> {
    let directory = tempfile::tempdir()?;
    let (_replica, [web, _]) = Example::replica(directory.path(), "127.0.0.1:0", &[])?;
    let register = async || -> Result<String> {
        let (_, token) = call("PUT", &web, "/clusters/c1", ADMIN).await?;
        Ok(call("POST", &web, "/register/c1", &token).await?.1)
    };
    let earlier = JoinFile::parse(&register().await?).unwrap();
    call("DELETE", &web, "/clusters/c1", ADMIN).await?;
    register().await?;

    let pem = [&earlier.ca, &earlier.cert, &earlier.key].map(String::as_bytes);
    let credentials = Arc::new(Credentials::from_pem(pem[0], pem[1], pem[2])?);
    let config = AgentConfig::new(credentials, earlier.proxies);
    let node = app::start(config.into(), Parts::current()).await?;
    let agent = node.agent().unwrap();
    until(|| matches!(agent.status(), ConnectionState::Refused(_))).await
}
