//! The responses of a proxy's WebSocket listener, and its shards.

use anyhow::ensure;
use mesh_harness::curl::curled;
use mesh_harness::http::{self, Answer};
use mesh_harness::ports::free_port;
use mesh_harness::processes::tcp_ingress;
use mesh_harness::services::Service;
use mesh_harness::{Result, probe, web};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::support::{
    OVER_UDP, OVER_WEBSOCKET, Ports, UDP_ONLY, WEBSOCKET_ONLY, WebCluster, connect, requests,
    start, upgrade,
};

const PATH: &str = "/mesh-transport";
const UPGRADE_REQUIRED: &str = "upgrade to the WebSocket subprotocol mesh-transport.1";

fn check(answer: &Answer, status: u16, body: &str) -> Result {
    ensure!(
        answer.status == status && answer.text().trim_end() == body,
        "expected {status}, got {answer:?}"
    );
    Ok(())
}

async fn is_unavailable(ports: &Ports) -> Result {
    let answer = upgrade(ports.quic, PATH, &[]).await?;
    check(&answer, 503, "the proxy accepts no new connections")?;
    assert_eq!(answer.headers["retry-after"], "1");
    Ok(())
}

#[tokio::test]
async fn requests_get_the_documented_status() -> Result {
    let (cluster, ports) = (WebCluster::new()?, Ports::new()?);
    let _proxy = start(
        cluster.proxy("proxy-1", &ports.config(""))?,
        "proxy started",
    )?;
    let mut tokens = Vec::new();
    for path in [PATH, "/any/prefix/mesh-transport"] {
        let extensions = ("sec-websocket-extensions", "permessage-deflate");
        let answer = upgrade(ports.quic, path, &[extensions]).await?;
        check(&answer, 101, "")?;
        let headers = answer.headers;
        assert_eq!(
            headers["sec-websocket-accept"],
            "s3pPLMBiTxaQ9kYGzzhZRbK+xOo="
        );
        assert_eq!(headers["sec-websocket-protocol"], "mesh-transport.1");
        assert!(!headers.contains_key(extensions.0));
        let token = headers["mesh-connection"].to_str()?.to_owned();
        assert_eq!(data_encoding::HEXLOWER.decode(token.as_bytes())?.len(), 16);
        tokens.push(token);
    }
    assert_ne!(tokens[0], tokens[1]);

    let browsers = "browsers cannot connect here: nodes send no Origin header";
    for (header, status, body) in [
        (("origin", "https://example.com"), 403, browsers),
        (
            ("mesh-connection", "4bf92f3577b34da6a3ce929d0e0e4736"),
            410,
            "unknown connection",
        ),
        // A token is valid only after its client has authenticated.
        (
            ("mesh-connection", tokens[1].as_str()),
            410,
            "unknown connection",
        ),
        (
            ("sec-websocket-protocol", "mesh-transport.2"),
            426,
            UPGRADE_REQUIRED,
        ),
        (("sec-websocket-version", "8"), 426, UPGRADE_REQUIRED),
        (("upgrade", "h2c"), 426, UPGRADE_REQUIRED),
    ] {
        check(&upgrade(ports.quic, PATH, &[header]).await?, status, body)?;
    }
    for path in [
        "/",
        "/metrics",
        "/mesh-transport/more",
        "/no-mesh-transport",
    ] {
        check(&upgrade(ports.quic, path, &[]).await?, 404, "not found")?;
    }
    check(&http::get(ports.quic, PATH).await?, 426, UPGRADE_REQUIRED)?;
    let url = format!("https://{}{PATH}", ports.quic);
    for version in ["1.2", "1.3"] {
        let body = curled(&[
            "--insecure",
            &format!("--tlsv{version}"),
            "--tls-max",
            version,
            &url,
        ])?;
        assert_eq!(body.trim_end(), UPGRADE_REQUIRED);
    }
    ports.wait_for_metric(&requests("refused"), 1.0).await?;
    ports.wait_for_metric(&requests("unknown"), 2.0).await
}

#[tokio::test]
async fn request_heads_are_bounded() -> Result {
    let (cluster, ports) = (WebCluster::new()?, Ports::new()?);
    let _proxy = start(
        cluster.proxy("proxy-1", &ports.config(""))?,
        "proxy started",
    )?;
    for (bytes, accepted) in [(7 << 10, true), (9 << 10, false)] {
        let answer = upgrade(ports.quic, PATH, &[("padding", &"x".repeat(bytes))]).await;
        assert_eq!(
            answer.is_ok_and(|answer| answer.status == 101),
            accepted,
            "{bytes} bytes"
        );
    }
    Ok(())
}

#[tokio::test]
async fn a_full_proxy_accepts_no_new_connections() -> Result {
    let (cluster, ports) = (WebCluster::new()?, Ports::new()?);
    let config = ports.config("connections_max = 2");
    let _proxy = start(cluster.proxy("proxy-1", &config)?, "proxy started")?;
    let address = ports.quic.to_string();
    let _first = connect(cluster.agent("a1", &address, UDP_ONLY)?, "udp")?;
    let second = connect(cluster.agent("a2", &address, WEBSOCKET_ONLY)?, "websocket")?;
    is_unavailable(&ports).await?;
    second.signal("TERM")?;
    connect(cluster.agent("a3", &address, WEBSOCKET_ONLY)?, "websocket").map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_draining_proxy_serves_only_open_streams() -> Result {
    let (cluster, ports) = (WebCluster::new()?, Ports::new()?);
    let (echo, ingress) = (Service::echo().await?, free_port()?);
    let config = ports.config(&format!(
        "[proxy]\ndrain_notice = \"0s\"\n[[ingress]]\nlisten = \"{ingress}\"\n{}",
        tcp_ingress(echo.addr)
    ));
    let mut proxy = start(cluster.proxy("proxy-1", &config)?, "proxy started")?;
    let _agent = connect(
        cluster.agent("a1", &ports.quic.to_string(), WEBSOCKET_ONLY)?,
        "websocket",
    )?;
    let mut stream = TcpStream::connect(ingress).await?;
    stream.write_u8(1).await?;
    assert_eq!(stream.read_u8().await?, 1);

    proxy.signal("TERM")?;
    probe::eventually("the proxy drains", || is_unavailable(&ports)).await?;
    stream.write_u8(2).await?;
    assert_eq!(stream.read_u8().await?, 2);
    drop(stream);
    ensure!(proxy.wait()?.success(), "{}", proxy.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn several_shards_serve_both_transports() -> Result {
    let (cluster, ports, target) = (WebCluster::new()?, Ports::new()?, web::start().await?);
    let config = ports.config("shards = 3\n[proxy]\ndrain_notice = \"0s\"");
    let mut proxy = start(cluster.proxy("proxy-1", &config)?, "proxy started")?;
    let mut agents = Vec::new();
    for (name, scheme, config, transport) in [
        ("a1", "", WEBSOCKET_ONLY, "websocket"),
        ("a2", "https://", "", "websocket"),
        ("a3", "http://", "", "websocket"),
        ("a4", "https://", "[quic]\nshards = 2", "websocket"),
        ("a5", "", UDP_ONLY, "udp"),
    ] {
        let agent = cluster.agent(name, &format!("{scheme}{}", ports.quic), config)?;
        agents.push(connect(agent, transport)?);
        ports.download(name, target.addr, 4 << 20)?;
    }
    ports.wait_for_metric(OVER_UDP, 1.0).await?;
    let metrics = mesh_harness::binary::metrics(ports.admin).await?;
    assert!(metrics.get(OVER_WEBSOCKET)? >= 4.0);
    proxy.signal("TERM")?;
    let (status, log) = (proxy.wait()?, proxy.log());
    ensure!(
        status.success() && !log.contains("ERROR") && !log.contains("panicked"),
        "{log}"
    );
    Ok(())
}
