//! `mesh access`, compared with real dials and requests.

use std::fmt::Write as _;
use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, probe, quic, web};
use mesh_proto::grant::{DialScope, OfferedAgents, Policy};
use mesh_proto::principal::Principal;
use mesh_proto::wire::{ALPN_USER, Answer};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::groups::status;
use super::support::{CLUSTER, dial_frame, grant};

const SECRET: &str = "0123456789abcdef0123456789abcdef";
const TOKENS: &str = "auth.tokens_file = 'tokens'";

const GRANTS: &str = "[sets.user]\nstaff = ['alice', 'mallory', 'group:dev-*']\n\
    [sets.agent]\nfirst = ['a1.test.example.com', '*.other.example.com']\n\
    [[grant]]\nwho = ['@staff']\nmay = ['dial']\nagents = ['@first']\ntargets = ['service:w*']\n\
    [[grant]]\nwho = ['group:ops', 'token:ci', 'token:removed']\nmay = ['dial']\nagents = ['b*']\n\
    [[grant]]\nwho = ['user:*']\nmay = ['dial']\nagents = ['b1']\ntargets = ['service:db', 'udp:service:web']\n\
    [[grant]]\nwho = ['user:bob']\nmay = ['admin']\n\
    [[grant]]\nwho = ['user:bob']\nmay = ['dial']\nagents = []\n\
    [[grant]]\nwho = ['ingress:*', 'token:d*']\nmay = ['dial']\nagents = ['a*']\ntargets = ['service:web']\n";

fn command(fleet: &Fleet, line: &str, code: i32) -> Result<String> {
    let line = format!("{line} --admin {}", fleet.proxies[0].url());
    let (output, error) = fleet.exits(&Vec::from_iter(line.split_whitespace()), code)?;
    Ok(output + &error)
}

fn list(fleet: &Fleet, args: &str) -> Result<Value> {
    let text = command(fleet, &format!("access {args} --json"), 0)?;
    Ok(serde_json::from_str(&text)?)
}

/// Whether a row covers these values, as a reader of the list would understand it.
fn covers(list: &Value, values: &[(&str, &str)]) -> bool {
    let matches = |pattern: &str, value: &str| match pattern.split_once('*') {
        Some((start, end)) => value.starts_with(start) && value.ends_with(end),
        None => pattern == value || pattern == "(any)",
    };
    list["rows"].as_array().into_iter().flatten().any(|row| {
        values.iter().all(|(field, value)| {
            let cell = row[field].as_str().unwrap_or_default();
            cell.split(" & ").all(|pattern| matches(pattern, value))
        })
    })
}

async fn dials(fleet: &Fleet, user: &str, agent: &str, target: &str) -> Result<bool> {
    let (identity, frame) = (fleet.pki.user(user)?, dial_frame(agent, target, "user:x")?);
    let Ok(raw) = quic::connect(fleet.proxies[0].quic, &identity, ALPN_USER).await else {
        return Ok(false);
    };
    let answer = quic::ask(&raw.connection, &frame).await;
    Ok(answer.is_ok_and(|it| matches!(it.0, Answer::Opened(_))))
}

async fn is_served(ingress: SocketAddr, who: &str, host: &str, path: &str) -> Result<bool> {
    let mut request = format!("GET {path}/source/1 HTTP/1.1\r\nHost: {host}\r\n");
    if let Some(name) = who.strip_prefix("token:") {
        write!(request, "X-Mesh-Token: {name}{SECRET}\r\n")?;
    }
    let mut start = [0; 12];
    let exchange = async {
        let mut stream = TcpStream::connect(ingress).await?;
        stream.write_all((request + "\r\n").as_bytes()).await?;
        stream.read_exact(&mut start).await
    };
    Ok(exchange.await.is_ok() && start.ends_with(b" 200"))
}

/// Tries each client at each entrance, and returns the number of successes.
async fn compare(grants: &str) -> Result<usize> {
    let (mut fleet, web) = (Fleet::new(1, 0)?, web::start().await?);
    let (plain, secure, port) = (free_port()?, free_port()?, free_port()?);
    fleet.write("tokens", &format!("ci:ci{SECRET}\ndan:dan{SECRET}\n"))?;
    let mut config = format!(
        "{grants}[[ingress]]\nkind = 'sites'\nlisten = '{plain}'\n\
         [[ingress]]\nkind = 'sites'\nlisten = '{secure}'\nauth.users = true\n\
         tls = {{ cert = 'proxy-1.pem', key = 'proxy-1.key' }}\n\
         [[ingress]]\nkind = 'tcp'\nlisten = '{port}'\nagent = 'b1'\ntarget = 'service:web'\n"
    );
    for (name, agent, service, more) in [
        ("open", "a1", "web", ""),
        ("db", "a1", "db", ""),
        ("locked", "a1", "web", TOKENS),
        ("pool", "*1", "db", TOKENS),
        ("spare", "c1", "web", "standby = 'a1'"),
        ("closed", "a1", "web", "allow_from = []"),
        ("*.agents", "{}", "web", ""),
        ("*.services", "a1", "{}", ""),
    ] {
        writeln!(
            config,
            "[[site]]\nname = '{name}.test'\nagent = '{agent}'\ntarget = 'service:{service}'\n\
             ingresses = ['{plain}', '{secure}']\n{more}"
        )?;
    }
    fleet.write("denied", "user:mallory\n")?;
    let proxy = fleet.proxy(0).listen("admin", fleet.proxies[0].admin);
    let proxy = proxy
        .tls("deny = 'denied'")
        .ingress("http", fleet.proxies[0].http);
    fleet.proxies[0].process = Some(proxy.text(&config).start()?);
    let services = ["web", "db"]
        .map(|name| format!("[[service]]\nname = '{name}'\naddress = '{}'\n", web.addr));
    let start = |name| {
        fleet
            .agent(name, &fleet.addresses())
            .text(&services.concat())
            .connect()
    };
    let _agents = [start("a1")?, start("b1")?];

    let (whole, mut successes) = (list(&fleet, "")?, 0);
    let mut check = |listed: bool, real: bool, what: &[&str]| {
        assert_eq!(listed, real, "{what:?}");
        successes += usize::from(real);
    };
    let users = [
        "user:alice",
        "user:bob",
        "user:carol,group:dev-1,group:ops",
        "user:sso-eve,group:dev-2,sso",
        "user:mallory",
    ];
    for agent in ["a1", "b1"] {
        for user in users {
            let own = list(&fleet, user)?;
            let narrow = list(&fleet, &format!("{user} --agent {agent}"))?;
            for target in ["service:web", "service:db"] {
                let real = dials(&fleet, user, agent, target).await?;
                let values = [("via", "certificate"), ("target", target), ("agent", agent)];
                check(covers(&own, &values), real, &[user, agent, target]);
                assert_eq!(covers(&narrow, &values[..2]), real, "{narrow}");
            }
        }
        for target in ["service:web", "service:db"] {
            let path = format!("/client/{agent}/http/{target}");
            let real = is_served(fleet.proxies[0].http, "anyone", "localhost", &path).await?;
            let values = [
                ("via", "http ingress"),
                ("target", target),
                ("agent", agent),
            ];
            check(covers(&whole, &values), real, &[&path]);
        }
    }
    for name in
        "open db locked pool spare closed a1.agents b1.agents web.services db.services".split(' ')
    {
        let host = format!("{name}.test");
        let of_site = list(&fleet, &format!("--site {host}"))?;
        for who in ["anyone", "token:ci", "token:dan", "token:removed"] {
            let listed = ["anyone", who]
                .iter()
                .any(|it| covers(&of_site, &[("who", it)]));
            check(
                listed,
                is_served(plain, who, &host, "").await?,
                &[who, &host],
            );
        }
        for user in ["user:alice", "user:bob,group:ops"] {
            let listed = covers(&list(&fleet, &format!("{user} --site {host}"))?, &[]);
            let real = status(&fleet.pki, user, secure, &host, "/source/1").await?;
            check(listed, real == "200", &[user, &host, &real]);
        }
    }
    for (host, field, value) in [
        ("a1.agents.test", "agent", "a1"),
        ("b1.agents.test", "agent", "b1"),
        ("web.services.test", "target", "service:web"),
        ("db.services.test", "target", "service:db"),
    ] {
        let listed = covers(
            &whole,
            &[
                ("who", "anyone"),
                ("via", &format!("{host}/")),
                (field, value),
            ],
        );
        check(listed, is_served(plain, "anyone", host, "").await?, &[host]);
    }
    let listed = covers(
        &list(&fleet, &format!("anyone --site {}", port.port()))?,
        &[],
    );
    check(
        listed,
        is_served(port, "anyone", "port", "").await?,
        &["port"],
    );
    Ok(successes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_list_agrees_with_real_dials_and_requests() -> Result {
    let granted = Box::pin(compare(GRANTS)).await?;
    let by_default = Box::pin(compare("")).await?;
    ensure!(
        30 < granted && granted < by_default,
        "{granted}, {by_default}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_name_their_rules_and_the_proxies_that_differ() -> Result {
    let mut fleet = Fleet::new(3, 0)?;
    let stale = GRANTS.replace("'alice'", "'alice', 'zoe'");
    for (index, grants) in [GRANTS, GRANTS, &stale].into_iter().enumerate() {
        fleet.start_proxy(index, 1, grants)?;
    }
    let found = probe::eventually("all proxies answer", || async {
        let found = list(&fleet, "--agent a1")?;
        ensure!(found["coverage"]["answered"][2] == "proxy-3", "{found}");
        Ok(found)
    });
    let found = found.await?;
    let first = &found["rows"][0];
    assert_eq!(first["who"], "user:zoe");
    assert_eq!(first["only_at"], json!(["proxy-3"]));
    assert_eq!(first["not_at"], json!(["proxy-1", "proxy-2"]));
    assert_eq!(found["rows"][1]["not_at"], json!([]));
    let place = first["rules"][0]["place"].as_str();
    let (file, line) = place
        .and_then(|it| it.rsplit_once(':'))
        .context("no place")?;
    let config = std::fs::read_to_string(fleet.dir().join(file))?;
    assert_eq!(config.lines().nth(line.parse()?), Some("who = ['@staff']"));

    let carol = fleet.pki.user("user:carol,group:ops")?;
    let connected = quic::connect(fleet.proxies[1].quic, &carol, ALPN_USER).await?;
    quic::ask(
        &connected.connection,
        &dial_frame("a1", "service:db", "user:carol")?,
    )
    .await?;
    for (args, code, expected, absent) in [
        (
            "user:zoe",
            0,
            "(@staff)  at proxy-3; not at proxy-1, proxy-2",
            "alice",
        ),
        ("user:dave", 0, "checked without groups", "group:ops"),
        ("user:carol", 0, "\ngroup:ops ", "without groups"),
        ("group:dev-1", 0, "does not know the members", "group:ops"),
        ("user:ext-*", 0, "does not know the members", "group:ops"),
        ("group:ops", 0, "\nuser:* ", "DIFFERS"),
        ("--site absent.test", 0, "no rule permits", "WHO"),
        ("a1", 2, "--agent NAME", "RULE"),
        ("user:Bob", 1, "upper case", "RULE"),
    ] {
        let text = command(&fleet, &format!("access {args}"), code)?;
        ensure!(
            text.contains(expected) && !text.contains(absent),
            "{args}: {text}"
        );
    }
    fleet.proxies[2].process = None;
    let text = command(&fleet, "access user:zoe", 0)?;
    ensure!(text.contains("incomplete: proxy-3 is missing"), "{text}");
    Ok(())
}

/// Otherwise the cost of a list is the product of sites and grants.
#[test]
fn a_site_is_not_compared_with_the_grants_of_other_tokens() -> Result {
    let grants = (0..100).map(|number| grant(&[&format!("token:s{number}-*")], &["a1"], &[]));
    let policy = Policy::new(CLUSTER.parse()?, grants.collect::<Result<_>>()?);
    let tokens: [Principal; 2] = ["token:s7-bob".parse()?, "token:s7-eve".parse()?];
    let agent = "a1".parse()?;
    for agents in [
        OfferedAgents::One(DialScope::Agent(&agent)),
        OfferedAgents::Matching("a*"),
    ] {
        let found = policy.dial_grants_for(Some(&tokens), agents);
        assert_eq!(Vec::from_iter(found.iter().map(|it| it.0)), [7]);
    }
    Ok(())
}

#[test]
fn a_truncated_list_is_incomplete_and_can_be_narrowed() -> Result {
    let mut fleet = Fleet::new(1, 0)?;
    let [users, agents] = ["u", "a"].map(|it| Vec::from_iter((0..200).map(|n| format!("{it}{n}"))));
    let config = format!(
        "dial_needs_grant = true\n[sets.user]\nstaff = {users:?}\n[sets.agent]\ntills = {agents:?}\n\
         [[grant]]\nwho = ['@staff']\nmay = ['dial']\nagents = ['@tills']"
    );
    fleet.start_proxy(0, 0, &config)?;
    assert_eq!(
        list(&fleet, "")?["coverage"]["missing"][0]["reason"],
        "too_large"
    );
    for args in ["user:u99", "--agent a99"] {
        let found = list(&fleet, args)?;
        assert_eq!(found["coverage"]["complete"], true);
        assert_eq!(found["rows"].as_array().map(Vec::len), Some(200));
    }
    Ok(())
}
