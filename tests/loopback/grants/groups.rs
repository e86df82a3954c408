//! The groups in users' certificates, and the rights of logins by single sign-on.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, bail, ensure};
use certs::Kind;
use mesh_harness::binary;
use mesh_harness::fleet::{Node, proxy_config};
use mesh_harness::hostile::{self, careless_tls};
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::services::Service;
use mesh_harness::{Result, probe, quic, web};
use mesh_proto::actor::Actor;
use mesh_proto::grant::Grant;
use mesh_proto::wire::{
    ALPN_USER, Answer, Dial, Open, Resume, ResumeAnswer, ResumeOffer, ResumeRequest,
};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio_rustls::TlsConnector;

use super::support::{CLUSTER, dial_frame, grant};
use crate::clusters::support::ClusterNodes;

/// Returns a dial of `a1` that claims the group `ops`.
fn claim(target: &str) -> Result<Dial> {
    let Open::Dial(dial) = dial_frame("a1", target, "user:bob")? else {
        bail!("no dial")
    };
    Ok(dial.with_attributes(&Actor::from_list("user:bob,group:ops")?.attributes))
}

/// Starts two proxies with these grants. They have no authorizer, which would refuse UDP.
async fn peers(grants: [Vec<Grant>; 2]) -> Result<ClusterNodes> {
    let (pki, mut proxies) = (Arc::new(Pki::new(CLUSTER)?), Vec::<Node>::new());
    for (name, grants) in ["p1", "p2"].into_iter().zip(grants) {
        let mut config = proxy_config(&pki, name)?;
        config.grants = grants;
        if let Some(first) = proxies.first() {
            config.peers.push(first.quic_addr()?.to_string());
        }
        proxies.push(Node::proxy(config).await?);
    }
    let first = proxies[0].as_proxy()?;
    let is_connected = || {
        first
            .reports()
            .peers()
            .iter()
            .any(|peer| peer.connection.is_some())
    };
    probe::until("the proxies are peers", is_connected).await?;
    Ok(ClusterNodes {
        pki,
        proxies,
        asked: Arc::default(),
    })
}

async fn connect(nodes: &ClusterNodes, user: &str) -> Result<quic::Raw> {
    quic::connect(nodes.addresses()?[0], &*nodes.pki.user(user)?, ALPN_USER).await
}

/// Returns the message of a refusal by way of the first proxy.
async fn refusal(nodes: &ClusterNodes, user: &str, frame: &Open) -> Result<Option<String>> {
    let user = connect(nodes, user).await?;
    Ok(match quic::ask(&user.connection, frame).await?.0 {
        Answer::Opened(_) => None,
        Answer::Refused(refused) => Some(refused.message),
    })
}

#[tokio::test]
async fn the_groups_of_the_certificate_decide_at_both_proxies() -> Result {
    let (echo, udp) = (
        Service::echo().await?,
        UdpSocket::bind("127.0.0.1:0").await?,
    );
    let udp = udp.local_addr()?.to_string();
    let grants = [
        vec![grant(&["group:ops", "group:dev"], &[], &[])?],
        vec![grant(&["group:ops"], &[], &[])?],
    ];
    let nodes = peers(grants).await?;
    let agent = nodes
        .agent("a1", 1, &[echo.rule(), format!("udp:{udp}")])
        .await?;

    let offer = ResumeRequest::Offer(ResumeOffer {
        timeout_ms: 600_000,
        early_bytes: 0,
        id: None,
    });
    let first = connect(&nodes, "user:bob,group:ops").await?;
    let (answer, mut send, _recv) = quic::ask(
        &first.connection,
        &Open::resumable(offer, claim(&echo.rule())?),
    )
    .await?;
    let Answer::Opened(opened) = answer else {
        bail!("{answer:?}")
    };
    let Some(ResumeAnswer::Ticket(ticket)) = opened.resume_answer(&offer) else {
        bail!("no ticket")
    };
    // An acknowledgement of no bytes confirms the ticket.
    send.write_all(b"\0\0\0\x08\x07\x02\0\0\0\0\0\0\0\0")
        .await?;
    let resume = |attempt| Resume {
        instance: ticket.instance,
        id: ticket.id,
        attempt,
        received: 0,
    };

    for (attempt, (user, expected)) in (1..).zip([
        ("user:bob", Some("user:bob may not dial")),
        ("user:ops", Some("user:ops may not dial")),
        // Only the second proxy refuses this one.
        (
            "user:bob,group:dev",
            Some("user:bob (in group:dev) may not dial"),
        ),
        ("user:bob,group:ops,group:x,sso", None),
    ]) {
        for frame in [
            Open::Dial(claim(&echo.rule())?),
            Open::Flow(claim(&udp)?),
            Open::Resume(Box::new(resume(attempt)), claim(&echo.rule())?),
        ] {
            let found = refusal(&nodes, user, &frame).await?;
            let is_expected = match (&found, expected) {
                (Some(found), Some(expected)) => found.contains(expected),
                (found, expected) => found.is_none() && expected.is_none(),
            };
            ensure!(is_expected, "{user}: {frame:?}: {found:?}");
        }
    }

    let other = quic::agent(nodes.addresses()?[0], &*nodes.pki.issue(Kind::Agent, "a2")?).await?;
    let (answer, ..) = quic::ask(&other.raw.connection, &Open::Dial(claim(&echo.rule())?)).await?;
    ensure!(
        matches!(&answer, Answer::Refused(it) if it.message.starts_with("agent:a2 may not dial")),
        "{answer:?}"
    );
    drop((first, other));
    agent.stop().await;
    nodes.stop().await;
    Ok(())
}

#[tokio::test]
async fn a_peer_without_grants_refuses_every_user() -> Result {
    let echo = Service::echo().await?;
    let nodes = peers([vec![grant(&["group:ops"], &[], &[])?], Vec::new()]).await?;
    let agent = nodes.agent("a1", 1, &[echo.rule()]).await?;
    let frame = Open::Dial(claim(&echo.rule())?);
    for user in ["user:bob,group:ops", "user:bob,group:ops,sso"] {
        let why = refusal(&nodes, user, &frame)
            .await?
            .context("not refused")?;
        ensure!(why.contains("no grant of \"dial\" names it"), "{why}");
    }
    agent.stop().await;
    nodes.stop().await;
    Ok(())
}

/// Sends a request with the certificate of `user`, and returns the status.
pub(super) async fn status(
    pki: &Pki,
    user: &str,
    ingress: SocketAddr,
    host: &str,
    path: &str,
) -> Result<String> {
    let tls = careless_tls(Some(hostile::identity(&*pki.user(user)?)?), &[])?.0;
    let socket = TcpStream::connect(ingress).await?;
    let mut stream = TlsConnector::from(Arc::new(tls))
        .connect(host.to_owned().try_into()?, socket)
        .await?;
    let request = format!("GET {path} HTTP/1.1\r\nHost: {host}\r\nX-Mesh-Groups: ops\r\n\r\n");
    let mut line = [0; 12];
    let exchange = async {
        stream.write_all(request.as_bytes()).await?;
        stream.read_exact(&mut line).await
    };
    // A `tcp` ingress refuses with a reset.
    Ok(match exchange.await {
        Ok(_) => String::from_utf8_lossy(&line[9..]).into(),
        Err(_) => "reset".into(),
    })
}

/// The first certificate leaves an idle connection to the target, and a list of the agents that it may dial.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ingresses_do_not_reuse_the_groups_of_an_earlier_certificate() -> Result {
    let (fleet, web) = (Fleet::new(1, 0)?, web::start().await?);
    let (sites, http, tcp, target) = (free_port()?, free_port()?, free_port()?, web.addr);
    let tls = "tls = { cert = 'proxy-1.pem', key = 'proxy-1.key' }\nauth.users = true";
    let mut proxy = fleet
        .proxy(0)
        .ingress("sites", sites)
        .text(tls)
        .ingress("http", http)
        .text(tls)
        .ingress("tcp", tcp)
        .text(&format!("{tls}\nagent = 'a1'\ntarget = '{target}'"))
        .text(&format!(
            "[[site]]\nname = 'app.localhost'\nagent = 'a*'\ntarget = '{target}'"
        ))
        .text("[[grant]]\nwho = ['group:ops']\nmay = ['dial']")
        .start()?;
    let allow = format!("allow = ['{target}']");
    let mut agent = fleet
        .agent("a1", &fleet.addresses())
        .table("agent", &allow)
        .connect()?;
    let by_path = format!("/client/a1/http/{target}/source/0");
    for (ingress, host, path, refused) in [
        (sites, "app.localhost", "/source/0", "403"),
        (http, "localhost", &by_path, "403"),
        (tcp, "localhost", "/source/0", "reset"),
    ] {
        // Each shard has its own pool.
        for _ in 0..4 {
            for (user, expected) in [
                ("user:bob,group:dev", refused),
                ("user:bob,group:ops,group:x", "200"),
                ("user:bob", refused),
                ("user:sso-eve,group:ops,sso", "200"),
            ] {
                assert_eq!(
                    status(&fleet.pki, user, ingress, host, path).await?,
                    expected,
                    "{user} at {ingress}"
                );
            }
        }
    }
    agent.wait_for_log(r#"groups="ops,x""#)?;
    proxy.wait_for_log(r#"groups="ops,x""#)?;
    let log = proxy.log();
    for kind in [r#"kind="http""#, r#"kind="dial""#] {
        let lines = || log.lines().filter(|line| line.contains(kind));
        ensure!(
            lines().any(|line| line.ends_with(r#"groups="dev""#)),
            "{log}"
        );
        ensure!(lines().any(|line| !line.contains("groups=")), "{log}");
    }
    Ok(())
}

#[test]
fn commands_follow_the_groups_of_their_user() -> Result {
    let mut fleet = Fleet::new(1, 0)?;
    let grants = "[sets.user]\nstaff = ['carol', 'group:dev-*']\n\
        [[grant]]\nwho = ['@staff']\nmay = ['dial']\nagents = ['a1']\n\
        [[grant]]\nwho = ['group:admins']\nmay = ['admin']\n";
    fleet.start_proxy(0, 0, grants)?;
    fleet.write("secrets", "KEY=opensesame")?;
    let workload = "[[service]]\nname = 'web'\naddress = '127.0.0.1:1'\n\
        [[workload]]\nname = 'web'\nwho = ['group:dev-a']\nenv = { MODE = 'plain' }\n\
        secret_files = ['secrets']\nsecrets_for = ['group:keys']";
    let start = |name| {
        fleet
            .agent(name, &fleet.addresses())
            .text(workload)
            .connect()
    };
    let _agents = (start("a1")?, start("hidden")?);
    let issue = "certs issue user keys --group keys --group dev-a --dir .";
    binary::must(fleet.dir(), &Vec::from_iter(issue.split(' ')))?;
    for (name, warns) in [("sso-zoe", true), ("job-zoe", true), ("ssozoe", false)] {
        let (_, error) = fleet.exits(&["certs", "issue", "user", name, "--dir", "."], 0)?;
        assert_eq!(error.contains("warning: single sign-on"), warns, "{name}");
    }
    for (stem, user) in [
        ("dev", "user:sso-bob,group:dev-a,sso"),
        ("other", "user:sso-bob,group:dev-b,sso"),
        ("admin", "user:sso-ann,group:admins,sso"),
    ] {
        fleet.pki.write_user(fleet.dir(), stem, user)?;
    }
    let run = |stem: &str, line: &str, code| -> Result<String> {
        let line = format!(
            "{line} --proxy {} --identity {stem}.pem",
            fleet.proxies[0].quic
        );
        let (output, error) = fleet.exits(&Vec::from_iter(line.split(' ')), code)?;
        Ok(output + &error)
    };
    let access = "explain a1/service:web";
    let of = |user| format!("{access} --as {user}");
    for (stem, line, code, expected, absent) in [
        ("dev", "agents", 0, "a1", "hidden"),
        ("dev", "ssh-config a1", 0, "ProxyCommand", "hidden"),
        (
            "dev",
            "status",
            1,
            "user:sso-bob (in group:dev-a) may not read",
            "serving",
        ),
        ("keys", "agents", 0, "a1", "hidden"),
        ("admin", "agents", 0, "hidden", "may not"),
        (
            "dev",
            access,
            0,
            "(who: group:dev-* in @staff,",
            "without any",
        ),
        (
            "dev",
            &of("user:sso-bob"),
            0,
            "user:sso-bob (in group:dev-a) may dial",
            "without any",
        ),
        (
            "dev",
            &of("user:sso-bob,group:admins"),
            1,
            "requires the right `admin`",
            "by the grant",
        ),
        (
            "admin",
            &of("user:dan"),
            1,
            "--as user:dan,group:NAME",
            "by the grant",
        ),
        (
            "admin",
            &of("user:dan,group:dev-c"),
            0,
            "user:dan (in group:dev-c) may dial",
            "without any",
        ),
        (
            "admin",
            &of("group:dev-c"),
            1,
            "user:alice,group:ops",
            "by the grant",
        ),
        ("dev", "session env a1/web", 0, "plain", "opensesame"),
        ("keys", "session env a1/web", 0, "opensesame", "offers no"),
        (
            "other",
            "session env a1/web",
            1,
            "to user:sso-bob (in group:dev-b)",
            "plain",
        ),
    ] {
        let output = run(stem, line, code)?;
        ensure!(
            output.contains(expected) && !output.contains(absent),
            "{stem}: {line}: {output}"
        );
    }
    Ok(())
}
