//! An HTTP/1.1 client without TLS, and raw requests that the client would not send.

use std::net::SocketAddr;

use bytes::Bytes;
use http::{HeaderMap, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use crate::Result;

/// A complete response.
#[derive(Debug, Clone)]
pub struct Answer {
    /// The status code.
    pub status: u16,
    /// The headers.
    pub headers: HeaderMap,
    /// The body.
    pub body: Bytes,
}

impl Answer {
    /// Returns the body as text.
    #[must_use]
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Returns the value of `X-Mesh-Error`; empty if there is none.
    #[must_use]
    pub fn mesh_error(&self) -> &str {
        self.headers
            .get("x-mesh-error")
            .and_then(|value| value.to_str().ok())
            .unwrap_or("")
    }
}

/// A connection to a server.
pub struct Client {
    sender: hyper::client::conn::http1::SendRequest<Full<Bytes>>,
    server: SocketAddr,
    _connection: JoinSet<()>,
}

impl Client {
    /// Connects to a server.
    ///
    /// # Errors
    /// If the connection fails.
    pub async fn connect(server: SocketAddr) -> Result<Self> {
        let stream = TcpStream::connect(server).await?;
        let (sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let mut tasks = JoinSet::new();
        tasks.spawn(async move {
            // If the connection fails, the request returns the error.
            let _ = connection.with_upgrades().await;
        });
        Ok(Self {
            sender,
            server,
            _connection: tasks,
        })
    }

    /// Sends a request, and adds `Host` if it is missing.
    ///
    /// # Errors
    /// If the connection fails before the head of the response.
    pub async fn send(&mut self, mut request: Request<Full<Bytes>>) -> Result<Response<Incoming>> {
        if !request.headers().contains_key(http::header::HOST) {
            let host = self.server.to_string().parse()?;
            request.headers_mut().insert(http::header::HOST, host);
        }
        self.sender.ready().await?;
        Ok(self.sender.send_request(request).await?)
    }

    /// Sends a request, and reads the complete response.
    ///
    /// # Errors
    /// If the connection fails before the end of the response.
    pub async fn ask(&mut self, request: Request<Full<Bytes>>) -> Result<Answer> {
        let response = self.send(request).await?;
        let (head, body) = response.into_parts();
        let body = body.collect().await?.to_bytes();
        Ok(Answer {
            status: head.status.as_u16(),
            headers: head.headers,
            body,
        })
    }
}

/// Sends a GET request on a new connection.
///
/// # Errors
/// If the connection fails before the end of the response.
pub async fn get(server: SocketAddr, path: &str) -> Result<Answer> {
    let request = Request::get(path).body(Full::default())?;
    Client::connect(server).await?.ask(request).await
}

/// Sends these bytes, and reads until the server closes the connection.
///
/// # Errors
/// If the connection cannot be established.
pub async fn raw(server: SocketAddr, request: &[u8]) -> Result<String> {
    let mut stream = TcpStream::connect(server).await?;
    // The server may reject the request and close the connection before it has read all bytes.
    let _ = stream.write_all(request).await;
    let mut response = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(read @ 1..) = stream.read(&mut buffer).await {
        response.extend_from_slice(&buffer[..read]);
    }
    Ok(String::from_utf8_lossy(&response).into_owned())
}
