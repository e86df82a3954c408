//! The TLS server name selects the certificate of the ingress, and the authority of client certificates.

use certs::Kind;
use mesh_harness::pki::Pki;
use mesh_harness::processes::CLUSTER;
use mesh_harness::{Result, probe, web};

use super::{PASSTHROUGH, presents};
use crate::sites::support::{TLS, Websites, ingress, site};

#[tokio::test]
async fn the_server_name_selects_the_certificate() -> Result {
    let mut mesh = Websites::new()?;
    mesh.certificate("first", "first.localhost")?;
    mesh.certificate("shop", "Shop.example.localhost")?;
    let list = ["first", "web", "shop"]
        .map(|file| format!("{{ cert = '{file}.pem', key = '{file}.key' }}"));
    mesh.start_proxy(&ingress(
        mesh.secure,
        &format!("tls = [{}]", list.join(", ")),
    ))?;
    for (name, file) in [
        ("shop.example.localhost", "shop"),
        ("SHOP.example.localhost.", "shop"),
        ("blog.example.localhost", "web"),
        ("a.blog.example.localhost", "first"),
        ("example.localhost", "first"),
    ] {
        for version in ["-tls1_2", "-tls1_3"] {
            presents(&mesh, mesh.secure, &["-servername", name, version], file)?;
        }
    }
    presents(&mesh, mesh.secure, &["-noservername"], "first")?;

    mesh.certificate("shop", "new.localhost")?;
    mesh.nodes[0].signal("HUP")?;
    probe::eventually("the new certificate is used", || async {
        presents(
            &mesh,
            mesh.secure,
            &["-servername", "new.localhost"],
            "shop",
        )
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_site_has_its_own_client_authority() -> Result {
    const ALICE: &[&str] = &["--cert", "alice.pem", "--key", "alice.key"];
    const BOB: &[&str] = &["--cert", "other/bob.pem", "--key", "other/bob.key"];
    const ANONYMOUS: &[&str] = &[];
    let (mut mesh, target) = (Websites::new()?, web::start().await?);
    mesh.fleet.issue(Kind::User, "alice")?;
    std::fs::create_dir(mesh.dir().join("other"))?;
    Pki::new(CLUSTER)?.write(&mesh.dir().join("other"), Kind::User, "bob")?;
    mesh.start(&[
        ingress(
            mesh.secure,
            &format!("{TLS}\nauth = {{ client_ca = 'ca.pem' }}"),
        ),
        site("staff", target.addr, ""),
        site(
            "partners",
            target.addr,
            "auth = { client_ca = 'other/ca.pem' }",
        ),
        site("public", target.addr, "open = true"),
        site("vault", target.addr, PASSTHROUGH),
    ])?;
    // Without a status, the handshake fails.
    for (client, server_name, host, expected) in [
        (ALICE, "staff", "staff", Some(200)),
        (BOB, "partners", "partners", Some(200)),
        (ANONYMOUS, "public", "public", Some(200)),
        (BOB, "staff", "staff", None),
        (ALICE, "partners", "partners", None),
        (ANONYMOUS, "partners", "partners", None),
        (ANONYMOUS, "unknown", "staff", None),
        (ANONYMOUS, "public", "staff", Some(421)),
        (ANONYMOUS, "public", "vault", Some(421)),
        (BOB, "partners", "staff", Some(421)),
        (ALICE, "staff", "partners", Some(421)),
    ] {
        let host = format!("Host: {host}.example.localhost");
        for version in ["--http1.1", "--http2"] {
            let args = [client, &[version, "-H", &host]].concat();
            let reply = mesh.curl(&mesh.https(server_name, "/"), &args);
            assert_eq!(
                reply.as_ref().ok().map(|reply| reply.status),
                expected,
                "{server_name} {args:?}: {reply:?}"
            );
        }
    }
    Ok(())
}
