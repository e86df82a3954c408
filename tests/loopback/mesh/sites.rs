//! `mesh sites`, compared with what a client without credentials gets.

use std::fmt::Write as _;
use std::net::SocketAddr;

use anyhow::{Context as _, ensure};
use certs::Kind;
use mesh_harness::ports::free_port;
use mesh_harness::processes::Fleet;
use mesh_harness::{Result, probe, web};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

const TOKENS: &str = "auth = { tokens_file = 'tokens' }";

fn sites(fleet: &Fleet, args: &[&str], code: i32) -> Result<String> {
    let url = fleet.proxies[0].url();
    let (output, error) = fleet.exits(&[&["sites", "--admin", &url], args].concat(), code)?;
    Ok(output + &error)
}

/// Returns the cells of the row that begins with `name`.
fn row<'a>(table: &'a str, name: &str) -> Result<Vec<&'a str>> {
    let cells =
        |line: &'a str| Vec::from_iter(line.split("  ").map(str::trim).filter(|it| !it.is_empty()));
    let found = table
        .lines()
        .map(cells)
        .find(|row| row.first() == Some(&name));
    found.with_context(|| format!("no row for {name} in:\n{table}"))
}

/// Whether a request without credentials reaches the target.
async fn is_served(ingress: SocketAddr, host: &str) -> Result<bool> {
    let mut stream = TcpStream::connect(ingress).await?;
    let request = format!("GET /source/1 HTTP/1.1\r\nHost: {host}\r\n\r\n");
    let mut start = [0; 12];
    let is_answered = stream.write_all(request.as_bytes()).await.is_ok()
        && stream.read_exact(&mut start).await.is_ok();
    Ok(is_answered && start.ends_with(b" 200"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn public_means_that_a_client_without_credentials_is_served() -> Result {
    let (mut fleet, web) = (Fleet::new(1, 0)?, web::start().await?);
    fleet.write("tokens", "alice:0123456789abcdef0123456789abcdef\n")?;
    // With `trusted_proxies`, an ingress on loopback counts as reachable from other hosts.
    let front = "trusted_proxies = ['192.0.2.1/32']";
    let (mut config, mut ingresses) = (String::new(), Vec::new());
    let redirects = format!("{front}\nredirect = true");
    for more in [front, &format!("{front}\n{TOKENS}"), front, &redirects, ""] {
        let listen = free_port()?;
        writeln!(
            config,
            "[[ingress]]\nkind = 'sites'\nlisten = '{listen}'\n{more}"
        )?;
        ingresses.push(listen);
    }
    let [open, guarded, ungranted, redirect, local] = ingresses[..] else {
        anyhow::bail!("expected five ingresses");
    };
    let who = [open, guarded, redirect, local].map(|it| format!("ingress:{it}"));
    writeln!(
        config,
        "[[grant]]\nwho = {who:?}\nmay = ['dial']\nagents = ['a*']\ntargets = ['service:web']"
    )?;
    config += "[[grant]]\nwho = ['token:alice']\nmay = ['dial']\n";

    let no_grant = format!("closed: no grant for ingress:{open}");
    let other_grant = format!("closed: no grant for ingress:{ungranted}");
    let office = "allow_from = ['192.0.2.0/24']";
    let both = format!("{TOKENS}\n{office}");
    let preflight = format!("{TOKENS}\nopen_preflight = true");
    let plain = "scheme = 'passthrough'\nopen = true\nhttp_target = 'service:web'";
    #[rustfmt::skip]
    let cases: &[(&str, &str, &[SocketAddr], &str, &str)] = &[
        ("open", "a1/web", &[open], "", "public"),
        ("inherits", "a1/web", &[guarded], "", "protected: tokens"),
        ("overrides", "a1/web", &[guarded], "open = true", "public"),
        ("own", "a1/web", &[open, local], TOKENS, "protected: tokens"),
        ("bypassed", "a1/web", &[guarded, open], "", "public"),
        ("local", "a1/web", &[local], "", "local"),
        ("either", "a1/web", &[guarded, local], "", "protected: tokens, or loopback"),
        ("office", "a1/web", &[open], office, "protected: allow_from"),
        ("both", "a1/web", &[open], &both, "protected: tokens and allow_from"),
        ("world", "a1/web", &[open], "allow_from = ['0.0.0.0/1', '128.0.0.0/1']", "public"),
        ("empty", "a1/web", &[open], "allow_from = []", "closed: allow_from is empty"),
        ("cors", "a1/web", &[open], &preflight, "protected: tokens, with open_preflight"),
        ("ungranted", "a1/web", &[ungranted], "", &other_grant),
        ("second", "a1/web", &[ungranted, open], "", "public"),
        ("target", "a1/other", &[open], "", &no_grant),
        ("pattern", "*1/web", &[open], "", "public"),
        ("others", "b*/web", &[open], "", &no_grant),
        ("plain", "a1/other", &[open, redirect], plain, "public: only http_target"),
        ("*.agents", "{}/web", &[open], "", "public"),
        ("*.denied", "{}/other", &[open], "", &no_grant),
    ];
    for (name, destination, at, more, _) in cases {
        let (agent, service) = destination.split_once('/').context("no slash")?;
        let at = Vec::from_iter(at.iter().map(ToString::to_string));
        writeln!(
            config,
            "[[site]]\nname = '{name}.test'\nagent = '{agent}'\ntarget = 'service:{service}'\ningresses = {at:?}\n{more}"
        )?;
    }
    fleet.start_proxy(0, 0, &config)?;
    let services = ["web", "other"]
        .map(|name| format!("[[service]]\nname = '{name}'\naddress = '{}'\n", web.addr));
    let agent = fleet.agent("a1", &fleet.addresses());
    let _agent = agent.text(&services.concat()).connect()?;

    let table = sites(&fleet, &[], 0)?;
    for (name, _, _, _, expected) in cases {
        let name = format!("{name}.test");
        assert_eq!(row(&table, &name)?[5], *expected, "{name}");
        let mut is_public = false;
        for ingress in [open, guarded, ungranted, redirect] {
            is_public |= is_served(ingress, &name.replace('*', "a1")).await?;
        }
        assert_eq!(is_public, expected.starts_with("public"), "{name}");
    }
    assert!(is_served(local, "local.test").await?);
    let plain = row(&table, "plain.test")?;
    assert_eq!(
        plain[3..5],
        ["service:other (http: service:web)", "the target's"]
    );
    assert_eq!(row(&table, "*.agents.test")?[1..3], ["unknown", "{}"]);
    let covered = sites(&fleet, &["https://A1.agents.test/"], 0)?;
    assert_eq!(covered.lines().count(), 2, "{covered}");
    row(&covered, "*.agents.test").map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn states_certificates_and_ports_follow_the_running_proxy() -> Result {
    let mut fleet = Fleet::new(1, 0)?;
    let issue = "certs issue proxy web --dir . --dns www.shop.test";
    fleet.exits(&Vec::from_iter(issue.split(' ')), 0)?;
    let (https, tcp, udp) = (free_port()?, free_port()?, free_port()?);
    let mut config = format!(
        "[[ingress]]\nkind = 'sites'\nlisten = '{https}'\ntls = {{ cert = 'web.pem', key = 'web.key' }}\n\
         [[ingress]]\nkind = 'tcp'\nlisten = '{tcp}'\nagent = 'a1'\ntarget = 'service:web'\nauth = {{ users = true }}\n\
         [[ingress]]\nkind = 'udp'\nlisten = '{udp}'\nagent = 'a2'\ntarget = 'udp:127.0.0.1:53'\n"
    );
    for name in ["www.shop.test", "blog.test"] {
        writeln!(
            config,
            "[[site]]\nname = '{name}'\nagent = 'a1'\ntarget = 'service:web'"
        )?;
    }
    fleet.start_proxy(0, 0, &config)?;
    let admin = free_port()?;
    let service = format!("[[service]]\nname = 'web'\naddress = '{}'", free_port()?);
    let agent = fleet.agent("a1", &fleet.addresses()).listen("admin", admin);
    let _agent = agent.text(&service).connect()?;

    let table = probe::eventually("the agent is sampled", || async {
        let table = sites(&fleet, &[], 0)?;
        ensure!(row(&table, "www.shop.test")?[1] == "ok", "{table}");
        ensure!(row(&table, &format!("tcp:{tcp}"))?[1] == "ok", "{table}");
        Ok(table)
    });
    let table = table.await?;
    assert!(
        row(&table, "www.shop.test")?[4].ends_with(" left"),
        "{table}"
    );
    for (name, expected) in [
        (
            "blog.test".to_owned(),
            ["no certificate", "a1", "service:web", "missing", "local"],
        ),
        (
            format!("tcp:{tcp}"),
            [
                "ok",
                "a1",
                "service:web",
                "the proxy's",
                "protected: users and loopback",
            ],
        ),
        (
            format!("udp:{udp}"),
            ["unavailable", "a2", "udp:127.0.0.1:53", "-", "local"],
        ),
    ] {
        assert_eq!(row(&table, &name)?[1..], expected);
    }

    fleet.issue(Kind::User, "alice")?;
    let line = format!(
        "sites {} --json --proxy {} --identity alice.pem",
        tcp.port(),
        fleet.proxies[0].quic
    );
    let list: Value = serde_json::from_str(&fleet.exits(&Vec::from_iter(line.split(' ')), 0)?.0)?;
    assert_eq!(list["proxy"], "proxy-1");
    assert_eq!(list["sites"], Value::Array(Vec::new()));
    assert_eq!(list["ports"].as_array().map(Vec::len), Some(1));
    assert_eq!(list["ports"][0]["access"]["protected_by"][0], "users");

    for name in [&format!("udp:{}", tcp.port()), "shop.test"] {
        let error = sites(&fleet, &[name], 1)?;
        assert!(error.contains("proxy-1 has no site or port"), "{error}");
    }
    let (_, error) = fleet.exits(&["sites", "--admin", &format!("http://{admin}")], 1)?;
    assert!(error.contains("this node is an agent"), "{error}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_service_of_the_other_protocol_is_named_with_its_remedy() -> Result {
    let mut fleet = Fleet::new(1, 0)?;
    let http = free_port()?;
    let tcp = free_port()?;
    let udp = free_port()?;
    let right = free_port()?;
    let config = format!(
        "[[ingress]]\nkind = 'sites'\nlisten = '{http}'\n\
         [[ingress]]\nkind = 'tcp'\nlisten = '{tcp}'\nagent = 'a1'\ntarget = 'service:vpn'\n\
         [[ingress]]\nkind = 'udp'\nlisten = '{udp}'\nagent = 'a*'\ntarget = 'udp:service:game'\n\
         [[ingress]]\nkind = 'udp'\nlisten = '{right}'\nagent = 'a1'\ntarget = 'udp:service:vpn'\n\
         [[site]]\nname = 'vpn.test'\nagent = 'a1'\ntarget = 'service:vpn'\n"
    );
    fleet.start_proxy(0, 0, &config)?;
    let target = free_port()?;
    let services = format!(
        "[[service]]\nname = 'vpn'\naddress = '{target}'\nprotocol = 'udp'\n\
         [[service]]\nname = 'game'\naddress = '{target}'\n"
    );
    let agent = fleet.agent("a1", &fleet.addresses());
    let _agent = agent.text(&services).connect()?;

    fleet.until_status(0, &|status| {
        status.matches("a1 offers the service").count() == 3
    })?;
    let url = fleet.proxies[0].url();
    let (status, _) = fleet.exits(&["status", "--check", "--admin", &url], 1)?;
    let table = sites(&fleet, &[], 0)?;
    for (name, mistake, remedy) in [
        (
            format!("tcp:{tcp}"),
            "over UDP, but the port is for TCP",
            "kind = \"udp\" in the [[ingress]]",
        ),
        (
            format!("udp:{udp}"),
            "over TCP, but the port is for UDP",
            "protocol = \"udp\" in the agent's [[service]]",
        ),
        (
            "vpn.test".to_owned(),
            "over UDP, but a site needs TCP",
            "give the site another target",
        ),
    ] {
        assert_eq!(row(&table, &name)?[1], "unavailable");
        assert!(
            table.contains(&format!("{name}: a1 offers the service {mistake}; ")),
            "{table}"
        );
        assert!(table.contains(remedy), "{table}");
        assert!(
            status.contains(mistake) && status.contains(remedy),
            "{status}"
        );
    }
    assert_eq!(row(&table, &format!("udp:{right}"))?[1], "ok");

    let (steps, _) = fleet.exits(&["explain", "a1", "service:vpn", "--admin", &url], 1)?;
    for text in [
        "has the protocol udp",
        "dial udp:service:vpn",
        "correct the `protocol`",
    ] {
        assert!(steps.contains(text), "{steps}");
    }
    let site = format!("http://vpn.test:{}/", http.port());
    let (steps, _) = fleet.exits(&["explain", &site, "--admin", &url], 1)?;
    assert!(steps.contains("give the site another target"), "{steps}");
    Ok(())
}
