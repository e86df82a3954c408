//! Grants for users, tokens and ingresses.

use anyhow::ensure;
use mesh_harness::fleet::http_ingress;
use mesh_harness::{Result, http, quic};
use mesh_proto::refusal::Reason;
use mesh_proto::wire::Answer;

use crate::grants::support::{EchoAgents, dial_frame, grant};

/// Dials as a user. Returns the reason and the text if the dial is refused.
async fn refusal(
    mesh: &EchoAgents,
    user: &str,
    agent: &str,
    target: &str,
) -> Result<Option<(Reason, String)>> {
    let raw = mesh.user(user).await?;
    let frame = dial_frame(agent, target, "user:alice")?;
    Ok(match quic::ask(&raw.connection, &frame).await?.0 {
        Answer::Opened(_) => None,
        Answer::Refused(refused) => Some((refused.reason, refused.message)),
    })
}

/// Users, and the clients of an `http` ingress, may dial only what a grant allows.
#[tokio::test]
async fn users_are_restricted_by_grants() -> Result {
    let closed = EchoAgents::start(Vec::new(), &["db-1", "web"]).await?;
    for user in ["alice", "bob"] {
        for agent in ["db-1", "web"] {
            let refusal = refusal(&closed, user, agent, "service:echo").await?;
            ensure!(
                matches!(refusal, Some((Reason::NotAllowed, _))),
                "{user} {agent}: {refusal:?}"
            );
        }
    }
    closed.stop().await?;

    let grants = vec![grant(&["user:alice"], &["db-*"], &["service:*"])?];
    let mesh = EchoAgents::start_with(&["db-1", "web"], |config| {
        config.grants = grants;
        config.ingresses = vec![http_ingress()];
    })
    .await?;
    let echo = mesh.echoes[0].rule();
    for (user, agent, target, allowed) in [
        ("alice", "db-1", "service:echo", true),
        ("alice", "db-1.test.example.com", "service:echo", true),
        ("alice", "db-1", echo.as_str(), false),
        ("alice", "web", "service:echo", false),
        ("bob", "db-1", "service:echo", false),
    ] {
        let refusal = refusal(&mesh, user, agent, target).await?;
        match &refusal {
            None => ensure!(allowed, "{user} {agent} {target}"),
            Some((reason, message)) => ensure!(
                !allowed
                    && *reason == Reason::NotAllowed
                    && message.contains(&format!("[[grant]] who = [\"user:{user}\"]")),
                "{user} {agent} {target}: {refusal:?}"
            ),
        }
    }
    let answer = http::get(mesh.proxy.ingress(0)?, "/client/web/http/service:echo/").await?;
    ensure!(answer.status == 403 && mesh.asked(1)? == 0.0, "{answer:?}");
    mesh.stop().await
}

/// A grant that names an ingress restricts ingresses, and the response names the missing grant.
#[tokio::test]
async fn ingresses_are_restricted_by_grants() -> Result {
    let grants = vec![grant(&["ingress:192.0.2.1:80"], &[], &[])?];
    let mesh = EchoAgents::start_with(&["web"], |config| {
        config.grants = grants;
        config.ingresses = vec![http_ingress()];
    })
    .await?;
    let ingress = mesh.proxy.ingress(0)?;
    let answer = http::get(ingress, "/client/web/http/service:echo/").await?;
    let add = format!(
        "[[grant]]\n    who = [\"ingress:{ingress}\"]\n    may = [\"dial\"]\n    agents = [\"web\"]\n    targets = [\"service:echo\"]"
    );
    ensure!(
        (answer.status, answer.mesh_error()) == (403, "not_allowed")
            && answer.text().contains(&add),
        "{} {}",
        answer.status,
        answer.text()
    );
    ensure!(mesh.asked(0)? == 0.0);
    mesh.stop().await
}
