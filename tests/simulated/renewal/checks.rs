//! The signer checks requests, and nodes check answers.

use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use certs::{Credentials, Kind, Renewal, Request, Validity};
use mesh_harness::fleet::{Node, agent_config, proxy_config, service};
use mesh_harness::pki::{Pki, issue_aged};
use mesh_harness::{Result, probe, sim};
use mesh_proto::refusal::Reason;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;

use super::support::{issue, renewals, skip_hours, start_agent, start_signer};

const CLUSTER: &str = "test.example.com";

fn request(credentials: &Credentials) -> Result<Value> {
    let renewal = Renewal::new(credentials)?;
    let request = renewal.request();
    Ok(json!({
        "request": request.request,
        "certificate": request.certificate,
        "signature": data_encoding::BASE64.encode(&request.signature),
    }))
}

fn message(head: &str, body: &Value) -> Vec<u8> {
    let body = body.to_string();
    let length = body.len();
    format!("{head}\r\nContent-Type: application/json\r\nContent-Length: {length}\r\n\r\n{body}")
        .into()
}

/// Sends a request to the signer, and returns the status of the answer.
async fn post(agent: &node::Agent, body: &Value) -> Result<u16> {
    let mut stream = agent.dialer("signer")?.dial("service:renew").await?;
    let request = message("POST /renew HTTP/1.1\r\nHost: signer", body);
    stream.write_all(&request).await?;
    let mut line = String::new();
    BufReader::new(stream).read_line(&mut line).await?;
    Ok(line.split(' ').nth(1).context("no status")?.parse()?)
}

#[test]
fn agents_renew_only_their_own_certificate() -> Result {
    sim::run("agents_renew_only_their_own_certificate", async |world| {
        world.start_proxies(1).await?;
        let (own, expired) = (issue(world, "a1", 30)?, issue(world, "a1", 1)?);
        let other = issue(world, "a2", 30)?;
        let agents = [
            start_agent(world, own.clone()).await?,
            start_agent(world, other.clone()).await?,
            start_signer(world).await?,
        ];
        world
            .until("connections", |world| world.all_hold(&agents, 1))
            .await?;
        skip_hours(world, 25).await;
        let agent = world.bound(agents[0])?.agent().context("not an agent")?;
        let valid = request(&own)?;
        assert_eq!(post(agent, &valid).await?, 200);

        let mut other_key = valid.clone();
        other_key["request"] = request(&own)?["request"].take();
        let foreign = Pki::new(world.cluster())?.issue(Kind::Agent, "a1")?;
        for (case, body) in [
            ("another agent", request(&other)?),
            ("a proxy", request(&*world.pki().issue(Kind::Proxy, "a1")?)?),
            ("a user", request(&*world.pki().issue(Kind::User, "a1")?)?),
            ("expired", request(&expired)?),
            ("another authority", request(&foreign)?),
            ("a key that the current one did not sign", other_key),
        ] {
            world.run_for(std::time::Duration::from_secs(1)).await;
            assert_eq!(post(agent, &body).await?, 403, "{case}");
        }
        for (name, target) in [
            ("signer", "service:other"),
            ("signer", "127.0.0.1:22"),
            ("a2", "service:renew"),
        ] {
            let Err(refused) = agent.dialer(name)?.dial(target).await else {
                bail!("{target} of {name} was not refused");
            };
            ensure!(refused.reason == Reason::NotAllowed && refused.message.contains("[[grant]]"));
        }

        let burst =
            futures_util::future::try_join_all((0..30).map(|_| post(agent, &valid))).await?;
        let count = |status| burst.iter().filter(|found| **found == status).count();
        ensure!(
            (1..=10).contains(&count(200)) && count(200) + count(429) == 30,
            "{burst:?}"
        );
        Ok(())
    })
}

/// An ordinary agent has the signer's name, and this test answers in its place.
#[tokio::test]
async fn a_false_signer_changes_nothing() -> Result {
    let (pki, other) = (Pki::new(CLUSTER)?, Pki::new(CLUSTER)?);
    let proxy = Node::proxy(proxy_config(&pki, "proxy-1")?).await?;
    let proxies = [proxy.quic_addr()?];
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let address = listener.local_addr()?;
    let mut config = agent_config(&pki, "signer", &proxies, &[address.to_string()])?;
    config.services = vec![service("renew", address)?];
    let _signer = Node::agent(config).await?;
    proxy.agent_connections(1).await?;

    let month = Validity::days(30)?;
    for name in ["other-authority", "other-key", "garbage", "correct"] {
        let aged = issue_aged(pki.authority(), Kind::Agent, name, 5)?;
        let [ca, cert, key] =
            [pki.authority().ca_pem(), &aged.cert_pem, &aged.key_pem].map(str::as_bytes);
        let before = Arc::new(Credentials::from_pem(ca, cert, key)?);
        let mut config = agent_config(&pki, name, &proxies, &[])?;
        config.common.credentials = before.clone();
        let agent = Node::agent(config).await?;

        let (socket, _) = tokio::time::timeout(probe::PATIENCE, listener.accept()).await??;
        let (mut socket, mut body) = (BufReader::new(socket), vec![b'{']);
        socket.read_until(b'{', &mut Vec::new()).await?;
        socket.read_until(b'}', &mut body).await?;
        let body: Value = serde_json::from_slice(&body)?;
        let csr = body["request"].as_str().context("no request")?.as_bytes();
        let certificate = match name {
            "other-authority" => {
                other
                    .authority()
                    .sign(before.identity(), csr, &month)?
                    .cert_pem
            }
            "other-key" => {
                pki.authority()
                    .issue(&Request::new(Kind::Agent, name.parse()?, month))?
                    .cert_pem
            }
            "correct" => {
                pki.authority()
                    .sign(before.identity(), csr, &month)?
                    .cert_pem
            }
            _ => name.to_owned(),
        };
        let answer = message("HTTP/1.1 200 OK", &json!({ "certificate": certificate }));
        socket.write_all(&answer).await?;

        let result = if name == "correct" { "ok" } else { "invalid" };
        probe::eventually(name, || async {
            ensure!(renewals(&agent.metrics()?, result)? == 1.0);
            Ok(())
        })
        .await?;
        let is_unchanged = agent.0.credentials().chain() == before.chain();
        ensure!(is_unchanged == (result == "invalid"), "{name}");
    }
    Ok(())
}
