//! An intermediary that terminates the outer TLS, records all messages, and corrupts some.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use anyhow::{Context as _, ensure};
use futures_util::{StreamExt as _, TryStreamExt as _};
use mesh_harness::curl::{curled, upload};
use mesh_harness::pki::Pki;
use mesh_harness::services::{Service, pattern};
use mesh_harness::{Result, hostile, web};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::Role;

use super::support::{Ports, WEBSOCKET_ONLY, WebCluster, connect, start};

const BYTES: u64 = 2 << 20;

/// The traffic in one direction.
#[derive(Default)]
struct Recording {
    head: String,
    bytes: Vec<u8>,
    messages: usize,
    corrupted: usize,
}

impl Recording {
    /// Records a message, and flips a bit in every tenth one.
    fn inspect(&mut self, message: Message) -> Message {
        let Message::Binary(bytes) = message else {
            return message;
        };
        let mut bytes = bytes.to_vec();
        self.bytes.extend(&bytes);
        self.messages += 1;
        if self.messages.is_multiple_of(10) {
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            self.corrupted += 1;
        }
        Message::binary(bytes)
    }

    fn contains(&self, bytes: &[u8]) -> bool {
        self.bytes
            .windows(bytes.len())
            .any(|window| window == bytes)
    }
}

async fn copy_head(
    from: &mut (impl AsyncRead + Unpin),
    to: &mut (impl AsyncWrite + Unpin),
) -> Result<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(from.read_u8().await?);
    }
    to.write_all(&head).await?;
    to.flush().await?;
    Ok(String::from_utf8(head)?.to_lowercase())
}

/// Offers the agent only TLS 1.2, with a certificate of another authority for another name.
async fn intercept(
    agent: TcpStream,
    proxy: SocketAddr,
    recordings: Arc<[Mutex<Recording>; 2]>,
) -> Result {
    let certificate = Pki::new("inspection.test")?.mint_server(&[], &["inspection.test"])?;
    let server = rustls::ServerConfig::builder_with_provider(certs::provider())
        .with_protocol_versions(&[&rustls::version::TLS12])?
        .with_no_client_auth()
        .with_cert_resolver(certificate);
    let mut agent = TlsAcceptor::from(Arc::new(server)).accept(agent).await?;
    let (client, _) = hostile::careless_tls(None, &[b"http/1.1"])?;
    let socket = TcpStream::connect(proxy).await?;
    let mut proxy = TlsConnector::from(Arc::new(client))
        .connect(proxy.ip().into(), socket)
        .await?;

    let [up, down] = &*recordings;
    copy_head(&mut agent, &mut proxy).await?;
    let head = copy_head(&mut proxy, &mut agent).await?;
    down.lock().unwrap().head = head;
    let (to_agent, from_agent) = WebSocketStream::from_raw_socket(agent, Role::Server, None)
        .await
        .split();
    let (to_proxy, from_proxy) = WebSocketStream::from_raw_socket(proxy, Role::Client, None)
        .await
        .split();
    tokio::try_join!(
        from_agent
            .map_ok(|message| up.lock().unwrap().inspect(message))
            .forward(to_proxy),
        from_proxy
            .map_ok(|message| down.lock().unwrap().inspect(message))
            .forward(to_agent),
    )?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tls_inspection_cannot_read_or_change_data() -> Result {
    const DEBUG: &str = "[log]\nlevel = \"debug\"";
    const SECRET: &str = "/a-confidential-path";
    let (cluster, ports, target) = (WebCluster::new()?, Ports::new()?, web::start().await?);
    let proxy = start(
        cluster.proxy("proxy-1", &ports.config(DEBUG))?,
        "proxy started",
    )?;
    let recordings = Arc::<[Mutex<Recording>; 2]>::default();
    let (shared, quic) = (recordings.clone(), ports.quic);
    let inspector = Service::start(move |socket, _| {
        let relay = Box::pin(intercept(socket, quic, shared.clone()));
        async { relay.await.map_err(std::io::Error::other) }
    })
    .await?;
    let agent = cluster.agent(
        "a1",
        &inspector.addr.to_string(),
        &format!("{WEBSOCKET_ONLY}{DEBUG}"),
    )?;
    let agent = connect(agent, "websocket")?;

    let echoed = curled(&["--fail", &ports.url("a1", target.addr, SECRET)])?;
    ensure!(echoed.contains(SECRET), "{echoed}");
    ports.download("a1", target.addr, BYTES)?;
    let (response, digest) = upload(&["-T", "-", &ports.url("a1", target.addr, "/sink")], BYTES)?;
    ensure!(response.text().contains(&digest), "{}", response.text());

    for recording in &*recordings {
        let recording = recording.lock().unwrap();
        assert!(recording.bytes.len() as u64 > BYTES && recording.corrupted >= 10);
        assert!(!recording.contains(SECRET.as_bytes()));
        assert!(!recording.contains(&pattern(100, 32)));
    }
    let head = recordings[1].lock().unwrap().head.clone();
    let token = head
        .lines()
        .find_map(|line| line.strip_prefix("mesh-connection: "));
    let token = token.context("no connection token")?;
    for log in [proxy.log(), agent.log()] {
        ensure!(!log.contains(token), "the token is logged: {log}");
    }
    Ok(())
}
