//! Opens a WebSocket to a proxy: TCP, CONNECT at an HTTP proxy, TLS, and the upgrade.

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{self, HeaderValue};
use http::{Request, StatusCode, response};
use http_body_util::Empty;
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use mesh_config::HttpProxy;
use mesh_io::net::rewound::Rewound;
use mesh_io::net::{Network, Socket, connector, resolve_address};
use mesh_proto::backoff::Backoff;
use mesh_proto::name::NodeName;
use mesh_proto::pool::JitterSource as _;
use mesh_proto::tunnel::ProxyUrl;
use mesh_proto::wire::websocket::{HEAD_BYTES_MAX, PATH, PROXY_HEADER, SUBPROTOCOL, TOKEN_HEADER};
use mesh_quic::websocket::{Role, WebSocket, derive_accept_key};
use parking_lot::Mutex;
use rand::seq::IndexedRandom as _;
use rustls_pki_types::ServerName;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;

use super::{Remote, Transports, rejection};
use crate::log_target;

/// The upper bounds of the waits between attempts to replace a TCP connection.
const RECONNECT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(2));

/// A WebSocket that breaks sooner counts as a failed attempt.
const STABLE_AFTER: Duration = Duration::from_secs(2);

/// How often the wait does not grow after another proxy has answered.
const QUICK_RETRIES_MAX: u32 = 32;

/// Why a WebSocket could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum WebSocketError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("cannot use the HTTP proxy {} ({error}): check {}", proxy.address(), proxy.origin())]
    HttpProxyIo {
        proxy: Box<HttpProxy>,
        error: io::Error,
    },
    #[error("the HTTP proxy {} {explanation}", proxy.address())]
    HttpProxyStatus {
        proxy: Box<HttpProxy>,
        explanation: String,
    },
    #[error("the request for a WebSocket {explanation}")]
    Status {
        status: StatusCode,
        explanation: String,
    },
    #[error("the proxy {0} does not know the connection")]
    UnknownToken(NodeName),
    #[error("a URL needs WebSocket: set quic.transport to \"auto\" or \"websocket\"")]
    Disabled,
}

/// A WebSocket that a proxy has accepted.
pub(super) struct OpenWebSocket {
    pub(super) websocket: WebSocket,
    /// The proxy's address, or that of the HTTP proxy if only it knows the former.
    pub(super) address: SocketAddr,
    pub(super) token: Option<HeaderValue>,
}

/// Opens a WebSocket. With `token`, it continues that QUIC connection. The caller must limit the time.
pub(super) async fn open(
    transports: &Transports,
    remote: &Remote,
    token: Option<&HeaderValue>,
) -> Result<OpenWebSocket, WebSocketError> {
    let no_address = || io::Error::from(io::ErrorKind::AddrNotAvailable);
    let mut socket = match transports.http_proxy(remote) {
        Some(proxy) => {
            through_http_proxy(
                &*transports.network,
                &proxy,
                &remote.authority,
                remote.port(),
            )
            .await?
        }
        None => {
            transports
                .network
                .connect(remote.address.ok_or_else(no_address)?)
                .await?
        }
    };
    let address = remote
        .address
        .or(socket.peer_addr())
        .ok_or_else(no_address)?;
    socket.tune_for_quic();
    if remote.is_tls() {
        let config = certs::unauthenticated_client_config().map_err(io::Error::other)?;
        let name = ServerName::try_from(remote.host().to_owned()).unwrap_or(address.ip().into());
        let tls = TlsConnector::from(Arc::new(config))
            .connect(name, socket)
            .await?;
        socket = Box::new(tokio_rustls::TlsStream::from(tls));
    }
    let key = data_encoding::BASE64.encode(&transports.random.bytes::<16>());
    let prefix = remote.url.as_ref().map_or("", ProxyUrl::prefix);
    let mut request = Request::get(format!("{prefix}{PATH}"))
        .header(header::HOST, remote.host_header())
        .header(header::CONNECTION, "Upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_VERSION, "13")
        .header(header::SEC_WEBSOCKET_KEY, &key)
        .header(header::SEC_WEBSOCKET_PROTOCOL, SUBPROTOCOL);
    if let Some(token) = token {
        request = request.header(TOKEN_HEADER, token);
    }
    let (head, parts) = send(socket, request).await?;
    if head.status != StatusCode::SWITCHING_PROTOCOLS {
        return Err(upgrade_error(&head));
    }
    let mut headers = head.headers;
    let has = |name, value: &str| headers.get(name).is_some_and(|found| found == value);
    if !has(
        header::SEC_WEBSOCKET_ACCEPT,
        &derive_accept_key(key.as_bytes()),
    ) || !has(header::SEC_WEBSOCKET_PROTOCOL, SUBPROTOCOL)
        || headers.contains_key(header::SEC_WEBSOCKET_EXTENSIONS)
    {
        return Err(io::Error::other(format!("the server does not support {SUBPROTOCOL}")).into());
    }
    // Copied, because the header refers to hyper's whole buffer.
    let token = headers
        .remove(TOKEN_HEADER)
        .and_then(|token| HeaderValue::from_bytes(token.as_bytes()).ok());
    let socket = Rewound::new(parts.read_buf.to_vec(), parts.io.into_inner());
    let websocket = WebSocket::new(socket, Role::Client);
    Ok(OpenWebSocket {
        websocket,
        address,
        token,
    })
}

fn upgrade_error(head: &response::Parts) -> WebSocketError {
    let proxy = head.headers.get(PROXY_HEADER);
    match proxy.and_then(|name| name.to_str().ok()?.parse().ok()) {
        Some(proxy) if head.status == StatusCode::GONE => WebSocketError::UnknownToken(proxy),
        _ => WebSocketError::Status {
            status: head.status,
            explanation: rejection::of_upgrade(head),
        },
    }
}

/// What is needed to continue a QUIC connection on a new WebSocket.
pub(super) struct Resumption {
    pub(super) transports: Arc<Transports>,
    pub(super) remote: Remote,
    pub(super) proxy: NodeName,
    pub(super) token: HeaderValue,
    /// The time limit of one attempt.
    pub(super) timeout: Duration,
    /// When the last replacement was opened, and how many in a row have broken early before it.
    pub(super) replaced: Mutex<Option<(Instant, u32)>>,
}

impl Resumption {
    /// Tries until the idle timeout of the connection drops this future. Returns `None` if the proxy has lost the
    /// connection.
    pub(super) async fn reconnect(self: Arc<Self>) -> Option<WebSocket> {
        let mut transports = &*self.transports;
        let mut backoff = RECONNECT_BACKOFF;
        let (mut remote, mut quick_retries) = (self.remote.clone(), 0..QUICK_RETRIES_MAX);
        let replaced = || self.replaced.lock();
        let unstable = replaced().filter(|(at, _)| at.elapsed() < STABLE_AFTER);
        if let Some((at, early_breaks)) = unstable {
            let half = RECONNECT_BACKOFF.delay(early_breaks) / 2;
            tokio::time::sleep_until(at + half + transports.up_to(half)).await;
        }
        loop {
            let attempt = open(transports, &remote, Some(&self.token));
            match tokio::time::timeout(self.timeout, attempt).await {
                Ok(Ok(opened)) => {
                    let early_breaks = unstable.map_or(0, |(_, count)| count.saturating_add(1));
                    *replaced() = Some((Instant::now(), early_breaks));
                    transports.tcp_replaced(&self.proxy);
                    return Some(opened.websocket);
                }
                Ok(Err(WebSocketError::UnknownToken(proxy))) => {
                    if proxy == self.proxy {
                        return None;
                    }
                    // A load balancer has chosen another proxy. Only many attempts find the right one in time.
                    if quick_retries.next().is_some() {
                        backoff.reset();
                    }
                }
                Ok(Err(error)) => {
                    tracing::debug!(target: log_target::CONNECT, proxy = %self.proxy, %error, "cannot replace a TCP connection");
                }
                Err(_) => {}
            }
            tokio::time::sleep(transports.up_to(backoff.next_delay())).await;
            // The addresses of a load balancer can change.
            if remote.url.is_some() && transports.http_proxy(&remote).is_none() {
                let resolving = resolve_address(&*transports.network, &remote.authority);
                if let Ok(Ok(addresses)) = tokio::time::timeout(self.timeout / 4, resolving).await {
                    remote.address = addresses
                        .choose(&mut transports.random.generator())
                        .copied();
                }
            }
        }
    }
}

/// Connects to `authority`, which is `host:port`, with CONNECT.
pub(crate) async fn through_http_proxy(
    network: &dyn Network,
    proxy: &HttpProxy,
    authority: &str,
    port: u16,
) -> Result<Box<dyn Socket>, WebSocketError> {
    let tunnel = async {
        let socket = connector::connect(network, proxy.address(), None).await?;
        let mut request = Request::connect(authority).header(header::HOST, authority);
        if let Some(credentials) = proxy.authorization() {
            request = request.header(header::PROXY_AUTHORIZATION, credentials);
        }
        send(socket, request).await
    };
    match tunnel.await {
        // Nothing was read beyond the head, because the client sends first.
        Ok((head, parts)) if head.status.is_success() => Ok(parts.io.into_inner()),
        Ok((head, _)) => Err(WebSocketError::HttpProxyStatus {
            explanation: rejection::of_connect(&head, proxy, port),
            proxy: Box::new(proxy.clone()),
        }),
        Err(error) => Err(WebSocketError::HttpProxyIo {
            proxy: Box::new(proxy.clone()),
            error,
        }),
    }
}

/// Sends a CONNECT or a request for an upgrade. Returns the head of the response, and the socket with the bytes that
/// were read after it.
async fn send(
    socket: Box<dyn Socket>,
    request: http::request::Builder,
) -> io::Result<(response::Parts, http1::Parts<TokioIo<Box<dyn Socket>>>)> {
    // Web application firewalls reject requests without this header.
    let request = request.header(
        header::USER_AGENT,
        concat!("mesh/", env!("CARGO_PKG_VERSION")),
    );
    let request = request
        .body(Empty::<Bytes>::new())
        .map_err(io::Error::other)?;
    let (mut client, mut connection) = http1::Builder::new()
        .max_buf_size(HEAD_BYTES_MAX)
        .max_header_size(HEAD_BYTES_MAX)
        .title_case_headers(true)
        .allow_obsolete_multiline_headers_in_responses(true)
        .handshake(TokioIo::new(socket))
        .await
        .map_err(io::Error::other)?;
    // `hyper::upgrade` does not return the socket if a CONNECT is answered with 204.
    let mut response = pin!(client.send_request(request));
    let received = tokio::select! {
        biased;
        received = &mut response => Some(received),
        // The response returns the errors of the connection.
        _ = poll_fn(|cx| connection.poll_without_shutdown(cx)) => None,
    };
    // This also fails a request that is still unanswered.
    let parts = connection.into_parts();
    let response = match received {
        Some(received) => received,
        None => response.await,
    };
    Ok((response.map_err(io::Error::other)?.into_parts().0, parts))
}
