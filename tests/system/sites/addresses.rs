//! `allow_from` and `deny_from`. curl chooses its address with `--interface`.

use anyhow::ensure;
use mesh_harness::ports::free_port;
use mesh_harness::{Result, probe, web};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::support::{TLS, Websites, ingress, site, tcp_port};
use crate::streams::nginx::Nginx;

const OFFICE: &str = "allow_from = ['127.0.0.8/30', '192.0.2.0/24']";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_admitted_by_the_address_of_their_client() -> Result {
    let (web, mut mesh, by_path) = (web::start().await?, Websites::new()?, free_port()?);
    mesh.start(&[
        ingress(mesh.plain, "trusted_proxies = ['127.0.0.9']"),
        ingress(
            mesh.secure,
            &format!("{TLS}\nallow_from = ['127.0.0.1', '127.0.0.8']"),
        ),
        format!("[[ingress]]\nkind = 'http'\nlisten = '{by_path}'\n{OFFICE}\n"),
        site("shop", web.addr, "open = true"),
        site(
            "shop",
            web.addr,
            &format!("path = '/admin'\nopen = true\n{OFFICE}"),
        ),
        site("closed", web.addr, "open = true\nallow_from = []"),
    ])?;
    let (admin, by_path) = (
        mesh.http("shop", "/admin"),
        format!("http://{by_path}/client/a1/http/{}/", web.addr),
    );
    for (url, peer, claimed, status) in [
        (&admin, "127.0.0.8", "", 200),
        (&admin, "127.0.0.1", "192.0.2.1", 403),
        (&admin, "127.0.0.9", "192.0.2.1", 200),
        (&admin, "127.0.0.9", "192.0.2.1, 198.51.100.1", 403),
        (&admin, "127.0.0.9", "hidden", 403),
        (&mesh.http("shop", "/"), "127.0.0.1", "", 200),
        (&mesh.http("shop", "/%61dmin"), "127.0.0.1", "", 400),
        (&mesh.http("closed", "/"), "127.0.0.8", "", 403),
        (&mesh.https("shop", "/admin"), "127.0.0.8", "", 200),
        (&mesh.https("shop", "/admin"), "127.0.0.1", "", 403),
        (&mesh.https("shop", "/admin"), "127.0.0.10", "", 403),
        (&by_path, "127.0.0.8", "", 200),
        (&by_path, "127.0.0.1", "192.0.2.1", 403),
    ] {
        let reply = mesh.curl(
            url,
            &["--interface", peer, &format!("-HX-Forwarded-For:{claimed}")],
        )?;
        assert_eq!(reply.status, status, "{url} {peer} {claimed}");
        assert_eq!(
            reply.body.contains("allow_from"),
            status == 403,
            "{}",
            reply.body
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn connections_are_admitted_by_the_address_of_their_client() -> Result {
    let mut mesh = Websites::new()?;
    let dir = mesh.dir().display();
    let nginx = Nginx::start(
        " ssl",
        "",
        &format!("ssl_certificate {dir}/web.pem; ssl_certificate_key {dir}/web.key; return 200;"),
    )?;
    let (port, target) = (free_port()?, nginx.addr);
    let tcp = |more: &str| {
        tcp_port(port, "a1", target) + &format!("accept_proxy = ['127.0.0.9']\n{more}\n")
    };
    mesh.write("conf.d/tcp.toml", &tcp(OFFICE))?;
    mesh.start(&[
        ingress(mesh.secure, ""),
        site(
            "vault",
            target,
            &format!("scheme = 'passthrough'\n{OFFICE}"),
        ),
    ])?;
    let forwarded = format!("https://vault.example.localhost:{}/", port.port());
    let is_admitted = |url: &str, peer| mesh.curl(url, &["--interface", peer]).is_ok();
    for url in [&forwarded, &mesh.https("vault", "/")] {
        assert!(
            is_admitted(url, "127.0.0.8") && !is_admitted(url, "127.0.0.1"),
            "{url}"
        );
    }
    for (client, is_admitted) in [("192.0.2.1", true), ("198.51.100.1", false)] {
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.bind("127.0.0.9:0".parse()?)?;
        let mut stream = socket.connect(port).await?;
        let request = format!("PROXY TCP4 {client} 192.0.2.2 4711 443\r\nGET / HTTP/1.0\r\n\r\n");
        stream.write_all(request.as_bytes()).await?;
        assert_eq!(stream.read_u8().await.is_ok(), is_admitted, "{client}");
    }
    for (key, admitted, refused) in [
        ("allow_from", "127.0.0.1", "127.0.0.8"),
        ("deny_from", "127.0.0.8", "127.0.0.1"),
    ] {
        mesh.write("conf.d/tcp.toml", &tcp(&format!("{key} = ['127.0.0.1']")))?;
        probe::eventually("the new list applies", || async {
            ensure!(is_admitted(&forwarded, admitted) && !is_admitted(&forwarded, refused));
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_spelling_of_a_path_avoids_a_denial_or_a_rate() -> Result {
    let (web, mut mesh) = (web::start().await?, Websites::new()?);
    mesh.start(&[
        ingress(
            mesh.plain,
            "trusted_proxies = ['127.0.0.1']\ndeny_from = ['198.51.100.0/24']",
        ),
        site("shop", web.addr, ""),
        site(
            "shop",
            web.addr,
            &format!("path = '/admin'\n{OFFICE}\ndeny_from = ['192.0.2.7']"),
        ),
        site(
            "shop",
            web.addr,
            "path = '/login'\nclient_requests_per_second = 1",
        ),
    ])?;
    for (path, client, status) in [
        ("/", "198.51.100.1", 403),
        ("/", "::ffff:198.51.100.1", 403),
        ("/", "192.0.2.7", 200),
        ("/admin", "192.0.2.6", 200),
        ("/admin", "192.0.2.7", 403),
        ("/%61dmin", "192.0.2.7", 400),
        ("/login", "192.0.2.6", 200),
        ("/%6cogin", "192.0.2.6", 400),
    ] {
        let reply = mesh.curl(
            &mesh.http("shop", path),
            &[&format!("-HX-Forwarded-For:{client}")],
        )?;
        assert_eq!(reply.status, status, "{path} {client}");
        assert_eq!(reply.body.contains("deny_from"), status == 403);
    }
    probe::eventually("the rate is exceeded", || async {
        let reply = mesh.curl(&mesh.http("shop", "/login"), &[])?;
        ensure!(reply.status == 429 && reply.header("retry-after") == "1");
        Ok(())
    })
    .await
}
