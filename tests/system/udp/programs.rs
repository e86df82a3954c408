//! dig, rsyslog and WireGuard, through two proxies and an agent.

use std::fs;
use std::io::Write as _;

use mesh_harness::Result;
use mesh_harness::binary::Process;
use mesh_harness::netns::Namespace;
use mesh_harness::ports::free_port;
use mesh_harness::probe::until;
use mesh_harness::programs::{self, Daemon, Sha256};

use super::chain::{Peer, UdpChain, ingress};

const ALLOW: &str = "allow = [\"udp:127.0.0.1:*\"]";

/// Returns a client's namespace at 10.1.0.2, and that of the nodes at 10.1.0.1 and 10.1.0.3, with a chain in it.
fn start_apart(ingresses: &[String]) -> Result<(UdpChain, Namespace, Namespace)> {
    let (client, nodes) = (Namespace::new("client")?, Namespace::new("nodes")?);
    client.join("eth0", "10.1.0.2/24", &nodes, ("eth0", "10.1.0.1/24"))?;
    nodes.ip(&["addr", "add", "10.1.0.3/24", "dev", "eth0"])?;
    let first: String = ingresses
        .iter()
        .map(|it| it.clone() + "open = true\n")
        .collect();
    let chain = UdpChain::start_with([&first, "", ALLOW], "", &|_, dir, args| {
        Process::start_in(&nodes, dir, args)
    })?;
    Ok((chain, client, nodes))
}

/// The answer needs three fragments. dig accepts it only from the address that it has queried.
#[test]
fn dig_gets_large_answers_from_each_address() -> Result {
    let ports = ["0.0.0.0:5301", "[::]:5302"];
    let (chain, client, nodes) = start_apart(&ports.map(|port| ingress(port, "127.0.0.1:53")))?;
    let dir = tempfile::tempdir()?;
    let text = "x".repeat(250);
    let records: String = (10..25)
        .map(|number| format!("txt-record=large.test,{number}{text}\n"))
        .collect();
    let config = dir.path().join("dnsmasq.conf");
    fs::write(
        &config,
        records + &format!("txt-record=large.test,{}\n", "y".repeat(80)),
    )?;
    let mut dnsmasq = nodes.command("dnsmasq")?;
    dnsmasq.args([
        "--no-daemon",
        "--no-resolv",
        "--no-hosts",
        "--edns-packet-max=4096",
        "--bind-interfaces",
    ]);
    dnsmasq.args([
        "--listen-address=127.0.0.1",
        &format!("--conf-file={}", config.display()),
    ]);
    let dnsmasq = Daemon::start_when(dnsmasq, "started")?;
    for server in ["@10.1.0.1", "@10.1.0.3"] {
        for port in ["5301", "5302"] {
            let query = [
                server,
                "-p",
                port,
                "+bufsize=4096",
                "+ignore",
                "+nocookie",
                "large.test",
                "TXT",
            ];
            let answer = client.must("dig", &query)?;
            assert!(
                answer.contains("(UDP)") && answer.contains("rcvd: 4096"),
                "{answer}"
            );
            assert_eq!(answer.matches(&text).count(), 15);
        }
    }
    drop((dnsmasq, chain));
    Ok(())
}

/// logger sends all lines before the dial has ended.
#[tokio::test]
async fn rsyslog_receives_a_burst_of_a_new_client() -> Result {
    const LINES: usize = 150;
    let (dir, port, target) = (tempfile::tempdir()?, free_port()?, free_port()?);
    let (config, log) = (dir.path().join("rsyslog.conf"), dir.path().join("log"));
    let input = format!(
        "input(type=\"imudp\" address=\"127.0.0.1\" port=\"{}\" rcvbufSize=\"1m\")",
        target.port()
    );
    fs::write(
        &config,
        format!("module(load=\"imudp\")\n{input}\n*.* {}\n", log.display()),
    )?;
    let mut rsyslog = programs::command("rsyslogd")?;
    rsyslog.args(["-n", "-iNONE", "-f"]).arg(&config);
    let _rsyslog = Process::spawn(rsyslog)?;
    let logged = || fs::read_to_string(&log).unwrap_or_default();
    let control = Peer::new()?;
    until("rsyslog has started", || {
        control.send(b"directly", target).is_ok() && logged().contains("directly")
    })
    .await?;
    let chain = UdpChain::start([&ingress(port, target), "", ALLOW])?;

    chain.nodes[2].signal("STOP")?;
    let mut lines = tempfile::NamedTempFile::new()?;
    for number in 0..LINES {
        writeln!(lines, "line {number} of the burst")?;
    }
    let mut logger = programs::command("logger")?;
    logger.args([
        "--udp",
        "--server",
        "127.0.0.1",
        "--port",
        &port.port().to_string(),
        "--file",
    ]);
    programs::run(logger.arg(lines.path()))?.must()?;
    chain.nodes[2].signal("CONT")?;
    until("all lines have arrived", || {
        logged().matches("of the burst").count() == LINES
    })
    .await
}

/// Starts one end of a WireGuard tunnel, with the address 10.9.0.`host`.
async fn wireguard(namespace: &Namespace, host: u8, key: &str, peer: &[&str]) -> Result<Process> {
    // The control sockets of all namespaces are in one directory.
    let name = format!("wg{}-{host}", std::process::id());
    let mut command = namespace.command("wireguard-go")?;
    command.args(["--foreground", &name]);
    let process = Process::spawn(command)?;
    let key_file = tempfile::NamedTempFile::new()?;
    fs::write(&key_file, key)?;
    let own = [
        "set",
        &name,
        "listen-port",
        "51820",
        "private-key",
        key_file.path().to_str().unwrap(),
        "peer",
    ];
    let set = [&own, peer, &["allowed-ips", "10.9.0.0/24"]].concat();
    until("wireguard-go has started", || {
        namespace.must("wg", &set).is_ok()
    })
    .await?;
    namespace.ip(&["addr", "add", &format!("10.9.0.{host}/24"), "dev", &name])?;
    namespace.ip(&["link", "set", &name, "up"])?;
    Ok(process)
}

/// With WireGuard's default MTU, full packets take the stream, and their acknowledgements take datagrams.
#[tokio::test]
async fn curl_downloads_inside_wireguard() -> Result {
    let (chain, client, nodes) = start_apart(&[ingress("10.1.0.1:4500", "127.0.0.1:51820")])?;
    let key_pair = || -> Result<(String, String)> {
        let private = client.must("wg", &["genkey"])?;
        let public = client.must("sh", &["-c", "echo \"$0\" | wg pubkey", private.trim()])?;
        Ok((private, public.trim().to_owned()))
    };
    let (server_keys, client_keys) = (key_pair()?, key_pair()?);
    let mut ends = [
        wireguard(&nodes, 1, &server_keys.0, &[&client_keys.1]).await?,
        wireguard(
            &client,
            2,
            &client_keys.0,
            &[&server_keys.1, "endpoint", "10.1.0.1:4500"],
        )
        .await?,
    ];
    let dir = tempfile::tempdir()?;
    let body: Vec<u8> = (0..5_000_000_u32).map(|at| (at % 251) as u8).collect();
    fs::write(dir.path().join("file"), &body)?;
    let mut server = nodes.command("python3")?;
    server
        .args(["-u", "-m", "http.server", "--bind", "10.9.0.1", "80"])
        .current_dir(&dir);
    let server = Daemon::start_when(server, "Serving")?;

    let curl = [
        "--silent",
        "--show-error",
        "--noproxy",
        "*",
        "--max-time",
        "60",
        "http://10.9.0.1/file",
    ];
    let downloaded = programs::run(client.command("curl")?.args(curl))?.must()?;
    assert_eq!(Sha256::of(&downloaded.stdout), Sha256::of(&body));
    // On SIGTERM they remove their control sockets.
    for end in &mut ends {
        end.signal("TERM")?;
        end.wait()?;
    }
    drop((server, chain));
    Ok(())
}
