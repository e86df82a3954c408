//! Sites whose TLS ends at the service.

use std::sync::Arc;

use mesh_harness::Result;
use mesh_harness::ports::free_port;
use mesh_harness::programs::{Daemon, command};
use mesh_harness::services::{Service, pattern};

use super::{PASSTHROUGH, assert_reset, exchange, presents, wait_for_metric};
use crate::sites::support::{Websites, ingress, site};

fn client_hello(name: &str) -> Result<Vec<u8>> {
    let config = Arc::new(certs::unauthenticated_client_config()?);
    let mut hello = Vec::new();
    rustls::ClientConnection::new(config, format!("{name}.example.localhost").try_into()?)?
        .write_tls(&mut hello)?;
    Ok(hello)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn passthrough_does_not_decrypt_tls() -> Result {
    let (vault, echo) = (free_port()?, Service::echo().await?);
    let mesh = Websites::serving(&[
        site("vault", vault, PASSTHROUGH),
        site("echo", echo.addr, PASSTHROUGH),
    ])?;
    mesh.certificate("vault", "vault.example.localhost")?;
    let mut openssl = command("openssl")?;
    openssl
        .args([
            "s_server",
            "-www",
            "-cert",
            "vault.pem",
            "-key",
            "vault.key",
            "-accept",
        ])
        .arg(vault.to_string())
        .current_dir(mesh.dir());
    let _vault = Daemon::start(openssl, vault)?;
    mesh.curl(&mesh.https("vault", "/"), &["--cacert", "vault.pem"])?
        .expect(200);
    presents(
        &mesh,
        mesh.secure,
        &["-servername", "other.example.localhost"],
        "web",
    )?;

    let bytes = [client_hello("echo")?, pattern(0, 40_000)].concat();
    for port in [mesh.plain, mesh.secure] {
        presents(
            &mesh,
            port,
            &["-servername", "vault.example.localhost"],
            "vault",
        )?;
        assert_eq!(
            exchange(port, &[&bytes[..3], &bytes[3..90], &bytes[90..]])?,
            bytes
        );
    }
    wait_for_metric(
        &mesh,
        "mesh_ingress_requests_total{code=\"ok\",kind=\"sites\"}",
        Some(5.0),
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_passthrough_sites_receive_tls() -> Result {
    let (mut mesh, echo, redirect) = (Websites::new()?, Service::echo().await?, free_port()?);
    mesh.start(&[
        ingress(mesh.plain, ""),
        ingress(redirect, "redirect = true"),
        site("shop", echo.addr, ""),
        site("*.apps", echo.addr, PASSTHROUGH).replace("'a1'", "'{}'"),
    ])?;
    for name in ["shop", "unknown", "x.a1.apps"] {
        assert_reset(mesh.plain, &client_hello(name)?);
    }
    let hello = client_hello("a1.apps")?;
    assert_reset(redirect, &hello);
    assert_reset(mesh.plain, &hello[..hello.len() - 1]);
    assert_eq!(exchange(mesh.plain, &[&hello])?, hello);
    assert_eq!(echo.accepted(), 1);
    Ok(())
}
