//! A program loads a config file, and starts or reloads a node without the loaded extensions.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use certs::{Credentials, Inspection, Kind};
use mesh_tests::Result;
use mesh_tests::binary::free_port;
use mesh_tests::pki::Pki;
use node::app;
use node::config::{self, Extensions, NodeConfig, Sources};
use node::user::{UserClient, UserConfig, UserParts};

/// Loads the config of a proxy that denies the certificate of `denied`.
fn load(dir: &Path, quic: SocketAddr, denied: &Credentials) -> Result<NodeConfig> {
    let serial = Inspection::from_der(&denied.chain()[0])?.serial;
    fs::write(dir.join("denied.txt"), format!("serial {serial}\n"))?;
    let text = format!(
        "role = \"proxy\"\n[tls]\nca = \"ca.pem\"\ncert = \"p1.pem\"\nkey = \"p1.key\"\ndeny = \"denied.txt\"\n\
         [quic]\nlisten = \"{quic}\"\nwebsocket_listen = \"off\"\n[proxy]\ndrain_notice = \"0s\"\n"
    );
    fs::write(dir.join("p1.toml"), text)?;
    let sources = Sources {
        file: Some(dir.join("p1.toml")),
        ..Sources::default()
    };
    Ok(config::load(&sources)?.config)
}

async fn is_accepted(quic: SocketAddr, user: &Arc<Credentials>) -> Result<bool> {
    let config = UserConfig::new(user.clone(), vec![quic.to_string()]);
    let client = UserClient::start(config, UserParts::default())?;
    let connected = client.connected().await;
    client.shutdown().await;
    Ok(connected.is_ok())
}

#[tokio::test]
async fn a_loaded_config_keeps_its_restrictions_without_its_extensions() -> Result {
    let (pki, dir) = (Pki::new("test.example.com")?, tempfile::tempdir()?);
    pki.write(dir.path(), Kind::Proxy, "p1")?;
    let first = pki.issue(Kind::User, "alice")?;
    let second = pki.issue(Kind::User, "alice")?;

    let quic = free_port()?;
    let mut bound = app::build(load(dir.path(), quic, &first)?).await?;
    ensure!(!is_accepted(quic, &first).await? && is_accepted(quic, &second).await?);
    ensure!(tokio::net::TcpStream::connect(quic).await.is_err());
    bound.reload(Ok(load(dir.path(), quic, &second)?))?;
    ensure!(is_accepted(quic, &first).await? && !is_accepted(quic, &second).await?);
    bound.shutdown().await;

    let quic = free_port()?;
    let config = match load(dir.path(), quic, &first)? {
        NodeConfig::Proxy(config) => Some(*config),
        NodeConfig::Agent(_) => None,
    };
    let (config, parts) = (config.context("no proxy")?, node::proxy::ProxyParts::new());
    let proxy = node::Proxy::start_extended(config, Extensions::default(), parts).await?;
    ensure!(!is_accepted(quic, &first).await?);
    proxy.shutdown().await;
    Ok(())
}
