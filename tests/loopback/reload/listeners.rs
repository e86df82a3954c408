//! Changes of the address, the kind or the TLS of a listener.

use std::fs;
use std::net::SocketAddr;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::services::Service;
use mesh_harness::{Result, http, probe};
use tokio::net::{TcpListener, TcpStream, UdpSocket};

use super::support::{EchoConnection, RELOADED, Reloading, agent, port, proxy};

const HEALTH: &[u8] = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";

/// One port at all addresses, and at two of them. The second represents an address that other hosts can reach.
struct Addresses {
    all: SocketAddr,
    inner: SocketAddr,
    outer: SocketAddr,
}

impl Addresses {
    fn new() -> Result<Self> {
        let inner = free_port()?;
        Ok(Self {
            all: ([0; 4], inner.port()).into(),
            inner,
            outer: ([127, 0, 44, 4], inner.port()).into(),
        })
    }
}

fn reload(node: &Reloading, sections: &str) -> Result {
    node.process.reloads_after(|| node.configure(sections))
}

async fn closes(address: SocketAddr) -> Result {
    probe::eventually("the port is closed", || async {
        ensure!(TcpStream::connect(address).await.is_err());
        Ok(())
    })
    .await
}

async fn responds(address: SocketAddr, status: &str) -> Result {
    probe::eventually(status, || async {
        let response = http::raw(address, HEALTH).await?;
        ensure!(response.contains(status), "{response}");
        Ok(())
    })
    .await
}

#[tokio::test]
async fn narrowing_listen_closes_the_port_and_ends_its_connections() -> Result {
    let pki = Pki::new("test.example.com")?;
    let echo = Service::echo().await?;
    let quic = free_port()?;
    let Addresses { all, inner, outer } = Addresses::new()?;
    let base = proxy(quic, free_port()?);
    let ports = |listen| {
        let tcp = port(listen, echo.addr) + "open = true\n";
        let udp = tcp.replace("\"tcp\"", "\"udp\"");
        tcp + &udp.replace("target = \"", "target = \"udp:")
    };
    let p1 = Reloading::start(&pki, Kind::Proxy, "p1", &(base.clone() + &ports(all)), &[])?;
    let _a1 = Reloading::start(&pki, Kind::Agent, "a1", &agent(&[quic], &echo.rule()), &[])?;
    let mut stranger = EchoConnection::connect(outer).await?;
    let mut local = EchoConnection::connect(inner).await?;

    // A later ingress cannot listen, so the previous sockets return.
    let taken = port(echo.addr, echo.addr);
    p1.configure(&format!("{base}{}{taken}", ports(inner)))?;
    p1.wait_for_metric(RELOADED, 0.0).await?;
    EchoConnection::connect(outer).await?;
    stranger.check().await?;

    p1.configure(&(base + &ports(inner)))?;
    p1.wait_for_metric(RELOADED, 1.0).await?;
    ensure!(TcpStream::connect(outer).await.is_err());
    UdpSocket::bind(outer).await?;
    ensure!(UdpSocket::bind(inner).await.is_err());
    stranger.expect_reset().await?;
    local.check().await?;
    EchoConnection::connect(inner).await.map(drop)
}

#[tokio::test]
async fn a_port_stays_open_if_its_wider_address_is_in_use() -> Result {
    let pki = Pki::new("test.example.com")?;
    let echo = Service::echo().await?;
    let quic = free_port()?;
    let Addresses { all, inner, outer } = Addresses::new()?;
    let base = proxy(quic, free_port()?);
    let config = |listen| format!("{base}{}open = true\n", port(listen, echo.addr));
    let mut p1 = Reloading::start(&pki, Kind::Proxy, "p1", &config(inner), &[])?;
    let _a1 = Reloading::start(&pki, Kind::Agent, "a1", &agent(&[quic], &echo.rule()), &[])?;
    let mut connection = EchoConnection::connect(inner).await?;
    let _other_program = TcpListener::bind(outer).await?;
    p1.configure(&config(all))?;
    p1.process
        .wait_for_log(&format!("cannot listen for users on {all}"))?;
    connection.check().await?;
    EchoConnection::connect(inner).await.map(drop)
}

#[tokio::test]
async fn another_kind_takes_the_port_and_ends_its_connections() -> Result {
    let pki = Pki::new("test.example.com")?;
    let echo = Service::echo().await?;
    let quic = free_port()?;
    let listen = free_port()?;
    let tcp = proxy(quic, free_port()?) + &port(listen, echo.addr);
    let p1 = Reloading::start(&pki, Kind::Proxy, "p1", &tcp, &[])?;
    let _a1 = Reloading::start(&pki, Kind::Agent, "a1", &agent(&[quic], &echo.rule()), &[])?;
    let connection = EchoConnection::connect(listen).await?;
    reload(&p1, &proxy(quic, listen))?;
    connection.expect_reset().await?;
    let response = http::raw(listen, HEALTH).await?;
    ensure!(response.starts_with("HTTP/1.1 "), "{response}");
    Ok(())
}

#[tokio::test]
async fn nodes_follow_an_ingress_that_shares_their_port() -> Result {
    let pki = Pki::new("test.example.com")?;
    let Addresses { all, inner, .. } = Addresses::new()?;
    let config = |listen| proxy(all, listen) + "open = true\n";
    let mut p1 = Reloading::start(&pki, Kind::Proxy, "p1", &config(all), &[])?;
    p1.process.wait_for_log("proxy started")?;
    reload(&p1, &config(inner))?;
    let sections = format!("[agent]\nproxies = ['http://{inner}']\nallow = ['127.0.0.1:1']\n");
    let mut a1 = Reloading::start(&pki, Kind::Agent, "a1", &sections, &[])?;
    a1.process.wait_for_log("connected to a proxy")?;
    ensure!(!p1.process.log().contains("no WebSocket listener"));
    Ok(())
}

#[tokio::test]
async fn the_listener_of_a_service_ends_the_connections_that_it_no_longer_accepts() -> Result {
    let pki = Pki::new("test.example.com")?;
    let echo = Service::echo().await?;
    let quic = free_port()?;
    let Addresses { all, inner, outer } = Addresses::new()?;
    let config = |listen| {
        format!(
            "[agent]\nproxies = ['{quic}']\nend_revoked = true\n\
             [[service]]\nname = 'db'\naddress = '{}'\nlisten = '{listen}'\n",
            echo.addr
        )
    };
    let a1 = Reloading::start(&pki, Kind::Agent, "a1", &config(all), &[])?;
    let stranger = EchoConnection::connect(outer).await?;
    let mut local = EchoConnection::connect(inner).await?;
    reload(&a1, &config(inner))?;
    stranger.expect_reset().await?;
    closes(outer).await?;
    local.check().await
}

#[tokio::test]
async fn the_admin_and_metrics_listeners_follow_their_addresses() -> Result {
    let pki = Pki::new("test.example.com")?;
    let sections = agent(&[free_port()?], "127.0.0.1:1");
    let files = [("tokens", "ann:the-token-of-ann-0123456789\n")];
    let mut a1 = Reloading::start(&pki, Kind::Agent, "a1", &sections, &files)?;
    a1.process.wait_for_log("agent started")?;
    let base = fs::read_to_string(a1.path("node.toml"))?;
    let admin = Addresses::new()?;
    let metrics = Addresses::new()?;
    let configure = |metrics: SocketAddr, admin: &str| {
        let text = base.replace(&a1.metrics.to_string(), &metrics.to_string()) + admin;
        a1.process
            .reloads_after(|| a1.replace_file("node.toml", &text))
    };
    let table = |listen| format!("\n[admin]\nlisten = '{listen}'\n");

    let protected = table(admin.all) + "auth.tokens_file = 'tokens'\n";
    configure(metrics.all, &protected)?;
    responds(metrics.outer, "200 OK").await?;
    responds(admin.outer, "401").await?;
    closes(a1.metrics).await?;

    configure(metrics.inner, &table(admin.inner))?;
    for Addresses { inner, outer, .. } in [&metrics, &admin] {
        responds(*inner, "200 OK").await?;
        closes(*outer).await?;
    }

    // The previous listener closes even if the new address is in use.
    let other_program = TcpListener::bind(metrics.outer).await?;
    configure(metrics.outer, "")?;
    closes(admin.inner).await?;
    closes(metrics.inner).await?;
    let is_logged = || a1.process.log().contains("(metrics.listen)");
    probe::until("the error is logged", is_logged).await?;
    drop(other_program);
    responds(metrics.outer, "200 OK").await
}
