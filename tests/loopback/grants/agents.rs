//! Dials of agents.

use std::sync::Arc;

use anyhow::{Context as _, ensure};
use mesh_harness::fleet::Node;
use mesh_harness::services::pattern;
use mesh_harness::{Result, probe, quic};
use mesh_proto::refusal::Reason;
use mesh_proto::wire::Answer;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;

use crate::grants::support::{EchoAgents, dial_frame, echoed, grant, refused};

/// Without a grant an agent may dial nothing. The refusal names the grant to add, and the target agent gets no request.
#[tokio::test]
async fn agents_may_dial_nothing_by_default() -> Result {
    let mesh = EchoAgents::start(Vec::new(), &["a1", "a2"]).await?;
    for target in ["service:echo", &mesh.echoes[1].rule()] {
        let (reason, message) = refused(mesh.dial(0, "a2", target).await?)?;
        let add = format!(
            "[[grant]] who = [\"agent:a1\"], may = [\"dial\"], agents = [\"a2\"], targets = [\"{target}\"]"
        );
        ensure!(
            reason == Reason::NotAllowed && message.ends_with(&add),
            "{reason}: {message}"
        );
    }
    // The refusal does not reveal whether an agent of that name exists.
    let (reason, _) = refused(mesh.dial(0, "nobody", "service:echo").await?)?;
    ensure!(reason == Reason::NotAllowed, "{reason}");
    ensure!(mesh.asked(1)? == 0.0 && mesh.echoes[1].accepted() == 0);
    let own = r#"mesh_agent_own_dials_total{result="not_allowed"}"#;
    ensure!(mesh.agents[0].metrics()?.get(own)? == 3.0);
    let counted = r#"mesh_dials_total{path="none",result="not_allowed"}"#;
    ensure!(mesh.proxy.metrics()?.get(counted)? == 3.0);
    mesh.stop().await
}

/// A grant allows only its principals, agents and targets, and the target agent's own allow list still applies.
#[tokio::test]
async fn a_grant_lets_an_agent_dial() -> Result {
    let grants = vec![grant(
        &["agent:a1"],
        &["a2"],
        &["service:*", "127.0.0.1:*"],
    )?];
    let mesh = EchoAgents::start(grants, &["a1", "a2", "a3"]).await?;
    let echo = mesh.echoes[1].rule();
    for agent in ["a2", "a2.test.example.com"] {
        for target in ["service:echo", echo.as_str()] {
            let stream = mesh.dial(0, agent, target).await?;
            let stream = stream.with_context(|| format!("{agent} {target}"))?;
            let (recv, send) = tokio::io::split(stream);
            echoed(recv, send, &pattern(3, 300_000)).await?;
        }
    }
    ensure!(mesh.asked(1)? == 4.0);
    for (from, to, target) in [
        (0, "a3", "service:echo"),
        (0, "a2", "localhost:80"),
        (2, "a2", "service:echo"),
        (1, "a1", "service:echo"),
    ] {
        let (reason, message) = refused(mesh.dial(from, to, target).await?)?;
        ensure!(
            reason == Reason::NotAllowed && message.contains("[[grant]]"),
            "{from} {to} {target}: {reason}: {message}"
        );
    }
    ensure!(mesh.asked(1)? == 4.0, "the proxy refused the other dials");
    let (reason, message) = refused(mesh.dial(0, "a2", &mesh.echoes[2].rule()).await?)?;
    ensure!(
        reason == Reason::NotAllowed
            && message.contains("agent.allow in its config, as `mesh setup allow` does"),
        "{reason}: {message}"
    );
    // A dial that policy allows can still fail, for another reason.
    let (reason, _) = refused(mesh.dial(0, "a2", "service:other").await?)?;
    ensure!(reason == Reason::BadTarget, "{reason}");
    mesh.stop().await
}

/// An agent with a grant for itself can dial itself, over its one connection.
#[tokio::test]
async fn an_agent_dials_itself() -> Result {
    let mesh = EchoAgents::start(vec![grant(&["agent:a1"], &["a1"], &[])?], &["a1"]).await?;
    let mut dials = JoinSet::new();
    for number in 0..4 {
        let dialer = mesh.agent(0)?.dialer("a1")?;
        dials.spawn(async move {
            let stream = dialer.dial("service:echo").await?;
            let (recv, send) = tokio::io::split(stream);
            echoed(recv, send, &pattern(number, 2 << 20)).await
        });
    }
    for dialled in dials.join_all().await {
        dialled?;
    }
    ensure!(mesh.asked(0)? == 4.0);
    ensure!(
        mesh.agents[0]
            .metrics()?
            .get(r#"mesh_agent_own_dials_total{result="ok"}"#)?
            == 4.0
    );
    mesh.stop().await
}

/// Both ends of a connection open streams at the same time: each agent dials the other four times, and a user dials
/// each of them four times.
#[tokio::test]
async fn dial_from_both_ends() -> Result {
    const BYTES: usize = 1 << 20;
    const ROUNDS: u64 = 4;
    let grants = vec![
        grant(&["agent:*"], &[], &["service:echo"])?,
        grant(&["user:alice"], &[], &[])?,
    ];
    let mesh = EchoAgents::start(grants, &["a1", "a2"]).await?;
    let alice = Arc::new(mesh.user("alice").await?);
    let mut dials: JoinSet<Result> = JoinSet::new();
    for round in 0..ROUNDS {
        for (number, (from, to)) in (0..).zip([(0, "a2"), (1, "a1")]) {
            let dialer = mesh.agent(from)?.dialer(to)?;
            dials.spawn(async move {
                let stream = dialer.dial("service:echo").await?;
                let bytes = pattern(round * 4 + number, BYTES);
                let (recv, send) = tokio::io::split(stream);
                echoed(recv, send, &bytes).await
            });
        }
        for (number, to) in (2..).zip(["a1", "a2"]) {
            let alice = alice.clone();
            dials.spawn(async move {
                let frame = dial_frame(to, "service:echo", "user:alice")?;
                let (answer, send, recv) = quic::ask(&alice.connection, &frame).await?;
                ensure!(matches!(answer, Answer::Opened(_)), "{answer:?}");
                echoed(recv, send, &pattern(round * 4 + number, BYTES)).await
            });
        }
    }
    for dialled in dials.join_all().await {
        dialled?;
    }
    for agent in [0, 1] {
        ensure!(mesh.asked(agent)? == 8.0, "{}", mesh.asked(agent)?);
        let metrics = mesh.agents[agent].metrics()?;
        ensure!(metrics.get(r#"mesh_agent_connects_total{result="ok"}"#)? == 1.0);
        ensure!(metrics.get(r#"mesh_agent_own_dials_total{result="ok"}"#)? == 4.0);
    }
    mesh.stop().await
}

/// An agent that shuts down waits for the streams that it has dialled, and dials no more.
#[tokio::test]
async fn a_leaving_agent_waits_for_its_own_dials() -> Result {
    let mut mesh = EchoAgents::start(vec![grant(&["agent:a1"], &[], &[])?], &["a1", "a2"]).await?;
    let dialer = mesh.agent(0)?.dialer("a2")?;
    let mut stream = dialer.dial("service:echo").await?;
    stream.write_all(b"before").await?;
    let mut back = [0; 6];
    stream.read_exact(&mut back).await?;

    let leaving = tokio::spawn(mesh.agents.remove(0).stop());
    // The proxy acknowledges the shutdown, so that only the open stream keeps the connection.
    probe::eventually("the agent leaves", || async {
        match dialer.dial("service:echo").await {
            Err(error) if error.message == "this agent is about to leave" => Ok(()),
            other => anyhow::bail!("{other:?}"),
        }
    })
    .await?;
    stream.write_all(b"during").await?;
    stream.read_exact(&mut back).await?;
    ensure!(&back == b"during");
    stream.shutdown().await?;
    ensure!(stream.read(&mut back).await? == 0);
    ensure!(
        !leaving.is_finished(),
        "the agent stopped before the stream ended"
    );
    drop(stream);
    ensure!(leaving.await? == 0, "a stream was cut");
    mesh.echoes.remove(0);
    mesh.stop().await
}

/// At its drain deadline, an agent resets the streams that it has dialled and counts them.
#[tokio::test]
async fn own_dials_are_cut_at_the_drain_deadline() -> Result {
    use std::time::Duration;
    let mesh = EchoAgents::start(vec![grant(&["agent:a1"], &[], &[])?], &["a2"]).await?;
    let mut config =
        mesh_harness::fleet::agent_config(&mesh.pki, "a1", &[mesh.proxy.quic_addr()?], &[])?;
    config.common.drain_deadline = Duration::from_millis(200);
    let agent = Node::agent(config).await?;
    let dialer = agent.0.agent().context("an agent")?.dialer("a2")?;
    let mut stream = probe::eventually("a dial", || async {
        Ok(dialer.dial("service:echo").await?)
    })
    .await?;
    ensure!(agent.stop().await == 1);
    let mut buffer = [0; 1];
    ensure!(
        stream.read(&mut buffer).await.is_err(),
        "the stream ended without an error"
    );
    drop(stream);
    ensure!(matches!(
        dialer.dial("service:echo").await,
        Err(error) if error.message == "this agent is about to leave"
    ));
    mesh.stop().await
}

/// Dials that fail before a proxy gets them return their own errors.
#[tokio::test]
async fn dials_without_a_proxy_return_typed_errors() -> Result {
    let mesh = EchoAgents::start(Vec::new(), &[]).await?;
    let closed = mesh_harness::ports::free_port()?;
    let config = mesh_harness::fleet::agent_config(&mesh.pki, "a1", &[closed], &[])?;
    let agent = Node::agent(config).await?;
    let dialer = agent.0.agent().context("an agent")?.dialer("a2")?;
    let outcome = dialer.dial("service:echo").await;
    ensure!(
        matches!(outcome, Err(ref error) if error.reason == Reason::NoAgent && error.message.contains("not connected")),
        "{outcome:?}"
    );
    let outcome = dialer.dial("nonsense").await;
    ensure!(
        matches!(outcome, Err(ref error) if error.reason == Reason::BadTarget && error.trace.is_none()),
        "{outcome:?}"
    );
    ensure!(
        agent
            .0
            .agent()
            .context("an agent")?
            .dialer("no name")
            .is_err()
    );
    agent.stop().await;
    mesh.stop().await
}
