//! The binary with grants in its config file.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use certs::Credentials;
use mesh_harness::fleet::Node;
use mesh_harness::processes::Fleet;
use mesh_harness::services::{Service, pattern};
use mesh_harness::{Result, binary, http, probe};
use mesh_proto::refusal::Reason;
use node::Dialer;
use node::config::AgentConfig;

use crate::grants::support::echoed;

/// Dials and exchanges `bytes`. Returns the reason and the text if the dial is refused.
async fn dial(dialer: &Dialer, target: &str, bytes: &[u8]) -> Result<Option<(Reason, String)>> {
    match dialer.dial(target).await {
        Ok(stream) => {
            let (recv, send) = tokio::io::split(stream);
            echoed(recv, send, bytes).await?;
            Ok(None)
        }
        Err(refused) => Ok(Some((refused.reason, refused.message))),
    }
}

/// An installed proxy and agent: the grants in the config file decide what a second agent and the ingress may dial.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_that_dials_needs_a_grant() -> Result {
    let (echo, other) = (Service::echo().await?, Service::echo().await?);
    let fleet = Fleet::pair()?;
    let issue = ["certs", "issue", "agent", "a2", "--dir", "certs"];
    binary::must(fleet.dir(), &issue)?;
    let lines = format!(
        "kind = \"http\"\n\n\
         [[grant]]\nwho = [\"agent:a2\"]\nmay = [\"dial\"]\nagents = [\"a1\"]\ntargets = [\"127.0.0.0/8:{}\"]\n\n\
         [[grant]]\nwho = [\"ingress:*\"]\nmay = [\"dial\"]\ntargets = [\"service:*\"]\n",
        echo.addr.port()
    );
    let mesh = fleet.start_pair(&[lines], &[echo.rule(), other.rule()])?;
    let file = |name: &str| mesh.dir().join("certs").join(name);
    let credentials = Credentials::load(&file("ca.pem"), &file("a2.pem"), &file("a2.key"))?;
    let config = AgentConfig::new(
        Arc::new(credentials),
        vec![mesh.proxies[0].quic.to_string()],
    );
    let agent = Node::agent(config).await?;
    let running = agent.0.agent().context("an agent")?;
    let connected = running.connected();
    probe::until("the agent is connected", || *connected.borrow() == 1).await?;

    let dialer = running.dialer("a1")?;
    let bytes = pattern(5, 8 << 20);
    let outcome = dial(&dialer, &echo.rule(), &bytes).await?;
    ensure!(outcome.is_none(), "{outcome:?}");
    let outcome = dial(&dialer, &other.rule(), &bytes).await?;
    let (reason, message) = outcome.context("the dial was not refused")?;
    ensure!(
        reason == Reason::NotAllowed && message.contains("no grant for agent:a2 covers that"),
        "{reason}: {message}"
    );
    ensure!(other.accepted() == 0);

    let path = format!("/client/a1/http/{}/", echo.addr);
    let answer = http::get(mesh.ingress(0)?, &path).await?;
    ensure!(
        (answer.status, answer.mesh_error()) == (403, "not_allowed")
            && answer
                .text()
                .contains("[[grant]]\n    who = [\"ingress:127.0.0.1:"),
        "{} {}",
        answer.status,
        answer.text()
    );
    let [proxy, asked] = mesh.metrics().await?;
    ensure!(proxy.get(r#"mesh_dials_total{path="none",result="not_allowed"}"#)? == 2.0);
    ensure!(asked.sum("mesh_agent_dials_total") == 1.0);
    ensure!(agent.stop().await == 0);
    mesh.no_streams().await?;
    mesh.stop()
}
