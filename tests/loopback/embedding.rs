//! A program starts a proxy without `app::start`.

use std::fs;

use anyhow::ensure;
use certs::Kind;
use mesh_harness::fleet::{Node, agent_config};
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::services::Service;
use mesh_harness::{Result, access, http};
use node::Proxy;
use node::config::{self, Sources};
use node::proxy::ProxyParts;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

/// `mesh-proxy` cannot serve sites itself, so the public `ProxyParts` must bring the edge.
#[tokio::test]
async fn a_proxy_from_settings_serves_sites() -> Result {
    let pki = Pki::new("test.example.com")?;
    let dir = tempfile::tempdir()?;
    pki.write(dir.path(), Kind::Proxy, "p1")?;
    let web = Service::start(|mut stream, _| async move {
        let mut head = Vec::new();
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await?);
        }
        let response = b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\nConnection: close\r\n\r\nhello";
        stream.write_all(response).await
    })
    .await?;

    let quic = free_port()?;
    let sites = free_port()?;
    let text = format!(
        "role = 'proxy'\n[tls]\nca = 'ca.pem'\ncert = 'p1.pem'\nkey = 'p1.key'\n\
         [quic]\nlisten = '{quic}'\nwebsocket_listen = 'off'\n[proxy]\ndrain_notice = '0s'\n\
         [[ingress]]\nkind = 'sites'\nlisten = '{sites}'\nopen = true\n\
         [[site]]\nname = 'app.test'\nagent = 'a1'\ntarget = '{}'\n{}",
        web.addr,
        access::EVERYONE,
    );
    let file = dir.path().join("p1.toml");
    fs::write(&file, text)?;
    let sources = Sources {
        file: Some(file),
        ..Sources::default()
    };
    let settings = config::load(&sources)?.into_settings();
    let proxy = Proxy::from_settings(settings, ProxyParts::new()).await?;
    let agent = Node::agent(agent_config(&pki, "a1", &[quic], &[web.rule()])?).await?;
    proxy.wait_for("a1").await?;

    let request = b"GET / HTTP/1.1\r\nHost: app.test\r\nConnection: close\r\n\r\n";
    let response = http::raw(sites, request).await?;
    ensure!(
        response.starts_with("HTTP/1.1 200") && response.ends_with("hello"),
        "{response}"
    );
    agent.stop().await;
    proxy.shutdown().await;
    Ok(())
}
