//! What an ingress does before HTTP: PROXY headers, certificates by name, passthrough, and nodes on its port.

mod certificates;
mod http_target;
mod passthrough;
mod proxy_protocol;

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpStream};

use anyhow::ensure;
use mesh_harness::probe::{self, PATIENCE};
use mesh_harness::programs::{command, run};
use mesh_harness::{Result, binary, web};

use super::support::{TLS, TOKEN, TOKEN_AUTH, Websites, ingress, site};

const PASSTHROUGH: &str = "scheme = 'passthrough'\nopen = true";

/// Sends `segments`, closes the sending side, and returns the whole answer.
fn exchange(server: SocketAddr, segments: &[&[u8]]) -> io::Result<Vec<u8>> {
    let mut stream = TcpStream::connect(server)?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(PATIENCE))?;
    for segment in segments {
        stream.write_all(segment)?;
    }
    // After a reset this fails, and the read reports the cause.
    let _ = stream.shutdown(Shutdown::Write);
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer)?;
    Ok(answer)
}

#[track_caller]
fn assert_reset(server: SocketAddr, bytes: &[u8]) {
    let answer = exchange(server, &[bytes]).map_err(|error| error.kind());
    assert_eq!(answer, Err(io::ErrorKind::ConnectionReset));
}

/// Checks that `openssl s_client` receives the certificate in `FILE.pem`.
fn presents(mesh: &Websites, server: SocketAddr, args: &[&str], file: &str) -> Result {
    let mut openssl = command("openssl")?;
    let output = run(openssl
        .args(["s_client", "-connect", &server.to_string()])
        .args(args))?
    .text();
    let expected = std::fs::read_to_string(mesh.dir().join(format!("{file}.pem")))?;
    ensure!(
        output.contains(&expected),
        "{args:?} did not get {file}.pem: {output}"
    );
    Ok(())
}

async fn wait_for_metric(mesh: &Websites, series: &str, expected: Option<f64>) -> Result {
    probe::eventually(series, || async {
        let value = binary::metrics(mesh.metrics).await?.get(series).ok();
        ensure!(value == expected, "{value:?}, not {expected:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_and_agents_share_one_port() -> Result {
    let (mut mesh, target) = (Websites::new()?, web::start().await?);
    mesh.secure = mesh.quic;
    // Agents send no token, are more than `connections_max`, and must not reach the site `*`.
    mesh.start_proxy(
        &[
            ingress(
                mesh.secure,
                &format!("{TLS}\n{TOKEN_AUTH}\nconnections_max = 2"),
            ),
            site("shop", target.addr, ""),
            format!(
                "[[site]]\nname = '*'\nagent = 'a1'\ntarget = '{}'\n{PASSTHROUGH}",
                target.addr
            ),
        ]
        .concat(),
    )?;
    for name in ["a1", "a2", "a3"] {
        mesh.start_agent(name, "[quic]\ntransport = 'websocket'")?;
    }
    wait_for_metric(
        &mesh,
        "mesh_transport_connections{transport=\"websocket\"}",
        Some(3.0),
    )
    .await?;
    let url = mesh.https("shop", "/mesh-transport");
    mesh.curl(&url, &[])?.expect(401);
    assert_eq!(
        mesh.curl(&url, &["--oauth2-bearer", TOKEN])?.echoed()["path"],
        "/mesh-transport"
    );

    // TLS for an advertised name ends at the ingress, too.
    let by_name = || presents(&mesh, mesh.secure, &["-servername", "localhost"], "web");
    assert!(by_name().is_err());
    let config = std::fs::read_to_string(mesh.dir().join("proxy-1.toml"))?;
    let advertise = format!("[quic]\nadvertise = ['localhost:{}']", mesh.quic.port());
    mesh.write("proxy-1.toml", &config.replace("[quic]", &advertise))?;
    mesh.nodes[0].signal("HUP")?;
    probe::eventually("the name is advertised", || async { by_name() }).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn series_are_removed_with_their_site() -> Result {
    let (mut mesh, target) = (Websites::new()?, web::start().await?);
    mesh.write("conf.d/old.toml", &site("old", target.addr, ""))?;
    mesh.start(&[ingress(mesh.plain, ""), site("kept", target.addr, "")])?;
    let series = |name| {
        format!("mesh_site_requests_total{{code=\"2xx\",site=\"{name}.example.localhost/\"}}")
    };
    for name in ["old", "kept"] {
        mesh.curl(&mesh.http(name, "/"), &[])?.expect(200);
        wait_for_metric(&mesh, &series(name), Some(1.0)).await?;
    }
    mesh.write("conf.d/old.toml", &site("new", target.addr, ""))?;
    mesh.nodes[0].signal("HUP")?;
    for (name, expected) in [("old", None), ("new", Some(0.0)), ("kept", Some(1.0))] {
        wait_for_metric(&mesh, &series(name), expected).await?;
    }
    Ok(())
}
