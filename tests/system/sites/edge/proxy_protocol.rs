//! PROXY headers from load balancers, and to targets.

use std::net::SocketAddr;

use mesh_harness::ports::free_port;
use mesh_harness::programs::{Daemon, command};
use mesh_harness::services::Service;
use mesh_harness::{Result, web};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

use super::{PASSTHROUGH, assert_reset, exchange, wait_for_metric};
use crate::sites::support::{TLS, Websites, ingress, site, tcp_port};

const ACCEPT: &str = "accept_proxy = ['127.0.0.1/32']";

/// An address outside of [`ACCEPT`].
const CLIENT: &str = "127.0.0.77";

const HEADER: &[u8] = b"PROXY TCP6 2001:db8::1 2001:db8::2 4711 443\r\n";

fn tcp(listen: SocketAddr, target: SocketAddr, more: &str) -> String {
    tcp_port(listen, "a1", target) + more + "\n"
}

/// Starts an HTTPS server that answers with the client's address and the server's port in the PROXY header.
fn nginx(mesh: &Websites, listen: SocketAddr) -> Result<Daemon> {
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|name| format!("{name}_temp_path {name};"))
        .concat();
    mesh.write("nginx.conf", &format!(
        "daemon off; master_process off; pid nginx.pid; events {{}} http {{ access_log off; {paths} server {{
         listen {listen} ssl proxy_protocol; ssl_certificate web.pem; ssl_certificate_key web.key;
         return 200 '$proxy_protocol_addr $proxy_protocol_server_port'; }} }}"
    ))?;
    let mut nginx = command("nginx")?;
    nginx
        .args(["-c", "nginx.conf", "-e", "stderr", "-p"])
        .arg(mesh.dir());
    Daemon::start(nginx, listen)
}

fn haproxy(mesh: &Websites, listen: SocketAddr, server: &str) -> Result<Daemon> {
    mesh.write(
        "haproxy.cfg",
        &format!(
            "global\n maxconn 16\nlisten front\n mode tcp\n bind {listen}\n server proxy {server}\n"
        ),
    )?;
    let mut haproxy = command("haproxy")?;
    haproxy
        .args(["-db", "-f", "haproxy.cfg"])
        .current_dir(mesh.dir());
    Daemon::start(haproxy, listen)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_headers_carry_the_client_address() -> Result {
    let (mut mesh, shop, vault) = (Websites::new()?, web::start().await?, free_port()?);
    let _nginx = nginx(&mesh, vault)?;
    mesh.start(&[
        tcp(mesh.plain, vault, &format!("{ACCEPT}\nsend_proxy = 'v1'")),
        ingress(mesh.secure, &format!("{TLS}\n{ACCEPT}")),
        site("vault", vault, &format!("{PASSTHROUGH}\nsend_proxy = 'v2'")),
        site("shop", shop.addr, ""),
    ])?;
    for option in ["send-proxy", "send-proxy-v2 proxy-v2-options crc32c"] {
        for server in [mesh.plain, mesh.secure] {
            let front = free_port()?;
            let _haproxy = haproxy(&mesh, front, &format!("{server} {option}"))?;
            let get = |name| {
                mesh.curl(
                    &format!("https://{name}.example.localhost:{}/", front.port()),
                    &["--interface", CLIENT],
                )
            };
            assert_eq!(get("vault")?.body, format!("{CLIENT} {}", front.port()));
            if server == mesh.secure {
                assert_eq!(
                    get("shop")?.echoed()["headers"]["x-forwarded-for"][0],
                    CLIENT
                );
            }
        }
    }
    wait_for_metric(
        &mesh,
        "mesh_ingress_proxy_headers_total{result=\"ok\"}",
        Some(6.0),
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unlisted_peers_cannot_claim_an_address() -> Result {
    let (mut mesh, port) = (Websites::new()?, free_port()?);
    let (shop, echo) = (web::start().await?, Service::echo().await?);
    mesh.start(&[
        tcp(
            port,
            echo.addr,
            "accept_proxy = ['127.0.0.2/32']\nsend_proxy = 'v1'",
        ),
        ingress(mesh.plain, ACCEPT),
        site("shop", shop.addr, ""),
    ])?;
    let url = mesh.http("shop", "/");
    mesh.curl(&url, &["--haproxy-protocol", "--interface", CLIENT])?
        .expect(400);
    assert_eq!(shop.accepted(), 0);
    mesh.curl(&url, &["--haproxy-protocol"])?.expect(200);
    mesh.curl(&url, &["--interface", CLIENT])?.expect(200);

    // The target gets the true header before the client sends anything. The client's own header is only data.
    let mut client = BufReader::new(tokio::net::TcpStream::connect(port).await?);
    let mut lines = String::new();
    client.read_line(&mut lines).await?;
    client.write_all(HEADER).await?;
    client.read_line(&mut lines).await?;
    let source = client.get_ref().local_addr()?.port();
    assert_eq!(
        lines,
        format!(
            "PROXY TCP4 127.0.0.1 127.0.0.1 {source} {}\r\n{}",
            port.port(),
            str::from_utf8(HEADER)?
        )
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn listed_peers_need_a_valid_header() -> Result {
    let (mut mesh, echo) = (Websites::new()?, Service::echo().await?);
    mesh.start(&[tcp(
        mesh.plain,
        echo.addr,
        &format!("{ACCEPT}\nsend_proxy = 'v1'"),
    )])?;
    // A health check is no failure.
    assert_eq!(exchange(mesh.plain, &[])?, b"");
    for bytes in ["GET / HTTP/1.1\r\n", "SSH-2.0", "PROXY TCP4 a b 1 2\r\n"] {
        assert_reset(mesh.plain, bytes.as_bytes());
    }
    assert_eq!(
        exchange(mesh.plain, &[HEADER, b"data"])?,
        [HEADER, b"data"].concat()
    );
    assert!(exchange(mesh.plain, &[b"PROXY UNKNOWN\r\n"])?.starts_with(b"PROXY TCP4 127.0.0.1 "));
    assert_eq!(echo.accepted(), 2);
    for (result, count) in [
        ("ok", 2.0),
        ("missing", 2.0),
        ("malformed", 1.0),
        ("timeout", 0.0),
    ] {
        let series = format!("mesh_ingress_proxy_headers_total{{result=\"{result}\"}}");
        wait_for_metric(&mesh, &series, Some(count)).await?;
    }
    mesh.nodes[0].wait_for_log(
        "connection from 127.0.0.1 has no PROXY header, it begins with \"GET / HT\": enable",
    )?;
    assert_eq!(
        mesh.nodes[0]
            .log()
            .matches("connection from 127.0.0.1")
            .count(),
        1
    );
    Ok(())
}
