//! Replaces the certificate authority of a running mesh.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use certs::{Credentials, Kind, Request, Validity};
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use mesh_harness::services::{self, Service};
use mesh_harness::{Result, probe, quic};
use mesh_proto::wire::ALPN_AGENT;
use tokio::task::JoinSet;

use crate::reload::support::{EchoConnection, Reloading, agent, port, proxy};

/// Follows the procedure of docs/reference/certificates.md while users send requests through both proxies: first both
/// authorities on all nodes, then new certificates, then only the new authority.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_authority_is_replaced_without_a_failed_request() -> Result {
    let (old, new) = (Pki::new("test.example.com")?, Pki::new("test.example.com")?);
    let echo = Service::echo().await?;
    let mut ports = Vec::new();
    let mut nodes = Vec::new();
    let mut proxies = Vec::new();
    for name in ["p1", "p2"] {
        let (quic, tcp) = (free_port()?, free_port()?);
        let mut sections = proxy(quic, free_port()?);
        if let Some(first) = proxies.first() {
            sections = sections.replace("[proxy]\n", &format!("[proxy]\npeers = [\"{first}\"]\n"));
        }
        sections.push_str(&port(tcp, echo.addr));
        nodes.push(Reloading::start(&old, Kind::Proxy, name, &sections, &[])?);
        proxies.push(quic);
        ports.push(tcp);
    }
    // The agent is connected to one proxy, so that dials through the other one take a hop.
    let sections =
        agent(&proxies, &echo.rule()).replace("[agent]\n", "[agent]\nconnection_count = 1\n");
    nodes.push(Reloading::start(&old, Kind::Agent, "a1", &sections, &[])?);
    let mut connections = Vec::new();
    for tcp in &ports {
        connections.push(EchoConnection::connect(*tcp).await?);
    }

    let (is_running, request_count) =
        (Arc::new(AtomicBool::new(true)), Arc::new(AtomicU64::new(0)));
    let mut users = JoinSet::new();
    for tcp in ports.clone() {
        let (is_running, request_count) = (is_running.clone(), request_count.clone());
        users.spawn(async move {
            while is_running.load(Ordering::Relaxed) {
                services::echoes(tcp, b"a request").await?;
                request_count.fetch_add(1, Ordering::Relaxed);
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
            Ok::<_, anyhow::Error>(())
        });
    }
    let some_requests = || async {
        let before = request_count.load(Ordering::Relaxed);
        probe::until("requests continue", || {
            request_count.load(Ordering::Relaxed) > before + 20
        })
        .await
    };

    let both = format!("{}{}", old.authority().ca_pem(), new.authority().ca_pem());
    for node in &mut nodes {
        node.replace_file("ca.pem", &both)?;
        node.process
            .wait_for_log("reloaded the config: changed: tls.ca")?;
    }
    some_requests().await?;
    for node in &mut nodes {
        let [cert, key] = node.renewed(&new, 7)?;
        node.replace_file("node.pem", &cert)?;
        node.replace_file("node.key", &key)?;
        node.process
            .wait_for_log("reloaded the config: changed: tls.cert")?;
    }
    some_requests().await?;
    for node in &mut nodes {
        node.replace_file("ca.pem", new.authority().ca_pem())?;
        probe::until("the old authority is removed", || {
            node.process.log().matches("changed: tls.ca").count() == 2
        })
        .await?;
    }
    some_requests().await?;
    is_running.store(false, Ordering::Relaxed);
    while let Some(user) = users.join_next().await {
        user?.context("a request failed")?;
    }
    for connection in &mut connections {
        connection.check().await?;
    }

    // A certificate from the old authority is no longer accepted.
    let request = Request::new(Kind::Agent, "late".parse()?, Validity::days(7)?);
    let old_credentials = old.authority().issue(&request)?;
    let old_credentials = Credentials::from_pem(
        both.as_bytes(),
        old_credentials.cert_pem.as_bytes(),
        old_credentials.key_pem.as_bytes(),
    )?;
    // The client's handshake ends before the proxy has checked the certificate.
    if let Ok(untrusted) = quic::connect(proxies[0], &old_credentials, ALPN_AGENT).await {
        tokio::time::timeout(probe::PATIENCE, untrusted.connection.closed()).await?;
    }
    let refused = r#"mesh_proxy_handshakes_refused_total{reason="unknown_authority"}"#;
    nodes[0].wait_for_metric(refused, 1.0).await?;
    let newcomer = agent(&proxies, &echo.rule());
    let mut a2 = Reloading::start(&new, Kind::Agent, "a2", &newcomer, &[])?;
    a2.process.wait_for_log("connected to a proxy")?;
    a2.stop()?;
    drop(connections);
    while let Some(node) = nodes.pop() {
        node.stop()?;
    }
    Ok(())
}
