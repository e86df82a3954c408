//! The final end of a user's certificate cuts its connections, with real processes.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::ensure;
use certs::{Credentials, Kind, format_utc};
use mesh_harness::binary::Process;
use mesh_harness::curl::curl;
use mesh_harness::hostile::{self, careless_tls};
use mesh_harness::ports::free_port;
use mesh_harness::services::Service;
use mesh_harness::wall_clock::MovableClock;
use mesh_harness::{Result, probe};
use node::clock::WallClock;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;

use super::support::{TLS, Websites, ingress, site, tcp_port};

const CLIENT_CA: &str = "auth = { client_ca = 'ca.pem' }";
const LIFETIME_SECS: i64 = 3600;
const HOST: &str = "app.example.localhost";

/// Starts a target whose responses begin with `~` and never end.
async fn endless_target() -> Result<Service> {
    Service::start(|stream, _| async move {
        let (mut stream, mut head) = (BufReader::new(stream), Vec::new());
        while !head.ends_with(b"\r\n\r\n") {
            head.push(stream.read_u8().await?);
        }
        let response = if head.starts_with(b"GET /upgrade") {
            "HTTP/1.1 101 Switching Protocols\r\nConnection: upgrade\r\nUpgrade: echo\r\n\r\n~"
        } else {
            "HTTP/1.1 200 OK\r\n\r\n~"
        };
        stream.write_all(response.as_bytes()).await?;
        std::future::pending().await
    })
    .await
}

async fn connect(
    address: SocketAddr,
    user: &Credentials,
    alpn: &[&[u8]],
) -> Result<TlsStream<TcpStream>> {
    let tls = careless_tls(Some(hostile::identity(user)?), alpn)?.0;
    let socket = TcpStream::connect(address).await?;
    let connector = TlsConnector::from(Arc::new(tls));
    Ok(connector.connect(HOST.try_into()?, socket).await?)
}

/// Runs `mesh forward` with the certificate in `FILE.pem`, and returns it with its local address.
fn forward(mesh: &Websites, file: &str, target: &str) -> Result<(Process, SocketAddr)> {
    let (local, quic) = (free_port()?, mesh.quic);
    let args = format!("forward --identity {file}.pem --proxy {quic} {local}:a1/{target}");
    let mut process = Process::start(mesh.dir(), &args.split(' ').collect::<Vec<_>>())?;
    process.wait_for_log(&local.to_string())?;
    Ok((process, local))
}

/// The open connections of a certificate with a final end.
struct Guest {
    until: i64,
    streams: Vec<Box<dyn AsyncRead + Unpin>>,
    http2: Process,
    forward: Process,
}

impl Guest {
    /// `workloads` leads to the agent's workload API with another certificate of the same user.
    async fn connect(mesh: &Websites, [target, tcp, workloads]: [SocketAddr; 3]) -> Result<Self> {
        let until = WallClock::system().unix_time() + LIFETIME_SECS;
        let issued = mesh.fleet.pki.issue_until(Kind::User, "alice", until)?;
        mesh.write("guest.pem", &issued.cert_pem)?;
        mesh.write("guest.key", &issued.key_pem)?;
        let user = mesh.fleet.pki.credentials(&issued)?;

        let mut streams: Vec<Box<dyn AsyncRead + Unpin>> = Vec::new();
        let upgrade = "GET /upgrade HTTP/1.1\r\nConnection: upgrade\r\nUpgrade: echo";
        for (address, request) in [
            (tcp, "GET / HTTP/1.1"),
            (mesh.secure, "GET / HTTP/1.0"),
            (mesh.secure, "GET / HTTP/1.1"),
            (mesh.secure, upgrade),
        ] {
            let mut stream = connect(address, &user, &[]).await?;
            let request = format!("{request}\r\nHost: {HOST}\r\n\r\n");
            stream.write_all(request.as_bytes()).await?;
            while stream.read_u8().await? != b'~' {}
            streams.push(Box::new(stream));
        }
        streams.push(Box::new(
            connect(workloads, &user, &[b"mesh-workloads/1"]).await?,
        ));

        let args = "--http2 --ipv4 --no-buffer --include --cacert web.pem --cert guest.pem --key guest.key";
        let mut command = curl(args.split(' '))?;
        command.arg(mesh.https("app", "/")).current_dir(mesh.dir());
        let mut http2 = Process::spawn(command)?;
        http2.wait_for_log("HTTP/2 200")?;

        let (forward, local) = forward(mesh, "guest", &target.to_string())?;
        let mut stream = TcpStream::connect(local).await?;
        stream.write_all(b"GET / HTTP/1.1\r\n\r\n").await?;
        while stream.read_u8().await? != b'~' {}
        streams.push(Box::new(stream));
        Ok(Self {
            until,
            streams,
            http2,
            forward,
        })
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_final_end_cuts_users_of_ingresses_forwards_and_workloads() -> Result {
    let clock = MovableClock::new()?;
    let (target, tcp) = (endless_target().await?, free_port()?);
    let mut mesh = Websites::new()?;
    mesh.fleet.issue(Kind::User, "alice")?;
    let secured = format!("{TLS}\n{CLIENT_CA}\n");
    let port = tcp_port(tcp, "a1", target.addr) + &secured;
    let sites = ingress(mesh.secure, &secured) + &site("app", target.addr, "");
    mesh.start_proxy(&(port + &sites))?;
    // The workload API waits this long for a request.
    let patient = "[quic]\nhandshake_timeout = '1m'\n";
    let workload = "[[workload]]\nname = 'web'\nwho = ['user:alice']\n";
    mesh.start_agent("a1", &[patient, workload].concat())?;
    let (_outer, workloads) = forward(&mesh, "alice", "service:workloads")?;

    let mut guest = Guest::connect(&mesh, [target.addr, tcp, workloads]).await?;
    clock.set_ahead(2 * LIFETIME_SECS)?;

    for (index, stream) in guest.streams.iter_mut().enumerate() {
        let read =
            tokio::time::timeout(probe::PATIENCE, stream.read_to_end(&mut Vec::new())).await?;
        let kind = read.map_err(|error| error.kind());
        ensure!(kind == Err(ErrorKind::ConnectionReset), "{index}: {kind:?}");
    }
    ensure!(!guest.http2.wait()?.success(), "{}", guest.http2.log());
    let reason = format!("final end (--until) at {}", format_utc(guest.until));
    guest.forward.wait_for_log(&reason)?;
    mesh.nodes[0].wait_for_logs(&reason, 6)?;
    mesh.nodes[1].wait_for_log(&reason)
}
