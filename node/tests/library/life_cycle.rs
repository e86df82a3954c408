//! A program starts a node, changes it and stops it through shared handles.

use std::fs;
use std::time::Duration;

use anyhow::Result;
use certs::Kind;
use mesh_config::testing::Files;
use mesh_tunnel::agent::ConnectionState;
use mesh_tunnel::app::{self, Bound, Parts};
use mesh_tunnel::config::{self, AgentConfig};
use mesh_tunnel::hooks::Hooks;
use mesh_tunnel::metrics::{Registry, encode};
use mesh_tunnel::proto::Reason;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::timeout;

use super::support::{Cluster, PATIENCE, agent, dialer, echoes, proxy, start, until};

#[tokio::test]
async fn settings_from_code_are_checked_at_the_start_and_at_each_change() -> Result<()> {
    let cluster = Cluster::new()?;
    let mut config = cluster.proxy_config("p1")?;
    let node = start(config.clone(), &Hooks::default()).await?;
    config.common.quic.keepalive = Duration::ZERO;
    let error = start(config, &Hooks::default()).await.unwrap_err();
    assert!(error.to_string().contains("quic.keepalive"), "{error}");

    let changed = node.update(|settings| {
        settings.edit_config(|config| config.common_mut().drain_deadline = Duration::MAX);
        Ok(())
    });
    assert!(
        changed
            .unwrap_err()
            .to_string()
            .contains("proxy.drain_deadline")
    );
    assert_eq!(node.shutdown().await, 0);
    Ok(())
}

#[tokio::test]
async fn any_clone_stops_the_node_and_frees_its_port_and_its_registry() -> Result<()> {
    let mut cluster = Cluster::new()?;
    let registry = Registry::new();
    let mut parts = Parts::current();
    parts.registry = Some(registry.clone());
    let mut config = cluster.proxy_config("p1")?;
    let node = app::start(config.clone().into(), parts.clone()).await?;
    let connected = cluster.agent("a1", &node).await?;
    let old_dialer = dialer(&node, "a1", "alice").await?;
    let text = encode(&registry)?;
    assert!(
        text.contains("\nmesh_build_info") && !text.contains("\nprocess_"),
        "{text}"
    );
    let second = app::start(cluster.proxy_config("p2")?.into(), parts.clone()).await;
    assert!(second.unwrap_err().to_string().contains("another node"));

    let clone = node.clone();
    let is_stopped = async |node: &Bound| {
        node.shutdown().await;
        proxy(node).wait_for("a1").await.is_err() && !node.is_ready()
    };
    assert_eq!(
        tokio::join!(is_stopped(&clone), is_stopped(&node)),
        (true, true)
    );
    assert_eq!(encode(&registry)?, "");
    assert!(node.update(|_| Ok(())).is_err());
    let error = old_dialer.dial("service:echo").await.unwrap_err();
    assert_eq!(error.reason, Reason::Draining);

    config.common.quic.listen = proxy(&node).quic_addr();
    let restarted = app::start(config.into(), parts).await?;
    // A clone of the proxy keeps it running.
    let kept = proxy(&restarted).clone();
    drop(restarted);
    timeout(PATIENCE, kept.wait_for("a1")).await??;
    assert!(echoes(&mut kept.dialer("a1")?.dial("service:echo").await?).await);
    connected.clone().shutdown().await;
    assert_eq!(agent(&connected).status(), ConnectionState::Stopped);
    Ok(())
}

#[tokio::test]
async fn a_shutdown_during_a_handshake_frees_the_port() -> Result<()> {
    let mut cluster = Cluster::new()?;
    let node = start(cluster.proxy_config("p1")?, &Hooks::default()).await?;
    let address = proxy(&node).quic_addr();
    // The agent's packets reach the proxy through this socket, which drops the answers.
    let relay = UdpSocket::bind("127.0.0.1:0").await?;
    let proxies = vec![relay.local_addr()?.to_string()];
    let config = AgentConfig::new(cluster.identity(Kind::Agent, "a1")?, proxies);
    let _agent = cluster.agent_with(config, &Hooks::default()).await?;
    let mut packet = vec![0; 1 << 16];
    loop {
        let (length, from) = timeout(PATIENCE, relay.recv_from(&mut packet)).await??;
        if from == address {
            break;
        }
        relay.send_to(&packet[..length], address).await?;
    }

    node.shutdown().await;
    std::net::UdpSocket::bind(address)?;
    Ok(())
}

#[tokio::test]
async fn an_early_dial_waits_for_the_listener_and_shutdown_delivers_all() -> Result<()> {
    let cluster = Cluster::new()?;
    let node = start(cluster.proxy_config("p1")?, &Hooks::default()).await?;
    let parts = Parts::current();
    let mut listener = parts.listen("log")?;
    let sink = app::start(cluster.agent_config("a1", &node)?.into(), parts).await?;
    let dialer = dialer(&node, "a1", "alice").await?;
    for _ in 0..50 {
        let mut stream = dialer.dial("service:log").await?;
        stream.write_all(b"whole").await?;
        stream.shutdown().await?;
    }
    for _ in 0..50 {
        let mut text = String::new();
        listener
            .accept()
            .await
            .unwrap()
            .0
            .read_to_string(&mut text)
            .await?;
        assert_eq!(text, "whole");
    }
    drop(sink);
    assert!(timeout(PATIENCE, listener.accept()).await?.is_none());
    Ok(())
}

#[tokio::test]
async fn an_agent_tells_why_it_is_not_connected() -> Result<()> {
    let cluster = Cluster::new()?;
    let server = tokio::net::TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}/connect", server.local_addr()?);
    let _server = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(
        axum::serve(server, axum::Router::new()).into_future(),
    ));
    let config = AgentConfig::new(cluster.identity(Kind::Agent, "a1")?, vec![url]);
    let node = app::start(config.into(), Parts::current()).await?;
    assert_eq!(agent(&node).status(), ConnectionState::Connecting);
    until(|| matches!(agent(&node).status(), ConnectionState::Unreachable(why) if why.contains("404"))).await?;
    let dialer = agent(&node).dialer("a2")?;
    assert_eq!(
        dialer.dial("service:web").await.unwrap_err().reason,
        Reason::NoAgent
    );
    let impostor = dialer.on_behalf_of("user:alice".parse()?);
    assert_eq!(
        impostor.dial("service:web").await.unwrap_err().reason,
        Reason::NotAllowed
    );
    Ok(())
}

/// An agent, because a proxy also keeps each entry in the list of its cluster.
#[tokio::test]
async fn only_a_later_load_lifts_a_denial_and_only_one_of_the_file() -> Result<()> {
    let files = Files::new();
    let mut sources = files.sources("agent", "agent.proxies = '127.0.0.1:9'", &[]);
    let deny = sources.file.as_ref().unwrap().with_file_name("deny");
    sources
        .set
        .push(("tls.deny".into(), deny.display().to_string()));
    fs::write(&deny, "")?;
    let oldest = config::load(&sources)?.into_settings();
    let node = app::start(oldest.clone(), Parts::current()).await?;
    let denied = || {
        node.settings()
            .0
            .deny
            .to_text()
            .replace("spiffe://example.com/user/", "")
    };

    node.update(|settings| Ok(settings.deny("user:by-code").map(drop)?))?;
    node.apply(oldest.clone())?;
    fs::write(&deny, "user:by-file\n")?;
    node.reload(&sources)?;
    let error = node.apply(oldest).unwrap_err();
    assert!(error.to_string().contains("loaded again"), "{error}");
    assert_eq!(denied(), "by-code\nby-file\n");

    fs::write(&deny, "user:by-typo\nnonsense\n")?;
    assert!(node.reload(&sources).is_err());
    node.update(|_| Ok(()))?;
    assert_eq!(denied(), "by-code\nby-file\nby-typo\n");

    fs::write(&deny, "")?;
    node.reload(&sources)?;
    assert_eq!(denied(), "by-code\n");
    Ok(())
}

#[tokio::test]
async fn a_removed_token_ends_despite_a_config_error_and_an_older_copy() -> Result<()> {
    const TOKENS: [&str; 2] = [
        "kept-0123456789abcdef0123456789",
        "gone-0123456789abcdef0123456789",
    ];
    let files = Files::new();
    let text = "quic.listen = '127.0.0.1:0'\nadmin = { listen = '127.0.0.1:0', auth.tokens_file = 'tokens' }";
    let sources = files.sources("proxy", text, &[]);
    let config_file = sources.file.clone().unwrap();
    let tokens = config_file.with_file_name("tokens");
    let kept = format!("kept:{}\n", TOKENS[0]);
    fs::write(&tokens, format!("{kept}gone:{}\n", TOKENS[1]))?;
    let oldest = config::load(&sources)?.into_settings();
    let node = app::start(oldest.clone(), Parts::current()).await?;
    let statuses = async || -> Result<Vec<String>> {
        let mut statuses = Vec::new();
        for token in TOKENS {
            let mut stream = TcpStream::connect(node.admin_addr().unwrap()).await?;
            let request = format!(
                "GET /api/v1/status HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n"
            );
            stream.write_all(request.as_bytes()).await?;
            let mut line = [0; 12];
            stream.read_exact(&mut line).await?;
            statuses.push(str::from_utf8(&line[9..])?.to_owned());
        }
        Ok(statuses)
    };
    assert_eq!(statuses().await?, ["200", "200"]);

    fs::write(&tokens, kept)?;
    fs::write(&config_file, "typo")?;
    node.reject(config::load(&sources).unwrap_err());
    assert_eq!(statuses().await?, ["200", "401"]);
    assert!(node.apply(oldest).is_err());
    node.update(|_| Ok(()))?;
    assert_eq!(statuses().await?, ["200", "401"]);
    Ok(())
}
