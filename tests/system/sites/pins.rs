//! Targets with the certificates and ciphers of appliances, and `target_pins`.

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_harness::ports::free_port;
use mesh_harness::programs::{command, run};
use mesh_harness::services::Service;
use mesh_harness::{Result, probe};
use rustls::ServerConfig;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls_pki_types::pem::PemObject as _;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::TlsAcceptor;

use super::support::{Websites, ingress, site};
use crate::streams::nginx::Nginx;

const OTHER_PIN: &str = "sha256//47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=";
const P256: &str = "ec -pkeyopt ec_paramgen_curve:P-256";

/// Writes a certificate that expires at once and has no host name. Before OpenSSL 3.2, it has version 1. Returns its pin.
fn certificate(mesh: &Websites, file: &str, key: &str) -> Result<String> {
    let script = format!(
        "openssl req -new -newkey {key} -nodes -subj /O=Vendor -keyout {file}.key -out {file}.csr
         openssl x509 -req -in {file}.csr -signkey {file}.key -days 0 -out {file}.pem >&2
         openssl pkey -in {file}.key -pubout -outform der | openssl sha256 -binary | openssl base64"
    );
    let digest = run(command("sh")?
        .args(["-ec", &script])
        .current_dir(mesh.dir()))?
    .must()?;
    Ok(format!("sha256//{}", digest.text().trim()))
}

fn appliance(mesh: &Websites, file: &str, version: &str, ciphers: &str) -> Result<Nginx> {
    let dir = mesh.dir().display();
    let server = format!(
        "ssl_certificate {dir}/{file}.pem; ssl_certificate_key {dir}/{file}.key;
         ssl_protocols {version}; ssl_ciphers {ciphers}:@SECLEVEL=0; return 200;"
    );
    Nginx::start(" ssl", "", &server)
}

fn pinned(name: &str, target: SocketAddr, pins: &[&str]) -> String {
    site(
        name,
        target,
        &format!("scheme = 'https'\ntarget_pins = {pins:?}"),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pin_admits_only_its_key_at_its_site() -> Result {
    for (version, key) in [
        ("TLSv1.2", "rsa:2048"),
        ("TLSv1.2", P256),
        ("TLSv1.3", P256),
    ] {
        let (mut mesh, admin) = (Websites::new()?, free_port()?);
        let pin = certificate(&mesh, "box", key)?;
        let target = appliance(&mesh, "box", version, "HIGH")?;
        mesh.write(
            "conf.d/box.toml",
            &pinned("box", target.addr, &[OTHER_PIN, &pin]),
        )?;
        mesh.start(&[
            format!("[admin]\nlisten = '{admin}'\n"),
            ingress(mesh.plain, "upstream_ca = 'box.pem'"),
            pinned("other", target.addr, &[OTHER_PIN]),
            site("none", target.addr, "scheme = 'https'"),
        ])?;
        let url = mesh.http("box", "/");
        mesh.curl(&url, &[])?.expect(200);
        assert!(mesh.explain(admin, &[&url], 0)?.contains("pinned key"));
        for name in ["other", "none"] {
            let url = mesh.http(name, "/");
            let error = mesh.curl(&url, &[])?.expect(502).body;
            assert!(
                error.contains("target_pins") && !error.contains("add the"),
                "{error}"
            );
            let public = mesh.curl(&url, &["-HX-Forwarded-For: 192.0.2.1"])?;
            assert!(!public.expect(502).body.contains("TLS"));
            let steps = mesh.explain(admin, &[&url], 1)?;
            assert!(
                steps.contains(&format!("target_pins = [\"{pin}\"]")),
                "{steps}"
            );
        }

        mesh.write("conf.d/box.toml", &pinned("box", target.addr, &[OTHER_PIN]))?;
        probe::until("the pin is removed", || {
            mesh.curl(&url, &[]).unwrap();
            mesh.nodes[0].log().contains("reloaded the config: changed")
        })
        .await?;
        mesh.curl(&url, &[])?.expect(502);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pinned_certificate_needs_its_private_key() -> Result {
    for version in rustls::ALL_VERSIONS {
        let mut mesh = Websites::new()?;
        let pin = certificate(&mesh, "box", P256)?;
        let chain = vec![CertificateDer::from_pem_file(mesh.dir().join("box.pem"))?];
        certificate(&mesh, "other", P256)?;
        let key = PrivateKeyDer::from_pem_file(mesh.dir().join("other.key"))?;
        let key = certs::provider().key_provider.load_private_key(key)?;
        let config = ServerConfig::builder_with_provider(certs::provider())
            .with_protocol_versions(&[version])?
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(CertifiedKey::new(
                chain, key,
            ))));
        let acceptor = TlsAcceptor::from(Arc::new(config));
        let target = Service::start(move |stream, _| {
            let accepted = acceptor.accept(stream);
            async { accepted.await.map(drop) }
        })
        .await?;
        mesh.start(&[ingress(mesh.plain, ""), pinned("box", target.addr, &[&pin])])?;
        let error = mesh.curl(&mesh.http("box", "/"), &[])?.expect(502).body;
        assert!(error.contains("BadSignature"), "{error}");
    }
    Ok(())
}

#[test]
fn obsolete_tls_is_named() -> Result {
    for (key, version, ciphers, cause) in [
        ("rsa:2048", "TLSv1.2", "AES128-SHA", "has only obsolete"),
        (P256, "TLSv1", "HIGH", "has only obsolete"),
        ("rsa:1024", "TLSv1.2", "HIGH", "fewer than 2048 bits"),
    ] {
        let mut mesh = Websites::new()?;
        let pin = certificate(&mesh, "box", key)?;
        let target = appliance(&mesh, "box", version, ciphers)?;
        mesh.start(&[ingress(mesh.plain, ""), pinned("box", target.addr, &[&pin])])?;
        let error = mesh.curl(&mesh.http("box", "/"), &[])?.expect(502).body;
        assert!(
            error.contains(cause) && !error.contains("upstream_ca"),
            "{error}"
        );
    }
    Ok(())
}

#[test]
fn pins_that_check_nothing_are_rejected() -> Result {
    let (mesh, target) = (Websites::serving(&[])?, free_port()?);
    let valid = pinned("box", target, &[OTHER_PIN]);
    for table in [
        pinned("box", target, &[]),
        pinned("box", target, &["sha256//AAAA"]),
        valid.replace("https", "http"),
        valid.replace("https", "passthrough"),
    ] {
        assert!(mesh.config_errors(&table)?.contains("site[0].target_pins"));
    }
    Ok(())
}
