//! Upstream connections of the HTTP ingress, which requests of one principal to one agent share.

use std::collections::HashMap;
use std::sync::Arc;

use ::http::Request;
use anyhow::{Context as _, ensure};
use bytes::Bytes;
use http_body_util::Full;
use mesh_harness::Result;
use mesh_harness::fleet::{Node, Pair, agent_config, http_ingress};
use mesh_harness::http::{self, Client};
use mesh_harness::probe;
use mesh_harness::services::Service;
use node::config::IngressAuth;
use node::config::secret::TokenTable;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

use crate::streams::support::pages;

/// Requests share a connection only if both the agent and the principal are the same, even for equal targets.
#[tokio::test]
async fn upstream_pool_is_per_agent() -> Result {
    let service = pages(|number| number.to_string().into()).await?;
    let tokens = TokenTable::from_text("ci:0123456789abcdef0123\nalice:fedcba9876543210fedc\n")
        .map_err(|errors| anyhow::anyhow!("{errors:?}"))?;
    let mut ingress = http_ingress();
    ingress.auth = IngressAuth::Tokens(Arc::new(tokens));
    let pair = Pair::start(&[service.rule()], vec![ingress, http_ingress()]).await?;
    let quic = pair.proxy.quic_addr()?;
    let _second = Node::agent(agent_config(&pair.pki, "a2", &[quic], &[service.rule()])?).await?;
    pair.proxy.agent_connections(2).await?;

    // All requests use one connection of a user, so that only the proxy can separate them.
    let mut guarded = Client::connect(pair.proxy.ingress(0)?).await?;
    let mut open = Client::connect(pair.proxy.ingress(1)?).await?;
    let mut used: HashMap<String, (String, usize)> = HashMap::new();
    for round in 0..10 {
        for agent in ["a1", "a2", "a1.test.example.com"] {
            let whose = ["0123456789abcdef0123", "fedcba9876543210fedc", ""];
            for token in whose {
                let path = format!("/client/{agent}/http/{}/{round}", service.addr);
                let mut request = Request::get(path);
                if !token.is_empty() {
                    request = request.header("x-mesh-token", token);
                }
                let request = request.body(Full::<Bytes>::default())?;
                let client = if token.is_empty() {
                    &mut open
                } else {
                    &mut guarded
                };
                let answer = client.ask(request).await?;
                ensure!(answer.status == 200, "{}: {}", answer.status, answer.text());
                // Both names refer to the same agent.
                let agent = agent.split('.').next().context("no agent")?;
                let (user, times) = used
                    .entry(answer.text())
                    .or_insert((format!("{agent} {token}"), 0));
                ensure!(
                    *user == format!("{agent} {token}"),
                    "{user} shares with {agent} {token}"
                );
                *times += 1;
            }
        }
    }
    ensure!(
        used.len() == 6,
        "{} connections for 2 agents and 3 principals",
        used.len()
    );
    ensure!(
        service.accepted() == 6,
        "{} connections",
        service.accepted()
    );
    Ok(())
}

/// A service that authenticates connections, as NTLM does: it answers with the last name that the connection has
/// sent.
async fn logins() -> Result<Service> {
    Service::start(|stream, _| async move {
        let mut stream = BufReader::new(stream);
        let (mut line, mut name) = (String::new(), String::from("nobody"));
        while stream.read_line(&mut line).await? > 0 {
            if let Some((field, value)) = line.split_once(": ")
                && field.eq_ignore_ascii_case("authorization")
            {
                name = value.trim().rsplit(' ').next().unwrap_or_default().into();
            }
            if line == "\r\n" {
                let length = name.len();
                let answer = format!("HTTP/1.1 200 OK\r\ncontent-length: {length}\r\n\r\n{name}");
                stream.write_all(answer.as_bytes()).await?;
            }
            line.clear();
        }
        Ok(())
    })
    .await
}

#[tokio::test]
async fn an_authenticated_connection_serves_its_user_alone() -> Result {
    let service = logins().await?;
    let pair = Pair::start(&[service.rule()], vec![http_ingress()]).await?;
    let ingress = pair.proxy.ingress(0)?;
    let path = format!("/client/a1/http/{}/", service.addr);
    for scheme in ["NTLM", "negotiate"] {
        let mut users = Vec::new();
        for name in ["alice", "bob", "nobody"] {
            users.push((name, Client::connect(ingress).await?));
        }
        for round in 0..4 {
            for (name, client) in &mut users {
                let mut request = Request::get(&path);
                if round == 1 && *name != "nobody" {
                    request = request.header("authorization", format!("{scheme} {name}"));
                }
                let answer = client.ask(request.body(Full::default())?).await?;
                let expected = if round == 0 { "nobody" } else { *name };
                ensure!(
                    answer.text() == expected,
                    "{scheme}, round {round}: {name} is {}",
                    answer.text()
                );
            }
        }
    }
    // The authentication ends with the user's connection.
    probe::until("the connections of the users are closed", || {
        service.open() <= 1
    })
    .await?;
    let answer = http::get(ingress, &path).await?;
    ensure!(answer.text() == "nobody", "{}", answer.text());
    Ok(())
}
