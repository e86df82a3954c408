//! A program loads a config file, and starts and reloads a node with its settings.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::ensure;
use certs::{Credentials, Inspection, Kind};
use mesh_harness::Result;
use mesh_harness::pki::Pki;
use mesh_harness::ports::free_port;
use node::app;
use node::config::{self, Loaded, Sources};
use node::user::{UserClient, UserConfig, UserParts};

/// Loads the config of a proxy that denies the certificate of `denied`.
fn load(dir: &Path, quic: SocketAddr, denied: &Credentials) -> Result<Loaded> {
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
    Ok(config::load(&sources)?)
}

async fn is_accepted(quic: SocketAddr, user: &Arc<Credentials>) -> Result<bool> {
    let config = UserConfig::new(user.clone(), vec![quic.to_string()]);
    let client = UserClient::start(config, UserParts::default())?;
    let connected = client.connected().await;
    client.shutdown().await;
    Ok(connected.is_ok())
}

#[tokio::test]
async fn settings_have_the_denials_of_the_file_and_of_the_program() -> Result {
    let (pki, dir) = (Pki::new("test.example.com")?, tempfile::tempdir()?);
    pki.write(dir.path(), Kind::Proxy, "p1")?;
    let first = pki.issue(Kind::User, "alice")?;
    let second = pki.issue(Kind::User, "alice")?;
    let bob = pki.issue(Kind::User, "bob")?;

    let quic = free_port()?;
    let mut settings = load(dir.path(), quic, &first)?.into_settings();
    settings.deny("user:bob")?;
    let bound = app::start(settings, app::Parts::current()).await?;
    ensure!(!is_accepted(quic, &first).await? && is_accepted(quic, &second).await?);
    ensure!(!is_accepted(quic, &bob).await?);
    let reloaded = bound.apply(load(dir.path(), quic, &second)?.into_settings())?;
    ensure!(reloaded.changed == ["tls.deny"], "{reloaded:?}");
    ensure!(!is_accepted(quic, &first).await? && !is_accepted(quic, &second).await?);
    ensure!(!is_accepted(quic, &bob).await?);
    bound.shutdown().await;
    Ok(())
}
