//! The route through which the web server of an embedding program passes the WebSockets of nodes to the proxy.
//!
//! The handler only answers the request. The program's server releases the socket after it has sent that response, so
//! the task of the [connection](super::connection) waits for it, within the same limits as for any other handshake.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use axum::Router;
use axum::extract::rejection::ExtensionRejection;
use axum::extract::{ConnectInfo, Request, State};
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use bytes::Bytes;
use http::StatusCode;
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use hyper_util::server::conn::auto;
use mesh_io::net::rewound::Rewound;
use mesh_io::net::{self, ByteStream, Socket, delegate};
use mesh_proto::wire::websocket::{PATH, PROXY_HEADER};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;

use super::{AcceptedRequest, NodeSocket, UpgradeStage, WebSocketResult, WebSocketServer};
use crate::log_target;

const NO_ADDRESS: &str = "the request has no client address: serve the router with \
    into_make_service_with_connect_info::<SocketAddr>(), or insert ConnectInfo<SocketAddr> in a middleware";

const NO_UPGRADES: &str = "the server does not support upgrades: serve its connections with \
    with_upgrades() or serve_connection_with_upgrades()";

impl WebSocketServer {
    /// Returns a router with the one route for nodes. It has no fallback, because axum cannot merge two of those.
    pub(crate) fn routes(self: &Arc<Self>) -> Router {
        // The program's router may outlive the proxy. A strong reference would keep the proxy's own TCP port bound.
        let server = Arc::downgrade(self);
        Router::new().route(PATH, any(handle)).with_state(server)
    }

    /// Waits until the program's server has sent the response to `request`, and returns the socket.
    pub(super) async fn mounted_socket(
        &self,
        request: &mut AcceptedRequest,
    ) -> io::Result<Box<dyn Socket>> {
        match (&mut request.upgrade).await {
            Ok(upgraded) => into_socket(upgraded, request.remote),
            Err(error) => {
                // Any other error means that the client has disconnected.
                if error.is_user() {
                    self.warn_of_mount(NO_UPGRADES);
                }
                Err(io::Error::other(error))
            }
        }
    }

    fn warn_of_mount(&self, mistake: &str) {
        self.mount_warning.call_once(|| {
            tracing::error!(target: log_target::PROXY, "nodes cannot connect through Proxy::service: {mistake}");
        });
    }
}

async fn handle(
    State(server): State<Weak<WebSocketServer>>,
    client: Result<ConnectInfo<SocketAddr>, ExtensionRejection>,
    mut request: Request,
) -> Response {
    let server = server.upgrade();
    let Some(server) = server.filter(|server| !server.lifecycle.cut.is_cancelled()) else {
        return ended();
    };
    // The limits apply by address. With a made-up one, a single client could evict the handshakes of all others.
    let Ok(ConnectInfo(mut remote)) = client else {
        server.count(WebSocketResult::Refused);
        server.warn_of_mount(NO_ADDRESS);
        // Nodes do not read the body. The header lets them tell this response from the 500 of another server.
        let headers = [(PROXY_HEADER, server.settings.name.as_str())];
        let body = format!("{NO_ADDRESS}\n");
        return (StatusCode::INTERNAL_SERVER_ERROR, headers, body).into_response();
    };

    // `X-Forwarded-For` has no port, so a middleware may pass 0. QUIC discards the packets from that port.
    remote.set_port(remote.port().max(1));
    let (response, accepted) = server.answer(&mut request, remote);
    if let Some(accepted) = accepted {
        let stage = UpgradeStage::Answered(accepted);
        let node = NodeSocket { remote, stage };
        if server.from_ingress.send(node).await.is_err() {
            return ended();
        }
    }
    response.into_response()
}

fn ended() -> Response {
    (StatusCode::SERVICE_UNAVAILABLE, "the proxy has ended\n").into_response()
}

/// Takes the connection from hyper, and sets its TCP options if its type is a known one.
///
/// `axum::serve` leaves Nagle's algorithm on, which can delay a small packet by tens of milliseconds.
fn into_socket(upgraded: Upgraded, remote: SocketAddr) -> io::Result<Box<dyn Socket>> {
    let upgraded = match downcast::<TcpStream>(upgraded) {
        Ok((stream, read)) => {
            // Moves the socket from the program's runtime to that of this task.
            let socket = net::adopt(stream, remote).rehome()?;
            return Ok(Box::new(Rewound::new(read, socket)));
        }
        Err(upgraded) => upgraded,
    };
    match downcast::<TlsStream<TcpStream>>(upgraded) {
        Ok((stream, read)) => {
            net::tune_tcp_for_quic(stream.get_ref().0);
            let socket = MountedSocket::boxed(stream, remote);
            Ok(Box::new(Rewound::new(read, socket)))
        }
        Err(upgraded) => Ok(MountedSocket::boxed(TokioIo::new(upgraded), remote)),
    }
}

/// Returns the stream if it is a `T`, together with the bytes that hyper has read beyond the request.
fn downcast<T: ByteStream + 'static>(upgraded: Upgraded) -> Result<(T, Vec<u8>), Upgraded> {
    // The bytes are copied, because they refer to hyper's whole buffer.
    let unpack = |io: TokioIo<T>, read: Bytes| (io.into_inner(), read.to_vec());
    // hyper-util's server, which axum uses, wraps the stream in a private type. hyper's own server does not.
    match auto::upgrade::downcast(upgraded) {
        Ok(parts) => Ok(unpack(parts.io, parts.read_buf)),
        Err(upgraded) => {
            let parts = upgraded.downcast()?;
            Ok(unpack(parts.io, parts.read_buf))
        }
    }
}

/// A stream of the program's server whose TCP socket the proxy does not own, such as one with TLS.
#[derive(Debug)]
struct MountedSocket<S> {
    stream: S,
    remote: SocketAddr,
}

impl<S: ByteStream + std::fmt::Debug + 'static> MountedSocket<S> {
    fn boxed(stream: S, remote: SocketAddr) -> Box<dyn Socket> {
        Box::new(Self { stream, remote })
    }
}

impl<S: ByteStream + std::fmt::Debug + 'static> Socket for MountedSocket<S> {
    // QUIC detects a truncated stream itself.
    fn set_reset_on_close(&self, _: bool) {}

    fn peer_addr(&self) -> Option<SocketAddr> {
        Some(self.remote)
    }

    fn rehome(self: Box<Self>) -> io::Result<Box<dyn Socket>> {
        Ok(self)
    }
}

impl<S: ByteStream> AsyncRead for MountedSocket<S> {
    delegate!(stream: poll_read);
}

impl<S: ByteStream> AsyncWrite for MountedSocket<S> {
    delegate!(stream: writes, poll_flush, poll_shutdown);
}
