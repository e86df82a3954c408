//! Sites with `acme_on_demand`, whose names come from agents.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::sync::Arc;

use mesh_harness::binary::{self, Process};
use mesh_harness::ports::free_port;
use mesh_harness::{Result, depth, probe, web};
use serde_json::json;

use super::fleet::BalancedProxies;
use super::{
    FAILED, ISSUED, NINETY_DAYS, Pebble, TRUST, Websites, assert_trusted, handshake, read_json,
    restart, retry, served_at, state_file, wait_for_problems,
};

const PLACEHOLDER_CERTIFICATE: &str = "no ACME certificate for this name";

fn wildcard(agent: &str, target: &str, more: &str) -> String {
    format!(
        "[[site]]\nname = '*.example.localhost'\nagent = '{agent}'\ntarget = '{target}'\nacme_on_demand = true\n{more}\n"
    )
}

fn services(names: &[&str]) -> String {
    let table = |name| format!("[[service]]\nname = '{name}'\naddress = '127.0.0.1:9'\n");
    names.iter().map(table).collect()
}

fn start_share(mesh: &Websites, name: &str, proxy: SocketAddr, port: u16) -> Result<Process> {
    let (proxy, file) = (proxy.to_string(), format!("{name}.join"));
    let bundle = ["certs", "bundle", "agent", name, "--proxy", &proxy];
    binary::must(
        mesh.dir(),
        &[&bundle[..], &["--dir=.", "--output", &file]].concat(),
    )?;
    Process::start(mesh.dir(), &["share", &port.to_string(), "--join", &file])
}

fn sites(mesh: &Websites, args: &[&str]) -> Result<String> {
    let admin = format!("--admin=http://{}", mesh.plain);
    binary::must(mesh.dir(), &[&["sites", &admin], args].concat())
}

/// Begins a handshake for each of many names, and waits for the start of each answer.
fn guess_names(ingresses: &[SocketAddr]) -> Result {
    let config = Arc::new(certs::unauthenticated_client_config()?);
    let mut client = rustls::ClientConnection::new(config, "n0000.example.localhost".try_into()?)?;
    let mut hello = Vec::new();
    client.write_tls(&mut hello)?;
    let at = hello.windows(6).position(|it| it == b"n0000.").unwrap();
    for (number, ingress) in (0..depth(600, 10_000)).zip(ingresses.iter().cycle()) {
        hello[at..at + 5].copy_from_slice(format!("n{number:04}").as_bytes());
        let mut socket = TcpStream::connect(ingress)?;
        socket.set_read_timeout(Some(probe::PATIENCE))?;
        socket.write_all(&hello)?;
        socket.read_exact(&mut [0])?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_share_gets_one_certificate_at_three_proxies_and_guessed_names_get_none() -> Result {
    let (fleet, web) = (BalancedProxies::start(NINETY_DAYS, 3)?, web::start().await?);
    for index in 0..3 {
        let site = wildcard("{}", "service:share", &served_at(&[fleet.secure[index]]));
        let file = format!("p{index}.d/sites.toml");
        fleet.mesh.nodes[index].reloads_after(|| fleet.mesh.write(&file, &site))?;
    }
    let _other = fleet.mesh.fleet.agent("n0001", &fleet.quic).connect()?;
    guess_names(&fleet.secure)?;
    assert_eq!(fleet.pebble.requests(), [0, 0]);

    let mut share = start_share(&fleet.mesh, "laptop", fleet.quic[0], web.addr.port())?;
    share.wait_for_log("https://laptop.example.localhost")?;
    let log = share.log();
    assert!(log.starts_with("waiting for a certificate"), "{log}");
    assert!(!log.contains("no proxy has a site"), "{log}");
    fleet.agreed(&[0, 1, 2], "laptop", "").await?;
    let url = fleet.mesh.https("laptop", "/");
    fleet.mesh.curl(&url, TRUST)?.expect(200);
    assert_eq!((fleet.pebble.requests()[1], fleet.count(FAILED)), (1, 0));
    Ok(())
}

#[tokio::test]
async fn proxies_count_each_others_new_names() -> Result {
    let fleet = BalancedProxies::start(NINETY_DAYS, 3)?;
    for index in 0..3 {
        let site = wildcard("web-*", "service:{}", &served_at(&[fleet.secure[index]]));
        let limit = "proxy.acme_names_per_week = 4\n".to_owned();
        let file = format!("p{index}.d/sites.toml");
        fleet.mesh.nodes[index].reloads_after(|| fleet.mesh.write(&file, &(limit + &site)))?;
    }
    // Each proxy knows other names, and would have room for all of them.
    let mut agents = Vec::new();
    for index in 0..3 {
        let names = ["a", "b", "c", "d"].map(|name| format!("{name}{index}"));
        let agent = fleet
            .mesh
            .fleet
            .agent(&format!("web-{index}"), &[fleet.quic[index]]);
        let agent = agent.table("agent", "connection_count = 1\nrebalance = false");
        let tables = services(&names.each_ref().map(String::as_str));
        agents.push(agent.text(&tables).start()?);
    }
    probe::until("four certificates", || fleet.count(ISSUED) >= 4).await?;
    probe::until("their copies", || {
        fleet.count("certificate from a peer") >= 8
    })
    .await?;
    // No proxy orders anything more once it reports the limit.
    for admin in fleet.admin {
        probe::eventually("the limit is reported", || async {
            let status = mesh_harness::http::get(admin, "/api/v1/status")
                .await?
                .text();
            anyhow::ensure!(status.contains("acme_limit"), "{status}");
            Ok(())
        })
        .await?;
    }
    assert_eq!(fleet.pebble.requests()[1], 4);
    Ok(())
}

#[tokio::test]
async fn new_names_stop_at_the_limit_and_configured_sites_do_not() -> Result {
    let mut mesh = Websites::new()?;
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    let served = served_at(&[mesh.secure]);
    let tables = |configured: &[&str], mesh: &Websites| {
        "acme_names_per_week = 3\n".to_owned()
            + &pebble.tables(mesh, configured)
            + &wildcard("a1", "service:web-{}", &served)
            + &super::site("aa", mesh.plain, "scheme = 'passthrough'")
    };
    mesh.start_proxy(&tables(&["shop"], &mesh))?;
    mesh.start_agent("other", &services(&["web-ab"]))?;
    let names = ["db", "web-aa", "web-b", "web-c", "web-d", "web-e"];
    mesh.start_agent("a1", &services(&names))?;
    mesh.nodes[0].wait_for_logs(ISSUED, 3)?;
    for name in ["shop", "b", "c"] {
        assert_trusted(&mesh, name);
    }
    wait_for_problems(&mesh, &["acme_limit"]).await?;
    let status = mesh.curl(&format!("http://{}/api/v1/status", mesh.plain), &[])?;
    let waiting = "so d.example.localhost and 1 more wait for their certificates";
    assert!(status.body.contains(waiting), "{}", status.body);
    assert!(sites(&mesh, &[])?.contains("2 on demand"));
    assert!(sites(&mesh, &["b.example.localhost"])?.contains(" left"));
    assert!(sites(&mesh, &["d.example.localhost"])?.contains("limit of new names"));
    let metrics = mesh.curl(&format!("http://{}/metrics", mesh.metrics), &[])?;
    assert!(metrics.body.contains("acme:shop.") && !metrics.body.contains("acme:b."));

    // Without their agent, the names keep their certificates and their places.
    let tables = tables(&["shop", "blog"], &mesh);
    restart(&mut mesh, &tables)?;
    mesh.nodes[0].wait_for_log(ISSUED)?;
    for name in ["blog", "b", "c"] {
        assert_trusted(&mesh, name);
    }
    mesh.start_agent("a1", &services(&["web-a"]))?;
    mesh.nodes[0].wait_for_log("a limit of ACME")?;
    assert!(handshake(&mesh, "a", &[])?.contains(PLACEHOLDER_CERTIFICATE));
    assert_eq!(pebble.requests()[1], 4);
    Ok(())
}

#[tokio::test]
async fn a_name_is_renewed_only_while_it_is_announced() -> Result {
    let mut mesh = Websites::new()?;
    let pebble = Pebble::start(&mesh, free_port()?, 6)?;
    let site = wildcard("{}", "service:web", &served_at(&[mesh.secure]));
    let tables = pebble.tables(&mesh, &[]) + &site;
    mesh.start_proxy(&tables)?;
    mesh.start_agent("gone", &services(&["web"]))?;
    let file = state_file("gone", "certificate");
    // An order that ends after the previous certificate has expired is no renewal, so this may take several.
    probe::until("a renewal", || {
        read_json(&mesh, &file).is_ok_and(|saved| saved["first_issued_at"].is_i64())
    })
    .await?;
    mesh.nodes.clear();
    let mut certificate = read_json(&mesh, &file)?;
    certificate["first_issued_at"] = json!(0);
    mesh.write(&file, &certificate.to_string())?;

    mesh.start_proxy(&tables)?;
    mesh.start_agent("stays", &services(&["web"]))?;
    mesh.nodes[0].wait_for_logs(ISSUED, 3)?;
    let directory = mesh.dir().join(&file).parent().unwrap().to_owned();
    probe::until("the removal of its files", || !directory.exists()).await?;
    let log = mesh.nodes[0].log();
    let mut issued = log.lines().filter(|line| line.contains(ISSUED));
    assert!(issued.all(|line| line.contains("stays.")), "{log}");
    Ok(())
}

#[tokio::test]
async fn a_share_explains_why_it_has_no_certificate() -> Result {
    let mut mesh = Websites::new()?;
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    let site = wildcard("{}", "service:share", &served_at(&[mesh.secure]));
    let grant = format!(
        "[[grant]]\nwho = 'ingress:{}'\nmay = 'dial'\nagents = 'dev-*'\n",
        mesh.secure
    );
    let tables = pebble.tables(&mesh, &[]) + &site + &grant;
    mesh.start_proxy(&format!("acme_names_per_week = 1\n{tables}"))?;
    let mut forbidden = start_share(&mesh, "login", mesh.quic, 9)?;
    forbidden.wait_for_log("visitors may not reach this share")?;

    pebble.change_dns(&mesh, "set-servfail", "dev-a")?;
    let mut failing = start_share(&mesh, "dev-a", mesh.quic, 9)?;
    failing.wait_for_log("the order of a certificate has failed")?;
    // The failed name leaves the only place to the next one.
    pebble.change_dns(&mesh, "set-servfail", "dev-b")?;
    let mut limited = start_share(&mesh, "dev-b", mesh.quic, 9)?;
    limited.wait_for_log("the order of a certificate has failed")?;
    assert!(!failing.log().contains("https://"), "{}", failing.log());

    pebble.change_dns(&mesh, "clear-servfail", "dev-a")?;
    retry(&mesh, mesh.plain, &["dev-a.example.localhost"], 0)?;
    failing.wait_for_log("https://dev-a.example.localhost")?;
    assert_trusted(&mesh, "dev-a");
    limited.wait_for_log("no certificates for new names")?;
    assert_eq!(pebble.requests()[1], 3);
    Ok(())
}

#[tokio::test]
async fn private_sites_and_names_from_files_order_nothing() -> Result {
    let mut mesh = Websites::new()?;
    let pebble = Pebble::start(&mesh, free_port()?, NINETY_DAYS)?;
    let (served, private) = (served_at(&[mesh.secure]), free_port()?);
    mesh.certificate("files", "*.files.example.localhost")?;
    let tls = format!(
        "[{{ cert = 'files.pem', key = 'files.key' }}, {}]",
        pebble.entry()
    );
    let mut tables = pebble.tables(&mesh, &[]).replace(&pebble.entry(), &tls);
    tables += &super::ingress(private, "");
    for (parent, ingresses) in [
        ("files", &served),
        ("local", &String::new()),
        ("private", &served_at(&[private])),
        ("public", &served),
    ] {
        tables += &wildcard("{}", "service:web", ingresses).replace('*', &format!("*.{parent}"));
    }
    mesh.start_proxy(&tables)?;
    // Names are ordered alphabetically, so the others would precede this one.
    mesh.start_agent("a1", &services(&["web"]))?;
    mesh.nodes[0].wait_for_log(ISSUED)?;
    assert_trusted(&mesh, "a1.public");
    assert_eq!(pebble.requests()[1], 1);
    Ok(())
}
