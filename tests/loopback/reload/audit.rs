//! What the log records for an audit: who gains or loses what at a reload, and the addresses that an agent dials.

use anyhow::ensure;
use certs::Kind;
use mesh_harness::Result;
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use tokio::net::{TcpListener, TcpStream, UdpSocket, UnixListener};

use crate::reload::support::{Reloading, agent, proxy};

/// Waits for a line about access.
fn wait_for_access(node: &mut Reloading, effect: &str, clients: &str, what: &str) -> Result {
    let line = format!(
        r#"who="reload" action="access" effect="{effect}" clients="{clients}" what="{what}""#
    );
    node.process.wait_for_log(&line).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_proxy_logs_who_gains_and_loses_what() -> Result {
    let pki = Pki::new("test.example.com")?;
    let http = free_port()?;
    let base = proxy(free_port()?, http) + "auth.tokens_file = 'tokens.txt'\n";
    let grant = |who: &str| {
        format!(
            "{base}[[grant]]\nwho = '{who}'\nmay = 'dial'\nagents = 'a1'\ntargets = 'service:db'\n"
        )
    };
    let files = [("tokens.txt", "ci:first-secret-first")];
    let mut p1 = Reloading::start(&pki, Kind::Proxy, "p1", &grant("user:alice"), &files)?;
    p1.process.wait_for_log("proxy started")?;

    p1.configure(&grant("user:bob"))?;
    wait_for_access(&mut p1, "loses", "user:alice", "dial service:db of a1")?;
    wait_for_access(&mut p1, "gains", "user:bob", "dial service:db of a1")?;

    let ingress = format!("ingress {http}");
    p1.replace_file(
        "tokens.txt",
        "ci:first-secret-first\neve:other-secret-other",
    )?;
    wait_for_access(&mut p1, "gains", "token:eve", &ingress)?;

    // A removal applies although the config is rejected.
    p1.configure("nonsense = 1")?;
    p1.process.wait_for_log("the config was not reloaded")?;
    p1.replace_file("tokens.txt", "eve:other-secret-other")?;
    wait_for_access(&mut p1, "loses", "token:ci", &ingress)?;

    let log = p1.process.log();
    ensure!(log.matches("access has changed").count() == 4, "{log}");
    ensure!(!log.contains("-secret-"), "{log}");
    p1.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_large_change_is_cut_after_the_gains() -> Result {
    let pki = Pki::new("test.example.com")?;
    let base = proxy(free_port()?, free_port()?);
    let members: Vec<String> = (0..1500).map(|number| format!("u{number}")).collect();
    let config = format!("{base}[sets.user]\nops = {members:?}\n");
    let mut p1 = Reloading::start(&pki, Kind::Proxy, "p1", &config, &[])?;
    p1.process.wait_for_log("proxy started")?;

    p1.configure(&format!("{base}[sets.user]\nops = ['eve']\n"))?;
    wait_for_access(&mut p1, "gains", "user:eve", "membership of @ops")?;
    p1.process.wait_for_log("omitted=501")?;
    ensure!(p1.process.log().matches("access has changed").count() == 1000);
    p1.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_agent_logs_its_new_services_and_their_addresses() -> Result {
    let pki = Pki::new("test.example.com")?;
    let quic = free_port()?;
    let base = agent(&[quic], "127.0.0.1:1");
    let mut a1 = Reloading::start(&pki, Kind::Agent, "a1", &base, &[])?;
    a1.process.wait_for_log("agent started")?;

    let tcp = TcpListener::bind("127.0.0.1:0").await?;
    let udp = UdpSocket::bind("127.0.0.1:0").await?;
    let unix = UnixListener::bind(a1.path("db.sock"))?;
    let port = tcp.local_addr()?.port();
    let socket = format!("unix:{}", a1.path("db.sock").display());
    let closed = free_port()?.to_string();
    let services = [
        ("named", "tcp", format!("localhost:{port}")),
        ("socket", "tcp", socket.clone()),
        ("closed", "tcp", closed.clone()),
        ("dns", "udp", udp.local_addr()?.to_string()),
    ];
    let mut of_agent = base.replace("allow = [\"127.0.0.1:1\"]\n", "");
    let mut of_proxy = proxy(quic, free_port()?);
    let ports = [free_port()?, free_port()?, free_port()?, free_port()?];
    for ((name, protocol, address), listen) in services.iter().zip(ports) {
        let prefix = if *protocol == "udp" { "udp:" } else { "" };
        of_agent += &format!(
            "[[service]]\nname = '{name}'\nprotocol = '{protocol}'\naddress = '{address}'\n"
        );
        of_proxy += &format!(
            "[[ingress]]\nkind = '{protocol}'\nlisten = '{listen}'\nagent = 'a1'\ntarget = '{prefix}service:{name}'\n"
        );
    }
    a1.configure(&of_agent)?;
    let clients = "authorized clients";
    wait_for_access(&mut a1, "loses", clients, "dial 127.0.0.1:1 (agent.allow)")?;
    wait_for_access(
        &mut a1,
        "gains",
        clients,
        &format!("dial service:named at localhost:{port}"),
    )?;

    let p1 = Reloading::start(&pki, Kind::Proxy, "p1", &of_proxy, &[])?;
    p1.wait_for_metric("mesh_proxy_agents", 1.0).await?;
    let [to_named, to_socket, to_closed, to_dns] = ports;
    drop((TcpStream::connect(to_named).await?, tcp.accept().await?));
    drop((TcpStream::connect(to_socket).await?, unix.accept().await?));
    let _refused = TcpStream::connect(to_closed).await?;
    UdpSocket::bind("127.0.0.1:0")
        .await?
        .send_to(b"query", to_dns)
        .await?;
    udp.recv(&mut [0; 5]).await?;
    for address in [format!("127.0.0.1:{port}"), socket, closed] {
        a1.process.wait_for_log(&format!(" address={address}"))?;
    }
    // The flow ends with the proxy.
    p1.stop()?;
    a1.process
        .wait_for_log(&format!(" address={}", udp.local_addr()?))?;
    a1.stop()
}
