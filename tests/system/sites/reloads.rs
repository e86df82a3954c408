//! The effect of reloads on a connection that is logged in by NTLM.

use std::fs;

use anyhow::ensure;
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt as _, Empty};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use mesh_harness::processes::CLUSTER;
use mesh_harness::{Result, probe};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::connections::connection_echo;
use super::support::{Websites, ingress, site};

/// The index of a node in the deployment, and its config file.
type Node = (usize, &'static str);
const PROXY: Node = (0, "proxy-1.toml");
const AGENT: Node = (1, "a1.toml");

/// Replaces a text in a config, and waits for the reload.
fn edit(mesh: &mut Websites, (index, file): Node, old: &str, new: &str) -> Result {
    let config = fs::read_to_string(mesh.dir().join(file))?;
    ensure!(config.contains(old), "{config}");
    mesh.nodes[index].reloads_after(|| mesh.write(file, &config.replace(old, new)))
}

/// Checks that a login at a site of `agent` survives unrelated reloads, and that the edit leads to `status`.
async fn login_ends_only_with(
    agent: &str,
    node: Node,
    [old, new]: [&str; 2],
    status: u16,
) -> Result {
    let service = connection_echo().await?;
    let mut mesh = Websites::new()?;
    mesh.start(&[
        "allow = ['127.0.0.1:1-65535']\n".into(),
        ingress(mesh.plain, ""),
        site("shop", service.addr, "").replace("'a1'", &format!("'{agent}'")),
        format!("[[grant]]\nwho = ['ingress:*']\nmay = ['dial']\nagents = ['{agent}']\n"),
    ])?;
    let (mut client, connection) =
        http1::handshake(TokioIo::new(TcpStream::connect(mesh.plain).await?)).await?;
    let mut tasks = JoinSet::new();
    tasks.spawn(connection);
    let url = mesh.http("shop", "/");
    let mut get = async |authorization: &str| {
        let request = Request::get(&url).header("authorization", authorization);
        client.ready().await?;
        let response = client
            .send_request(request.body(Empty::<Bytes>::new())?)
            .await?;
        let (mut head, body) = response.into_parts();
        body.collect().await?;
        anyhow::Ok((head.status, head.headers.remove("x-connection")))
    };
    let logged_in = get("NTLM alice").await?;
    assert_eq!(logged_in.0, 200);

    edit(&mut mesh, AGENT, "[agent]", "[agent]\nconnection_count = 1")?;
    let unrelated =
        site("blog", service.addr, "") + "[[grant]]\nwho = ['user:bob']\nmay = ['dial']\n[tls]";
    edit(&mut mesh, PROXY, "[tls]", &unrelated)?;
    assert_eq!(get("").await?, logged_in);

    edit(&mut mesh, node, old, new)?;
    let ended = async {
        loop {
            let response = get("").await?;
            // An agent's notice can arrive after its log line.
            if node == PROXY || response != logged_in {
                return anyhow::Ok(response.0);
            }
        }
    };
    assert_eq!(tokio::time::timeout(probe::PATIENCE, ended).await??, status);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_lasts_until_its_grant_is_removed() -> Result {
    login_ends_only_with("a1", PROXY, ["['a1']", "['b1']"], 403).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_lasts_until_the_pattern_excludes_its_agent() -> Result {
    login_ends_only_with("a*", PROXY, ["= 'a*'", "= 'ab*'"], 502).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_lasts_until_the_agent_forbids_its_target() -> Result {
    login_ends_only_with("a1", AGENT, [":1-65535", ":1"], 403).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_lasts_until_the_proxy_forbids_its_own_target() -> Result {
    login_ends_only_with(CLUSTER, PROXY, [":1-65535", ":1"], 403).await
}
