//! Users who administer a proxy over QUIC, and the grants that they need.

use anyhow::{Context as _, ensure};
use certs::Kind;
use mesh_harness::fleet::{Node, proxy_config};
use mesh_harness::pki::Pki;
use mesh_harness::quic::{self, Raw};
use mesh_harness::{Result, probe};
use mesh_proto::refusal::Reason;
use mesh_proto::wire::{ALPN_USER, Answer, Open, OpenAdmin};
use node::admin_api::{Status, Tunnels};

use crate::clusters::tunnels::support::TunnelAdmin;

const CONFIG: &str = "drain_notice = \"20s\"\ndrain_deadline = \"25s\"\n\
    [store]\nurl = \"redb:store.redb\"\n\
    [[grant]]\nwho = [\"user:*\"]\nmay = [\"read\"]\n\
    [[grant]]\nwho = [\"user:alice\"]\nmay = [\"tunnel\"]\n\
    [[grant]]\nwho = [\"user:carol\"]\nmay = [\"admin\"]\n";

#[test]
fn grants_say_who_may_do_what() -> Result {
    let mut site = TunnelAdmin::new(&["alice", "bob", "carol"])?;
    site.start(CONFIG)?;

    // Every user may read.
    for user in ["alice", "bob", "carol"] {
        let (status, _) = site.node_as(user, &["status", "--json"], 0)?;
        let status: Status = serde_json::from_str(&status)?;
        ensure!(
            status.name == "proxy-1" && status.problems.is_empty(),
            "{status:?}"
        );
        site.node_as(user, &["peers"], 0)?;
        let (_, error) = site.node_as(user, &["routes", "nobody"], 1)?;
        ensure!(
            error.contains("the agent nobody is not connected to any proxy"),
            "{error}"
        );
        site.node_as(user, &["tunnel", "ls"], 0)?;
    }

    // A change needs a grant with the matching right.
    let upsert = ["tunnel", "upsert", "b.example.com", "127.0.0.4"];
    let delete = ["tunnel", "del", "b.example.com"];
    for user in ["bob", "carol"] {
        for args in [&upsert[..], &delete] {
            let (_, error) = site.node_as(user, args, 1)?;
            let grant = format!("[[grant]]\n    who = [\"user:{user}\"]\n    may = [\"tunnel\"]");
            ensure!(
                error.contains(&format!("user:{user} may not change tunnels"))
                    && error.contains(&grant),
                "{error}"
            );
        }
    }
    for user in ["alice", "bob"] {
        for args in [
            &["drain"][..],
            &["drain", "--cancel"],
            &["agents", "kick", "a1"],
            &["agents", "forget", "a1"],
            &["log-level", "debug"],
            &["log-level", "--reset"],
            &["debug", "bundle"],
            &["certs", "retry"],
        ] {
            let (_, error) = site.node_as(user, args, 1)?;
            ensure!(
                error.contains(&format!("user:{user} may not operate this proxy")),
                "{error}"
            );
        }
    }
    let (list, _) = site.node(&["tunnel", "ls", "--json"], 0)?;
    let list: Tunnels = serde_json::from_str(&list)?;
    ensure!(list.tunnels.is_empty(), "{list:?}");

    let (text, _) = site.node_as("alice", &upsert, 0)?;
    ensure!(text.contains("created"), "{text}");
    let (_, error) = site.node_as("alice", &[&upsert[..], &["--revision", "0"]].concat(), 1)?;
    ensure!(error.contains("another client has just changed"), "{error}");
    let (text, _) = site.node_as("alice", &delete, 0)?;
    ensure!(text.contains("deleted"), "{text}");
    let (_, error) = site.node_as("alice", &delete, 1)?;
    ensure!(
        error.contains("there is no tunnel to b.example.com"),
        "{error}"
    );
    let (level, _) = site.node_as("carol", &["log-level", "warn,audit=info", "--for", "1h"], 0)?;
    ensure!(
        level.starts_with("warn,audit=info for ") && level.ends_with(", then info\n"),
        "{level}"
    );
    let (again, _) = site.node_as("bob", &["log-level"], 0)?;
    ensure!(again.starts_with("warn,audit=info for "), "{again}");
    let (level, _) = site.node_as("carol", &["log-level", "--reset"], 0)?;
    ensure!(level == "info\n", "{level}");
    let (_, error) = site.node_as("carol", &["agents", "kick", "a1"], 1)?;
    ensure!(error.contains("a1 has no connection to proxy-1"), "{error}");

    let log = site.log();
    let logged = |parts: &[&str]| {
        log.lines()
            .any(|line| parts.iter().all(|part| line.contains(part)))
    };
    ensure!(
        logged(&[
            "a tunnel was changed",
            "user:alice",
            "upsert",
            "before=\"-\"",
            "127.0.0.4:7443"
        ]),
        "{log}"
    );
    ensure!(
        logged(&[
            "a tunnel was changed",
            "user:alice",
            "delete",
            "after=\"-\""
        ]),
        "{log}"
    );
    ensure!(
        logged(&["audit", "refused", "user:bob", "right=tunnel"]),
        "{log}"
    );

    ensure!(
        logged(&[
            "audit",
            "log-level",
            "user:carol",
            "before=\"info\"",
            "after=\"warn,audit=info\""
        ]),
        "{log}"
    );

    // Starts and cancels a drain, also while the proxy notifies its users.
    site.node_as("carol", &["drain"], 0)?;
    let (status, _) = site.node_as("bob", &["status"], 0)?;
    ensure!(status.contains(" is notice"), "{status}");
    site.node_as("carol", &["drain", "--cancel"], 0)?;
    let (status, _) = site.node_as("bob", &["status"], 0)?;
    ensure!(status.contains(" is serving"), "{status}");
    site.node_as("carol", &["drain", "--wait", "--deadline", "1s"], 0)?;
    let mut process = site.process.take().context("the proxy is not running")?;
    ensure!(process.wait()?.code() == Some(0), "{}", process.log());
    ensure!(process.log().contains("user:carol"), "{}", process.log());
    Ok(())
}

#[test]
fn the_last_given_address_selects_the_proxy() -> Result {
    let mut site = TunnelAdmin::new(&["alice"])?;
    site.start(&CONFIG.replace("drain_notice = \"20s\"", "drain_notice = \"0s\""))?;
    let (quic, admin) = (site.quic.to_string(), format!("http://{}", site.admin));
    let upsert = ["tunnel", "upsert", "b.example.com", "127.0.0.4"];
    let nowhere = ("MESH_ADMIN", "http://127.0.0.1:1");
    let proxy = [
        ("MESH_PROXY", quic.as_str()),
        ("MESH_IDENTITY", "alice.pem"),
    ];
    let mut process = site.process.take().context("the proxy is not running")?;
    let mut changes = 0;
    let mut expect_change_by = |expected: &str| -> Result {
        let changed = "a tunnel was changed";
        changes += 1;
        process.wait_for_logs(changed, changes)?;
        let log = process.log();
        let line = log.lines().rfind(|line| line.contains(changed));
        ensure!(
            line.is_some_and(|line| line.contains(expected)),
            "{expected}: {line:?}"
        );
        Ok(())
    };
    site.node_with(&proxy, &upsert, 0)?;
    expect_change_by("user:alice")?;
    site.node_with(
        &[&proxy[..], &[("MESH_ADMIN", &admin)]].concat(),
        &upsert,
        0,
    )?;
    expect_change_by("admin listener")?;
    let flags = ["--proxy", &quic, "--identity", "alice.pem"];
    site.node_with(&[nowhere], &[&upsert[..], &flags].concat(), 0)?;
    expect_change_by("user:alice")?;
    let (flags, more) = (["--identity", "alice.pem"], [nowhere, proxy[0]]);
    site.node_with(&more, &[&upsert[..], &flags].concat(), 0)?;
    expect_change_by("user:alice")?;
    site.node_with(&proxy, &[&upsert[..], &["--admin", &admin]].concat(), 0)?;
    expect_change_by("admin listener")?;
    site.node_with(&[nowhere], &upsert, 1)?;

    // With several proxies, chance would select the one that drains.
    let two = format!("{quic},127.0.0.1:9");
    let (_, error) = site.node_with(&[("MESH_PROXY", &two), proxy[1]], &["drain"], 2)?;
    ensure!(error.contains("name one"), "{error}");
    site.node_with(&[("MESH_PROXY", &two), proxy[1]], &["status"], 0)?;
    // An unreachable proxy, and a proxy of another authority.
    let (_, error) = site.node_with(
        &[],
        &[
            "status",
            "--proxy",
            "127.0.0.1:9",
            "--identity",
            "alice.pem",
        ],
        1,
    )?;
    ensure!(error.contains("no node answers at 127.0.0.1:9"), "{error}");
    let other = TunnelAdmin::new(&["alice"])?;
    let flags = ["status", "--proxy", &quic, "--identity", "alice.pem"];
    let (_, error) = other.node_with(&[], &flags, 1)?;
    ensure!(error.contains("do not trust each other"), "{error}");
    ensure!(!error.contains("no node answers"), "{error}");
    // Only a user's certificate is accepted.
    let (_, error) = site.node_with(
        &[],
        &["status", "--proxy", &quic, "--identity", "proxy-1.pem"],
        2,
    )?;
    ensure!(error.contains("requires a user's"), "{error}");
    site.process = Some(process);
    site.stop()
}

async fn answer(mut recv: quinn::RecvStream) -> Result<String> {
    Ok(String::from_utf8_lossy(&recv.read_to_end(1 << 20).await?).into_owned())
}

/// Sends the bytes of a request on a new stream.
async fn raw(user: &Raw, request: &[u8]) -> Result<String> {
    let (opened, mut send, recv) =
        quic::ask(&user.connection, &Open::Admin(OpenAdmin::default())).await?;
    ensure!(matches!(opened, Answer::Opened(_)), "{opened:?}");
    // The proxy may refuse the request before it has read all of it.
    let _ = send.write_all(request).await;
    answer(recv).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_of_bad_manners_end() -> Result {
    let pki = Pki::new("a.example.com")?;
    let proxy = Node::proxy(proxy_config(&pki, "proxy-1")?).await?;
    let user = quic::connect(
        proxy.quic_addr()?,
        &*pki.issue(Kind::User, "bob")?,
        ALPN_USER,
    )
    .await?;
    let get = b"GET /api/v1/status HTTP/1.1\r\nHost: x\r\n\r\n";
    // The proxy answers one request and then ends the stream.
    let twice = raw(&user, &[&get[..], get].concat()).await?;
    ensure!(
        twice.starts_with("HTTP/1.1 200") && twice.matches("HTTP/1.1").count() == 1,
        "{twice}"
    );
    for (request, status) in [
        (&b"\x00\x01\x02\x03\r\n\r\n"[..], "400"),
        (b"GET /api/v1/nothing HTTP/1.1\r\nHost: x\r\n\r\n", "404"),
        (b"GET /metrics HTTP/1.1\r\nHost: x\r\n\r\n", "404"),
        (b"PATCH /api/v1/tunnels/b.example.com HTTP/1.1\r\nHost: x\r\n\r\n", "405"),
        (b"PUT /api/v1/tunnels/b.example.com HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{}", "403"),
        (b"DELETE /api/v1/tunnels/%2e%2e HTTP/1.1\r\nHost: x\r\n\r\n", "403"),
        (b"POST /api/v1/drain HTTP/1.1\r\nHost: x\r\nX-Mesh-Principal: user:root\r\nContent-Length: 2\r\n\r\n{}", "403"),
        (b"DELETE /api/v1/drain HTTP/1.1\r\nHost: x\r\n\r\n", "403"),
    ] {
        let response = raw(&user, request).await?;
        ensure!(
            response.starts_with(&format!("HTTP/1.1 {status}")),
            "{}: {response}",
            String::from_utf8_lossy(request)
        );
    }
    let long = [
        b"GET /".as_slice(),
        &vec![b'a'; 200 << 10],
        b" HTTP/1.1\r\n\r\n",
    ]
    .concat();
    let response = raw(&user, &long).await?;
    ensure!(response.starts_with("HTTP/1.1 4"), "{response}");
    ensure!(
        proxy.as_proxy()?.reports().status().state == "serving",
        "the proxy drains"
    );

    // A stream without a request does not delay the shutdown, and is closed.
    let (_, _send, silent) =
        quic::ask(&user.connection, &Open::Admin(OpenAdmin::default())).await?;
    proxy.stop().await;
    let _ = answer(silent).await;
    probe::until("the connection has ended", || {
        user.connection.close_reason().is_some()
    })
    .await
}

/// Unread answers take memory, so their number is limited for each connection and for the proxy. Requests that end
/// make room for new ones.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_nobody_reads_is_bounded() -> Result {
    let pki = Pki::new("a.example.com")?;
    let proxy = Node::proxy(proxy_config(&pki, "proxy-1")?).await?;
    let bob = pki.issue(Kind::User, "bob")?;
    let connect = async || quic::connect(proxy.quic_addr()?, &bob, ALPN_USER).await;
    let ask =
        async |user: &Raw| quic::ask(&user.connection, &Open::Admin(OpenAdmin::default())).await;
    let refused = |answer: Answer, what: &str| -> Result {
        let Answer::Refused(refused) = answer else {
            anyhow::bail!("{answer:?}");
        };
        ensure!(
            refused.reason == Reason::Overloaded && refused.message.contains(what),
            "{refused:?}"
        );
        Ok(())
    };
    let mut users = Vec::new();
    let mut open = Vec::new();
    for _ in 0..8 {
        let user = connect().await?;
        for _ in 0..4 {
            let (answer, send, recv) = ask(&user).await?;
            ensure!(matches!(answer, Answer::Opened(_)), "{answer:?}");
            open.push((send, recv));
        }
        refused(ask(&user).await?.0, "this connection has 4 requests")?;
        users.push(user);
    }
    let more = connect().await?;
    refused(ask(&more).await?.0, "this proxy answers 32 requests")?;
    // The limit does not apply to the admin listener.
    ensure!(proxy.as_proxy()?.reports().status().state == "serving");

    // An answered request makes room, for its own connection and for others.
    let (mut send, mut recv) = open.pop().context("the last one")?;
    send.write_all(b"GET /api/v1/status HTTP/1.1\r\nHost: x\r\n\r\n")
        .await?;
    let response = recv.read_to_end(1 << 20).await?;
    ensure!(response.starts_with(b"HTTP/1.1 200"), "{response:?}");
    probe::eventually("a new request is accepted", async || {
        let (answer, send, recv) = ask(&more).await?;
        ensure!(matches!(answer, Answer::Opened(_)), "{answer:?}");
        drop((send, recv));
        Ok(())
    })
    .await?;
    // The same applies when the user has disconnected.
    users.clear();
    open.clear();
    probe::eventually("other users are served", async || {
        raw(&more, b"GET /api/v1/status HTTP/1.1\r\nHost: x\r\n\r\n")
            .await
            .map(drop)
    })
    .await?;
    proxy.stop().await;
    Ok(())
}

/// Agents and proxies may not administer a proxy.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_users_administer() -> Result {
    let pki = Pki::new("a.example.com")?;
    let proxy = Node::proxy(proxy_config(&pki, "proxy-1")?).await?;
    let agent = quic::agent(proxy.quic_addr()?, &*pki.issue(Kind::Agent, "a1")?).await?;
    let (answer, _, _) =
        quic::ask(&agent.raw.connection, &Open::Admin(OpenAdmin::default())).await?;
    let Answer::Refused(refused) = answer else {
        anyhow::bail!("{answer:?}");
    };
    ensure!(refused.reason == Reason::Unsupported, "{refused:?}");
    proxy.stop().await;
    Ok(())
}
