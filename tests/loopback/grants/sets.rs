//! Named sets in a running proxy, and the explanation of a decision.

use anyhow::ensure;
use mesh_harness::binary::{self, Process};
use mesh_harness::processes::Fleet;
use mesh_harness::services::Service;
use mesh_harness::{Result, http, probe};

const LOCAL_TO_STAGING: &str =
    "[[grant]]\nwho = ['@local']\nmay = ['dial']\nagents = ['@staging']\n";

/// Starts a proxy whose config includes `policy.toml`, and whose deny list has the user mallory.
fn start(policy: &str) -> Result<(Fleet, Process)> {
    let fleet = Fleet::new(1, 1)?;
    let proxy = &fleet.proxies[0];
    fleet.write("policy.toml", policy)?;
    fleet.write("denied.txt", "user:mallory\n")?;
    let process = fleet
        .proxy(0)
        .root("include = 'policy.toml'")
        .table("proxy", "dial_needs_grant = false")
        .tls("deny = 'denied.txt'")
        .listen("admin", proxy.admin)
        .ingress("http", proxy.http)
        .start()?;
    Ok((fleet, process))
}

fn policy(ingresses: &str, agents: &str) -> String {
    format!(
        "sets.ingress.local = [{ingresses}]\nsets.agent.staging = [{agents}]\n{LOCAL_TO_STAGING}"
    )
}

/// Waits until a request through the agent a1 has this status, and checks that `mesh explain` agrees.
async fn until_status(fleet: &Fleet, wanted: u16) -> Result {
    let proxy = &fleet.proxies[0];
    probe::eventually(&format!("the status is {wanted}"), || async {
        let answer = http::get(proxy.http, "/client/a1/http/service:staging/").await?;
        ensure!(
            answer.status == wanted,
            "{} {}",
            answer.status,
            answer.text()
        );
        Ok(())
    })
    .await?;
    let args = ["explain", "a1/service:staging", "--admin", &proxy.url()];
    fleet.exits(&args, i32::from(wanted == 403)).map(drop)
}

#[tokio::test]
async fn sets_follow_reloads_of_an_included_file() -> Result {
    let allowing = policy("'127.0.0.1:*'", "'a*'");
    let (fleet, _proxy) = start(&allowing)?;
    for refusing in [policy("", "'a*'"), policy("'127.0.0.1:*'", "")] {
        // No agent is connected.
        until_status(&fleet, 502).await?;
        fleet.write("policy.toml", &refusing)?;
        until_status(&fleet, 403).await?;
        fleet.write("policy.toml", &allowing)?;
    }
    Ok(())
}

#[tokio::test]
async fn an_agent_cannot_add_itself_to_a_set() -> Result {
    let (fleet, _proxy) = start(&policy("'*'", "'staging-*'"))?;
    let service = Service::echo().await?;
    let config = format!(
        "role = 'agent'\ntls = {{ ca = 'ca.pem', cert = 'a1.pem', key = 'a1.key' }}\n\
         agent = {{ proxies = '{}', namespace = 'staging' }}\nsets.agent.staging = ['a1']\n\
         [[service]]\nname = 'staging'\naddress = '{}'\naliases = ['staging-1']\n",
        fleet.proxies[0].quic, service.addr
    );
    fleet.write("a1.toml", &config)?;
    let mut agent = Process::start(fleet.dir(), &["--config", "a1.toml"])?;
    agent.wait_for_log("connected to a proxy")?;
    until_status(&fleet, 403).await?;
    ensure!(service.accepted() == 0);

    fleet.write("policy.toml", &policy("'*'", "'a1'"))?;
    let args = [
        "explain",
        "a1",
        "service:staging",
        "--admin",
        &fleet.proxies[0].url(),
    ];
    probe::eventually("the proxy's set admits the agent", || async {
        let (text, _) = fleet.exits(&args, 0)?;
        ensure!(text.contains("agents: a1 in @staging"), "{text}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn explain_names_the_deciding_rule_without_a_dial() -> Result {
    let (fleet, _proxy) = start(
        "sets.user = { developers = ['alice', 'dev-*', 'mallory'], operators = ['bob'] }\n\
         sets.agent.staging = ['a*', 'db-7']\n\
         [[grant]]\nwho = ['@developers']\nmay = ['dial']\nagents = ['@staging']\n\
         [[grant]]\nwho = ['user:alice']\nmay = ['dial']\ntargets = ['service:web']\n\
         [[grant]]\nwho = ['@operators']\nmay = ['admin']\n",
    )?;
    // No agent is connected, so each dial would fail.
    let admin = fleet.proxies[0].url();
    for (principal, what, code, wanted) in [
        (
            "user:dev-1",
            "db-7/service:postgres",
            0,
            "policy.toml:3 (who: dev-* in @developers, agents: db-7 in @staging)",
        ),
        (
            "user:alice",
            "web/service:web",
            0,
            "policy.toml:7 (who: user:alice)",
        ),
        ("user:alice", "a1/service:web", 0, "allows it too"),
        ("user:alice", "a1/unix:/run/db.sock", 0, "a* in @staging"),
        ("user:alice", "a1/127.0.0.1:9", 0, "a* in @staging"),
        (
            "user:alice",
            "web/service:db",
            1,
            "policy.toml:3 (who: alice in @developers) does not cover the agent",
        ),
        (
            "user:alice",
            "web/service:db",
            1,
            "policy.toml:7 (who: user:alice) does not cover the target",
        ),
        ("user:bob", "a1/service:web", 1, "no grant of"),
        ("user:mallory", "a1/service:web", 1, "tls.deny"),
        ("token:ci", "a1/service:web", 1, "no grant of"),
        (
            "agent:a1",
            "signer/service:renew",
            0,
            "renewals need no grant",
        ),
        ("user:alice", "a*/service:web", 1, "for one agent"),
    ] {
        let (text, error) = fleet.exits(
            &["explain", "--as", principal, what, "--admin", &admin],
            code,
        )?;
        ensure!(
            format!("{text}{error}").contains(wanted),
            "{principal} {what}: {text}{error}"
        );
    }

    let quic = fleet.proxies[0].quic.to_string();
    for (user, principal, code, wanted) in [
        ("alice", None, 0, "as user:alice"),
        ("dev-1", Some("user:alice"), 1, "requires the right `admin`"),
        ("bob", Some("user:alice"), 0, "as user:alice"),
    ] {
        binary::must(fleet.dir(), &["certs", "issue", "user", user, "--dir", "."])?;
        let identity = format!("{user}.pem");
        let mut args = vec![
            "explain",
            "a1/service:web",
            "--proxy",
            &quic,
            "--identity",
            &identity,
        ];
        args.extend(
            principal
                .into_iter()
                .flat_map(|principal| ["--as", principal]),
        );
        let (text, error) = fleet.exits(&args, code)?;
        ensure!(
            format!("{text}{error}").contains(wanted),
            "{user}: {text}{error}"
        );
    }
    Ok(())
}
