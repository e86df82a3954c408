//! Raw requests, and targets that record them.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context as _, bail};
use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt as _, Full};
use hyper_util::rt::TokioIo;
use mesh_harness::Result;
use mesh_harness::fleet::{Pair, http_ingress};
use mesh_harness::http::Answer;
use mesh_harness::services::Service;
use node::config::IngressConfig;
use parking_lot::Mutex;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

/// Starts a proxy with this ingress, and an agent that may dial any port of this host.
pub(crate) async fn pair_with(ingress: IngressConfig) -> Result<Pair> {
    Pair::start(&["127.0.0.1:*".into()], vec![ingress]).await
}

/// Like [`pair_with`], with a plain HTTP ingress. Also returns the ingress' address.
pub(crate) async fn pair() -> Result<(Pair, SocketAddr)> {
    let pair = pair_with(http_ingress()).await?;
    let ingress = pair.proxy.ingress(0)?;
    Ok((pair, ingress))
}

/// Returns the path at the ingress for `path` at a target.
pub(crate) fn path(target: SocketAddr, path: &str) -> String {
    format!("/client/a1/http/{target}{path}")
}

/// A target that records all bytes, and answers the first request of each connection.
pub(crate) struct Target {
    pub(crate) service: Service,
    received: Arc<Mutex<Vec<u8>>>,
}

impl Target {
    /// Starts a target that sends `answer`, and then reads until the client closes the connection.
    pub(crate) async fn start(answer: &'static [u8]) -> Result<Self> {
        let received: Arc<Mutex<Vec<u8>>> = Arc::default();
        let recorded = received.clone();
        let service = Service::start(move |mut stream, _| {
            let recorded = recorded.clone();
            async move {
                let (mut before, mut answered) = (Vec::new(), false);
                let mut buffer = [0; 4096];
                loop {
                    let read = stream.read(&mut buffer).await?;
                    if read == 0 {
                        return Ok(());
                    }
                    recorded.lock().extend_from_slice(&buffer[..read]);
                    before.extend_from_slice(&buffer[..read]);
                    if !answered && before.windows(4).any(|end| end == b"\r\n\r\n") {
                        answered = true;
                        stream.write_all(answer).await?;
                    }
                }
            }
        })
        .await?;
        Ok(Self { service, received })
    }

    /// Returns the bytes that the target has read on all connections.
    pub(crate) fn received(&self) -> String {
        let received = self.received.lock();
        String::from_utf8_lossy(&received).into_owned()
    }
}

/// Reads until the received bytes contain `text`.
pub(crate) async fn read_until(stream: &mut TcpStream, text: &str) -> Result<String> {
    let mut read = Vec::new();
    while !String::from_utf8_lossy(&read).contains(text) {
        let mut buffer = [0; 4096];
        match stream
            .read(&mut buffer)
            .await
            .with_context(|| format!("before `{text}`"))?
        {
            0 => bail!(
                "the end before `{text}`: {}",
                String::from_utf8_lossy(&read)
            ),
            length => read.extend_from_slice(&buffer[..length]),
        }
    }
    Ok(String::from_utf8_lossy(&read).into_owned())
}

/// Opens a connection and sends bytes.
pub(crate) async fn begin(server: SocketAddr, bytes: &[u8]) -> Result<TcpStream> {
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(bytes).await?;
    Ok(stream)
}

/// Sends a GET request over TLS.
pub(crate) async fn get_over_tls(
    server: SocketAddr,
    tls: rustls::ClientConfig,
    path: &str,
) -> Result<Answer> {
    let stream = TcpStream::connect(server).await?;
    let name = ServerName::IpAddress(server.ip().into());
    let stream = TlsConnector::from(Arc::new(tls))
        .connect(name, stream)
        .await?;
    let (mut sender, connection) =
        hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
    let request = Request::get(path)
        .header(http::header::HOST, server.to_string())
        .body(Full::<Bytes>::default())?;
    let exchange = async {
        let (head, body) = sender.send_request(request).await?.into_parts();
        let body = body.collect().await?.to_bytes();
        Ok(Answer {
            status: head.status.as_u16(),
            headers: head.headers,
            body,
        })
    };
    let mut connection = std::pin::pin!(connection);
    tokio::select! {
        answer = exchange => answer,
        ended = &mut connection => {
            ended?;
            bail!("the connection ended without an answer")
        }
    }
}
