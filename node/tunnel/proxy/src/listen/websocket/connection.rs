//! The task of one TCP connection that carries QUIC in a WebSocket. [`WebSocketServer::run`] spawns it.
//!
//! 1. The task serves TLS, if the client starts it, and the HTTP upgrade. An ingress that hands over a connection has
//!    already done both. If an embedding program serves the request, the task only waits for the socket.
//! 2. If the request has the [`ConnectionToken`] of an open QUIC connection, the new WebSocket replaces the old one of
//!    that connection, and the task ends.
//! 3. Otherwise the task creates a QUIC endpoint on the WebSocket, and [`QuicAcceptor`] authenticates the client.
//! 4. The acceptor serves the QUIC connection until it ends.
//!
//! Steps 1 to 3 must complete within `quic.handshake_timeout`. During them the connection is [pending](super::pending),
//! and can be evicted to make room for another one.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};

use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use mesh_io::net::Socket;
use mesh_io::net::rewound::Rewound;
use mesh_io::net::tls::HANDSHAKE_RECORD;
use mesh_link::connect::CLOSE_GRACE;
use mesh_link::quic::driver::ServerConfigs;
use mesh_proto::close::CloseCode;
use mesh_proto::wire::websocket::HEAD_BYTES_MAX;
use mesh_quic::websocket::{Role, WebSocket, WebSocketEndpoint};
use tokio::io::AsyncReadExt as _;
use tokio_rustls::{TlsAcceptor, TlsStream};
use tracing::Span;

use super::pending::PendingGuard;
use super::request::ConnectionToken;
use super::{AcceptedRequest, NodeSocket, UpgradeStage, WebSocketResult, WebSocketServer};
use crate::context::lifecycle::Phase;
use crate::listen::accept::{AuthenticatedClient, QuicAcceptor};

/// Owns the endpoint of a QUIC connection. Dropping it ends the connection at once and invalidates its token.
/// [`Self::close`] notifies the client first.
struct EndpointGuard<'a> {
    server: &'a WebSocketServer,
    token: ConnectionToken,
    /// The QUIC endpoint, together with the WebSocket that carries its packets.
    carrier: WebSocketEndpoint,
}

impl Drop for EndpointGuard<'_> {
    fn drop(&mut self) {
        self.server.endpoints().remove(&self.token);
        self.carrier.disconnect();
    }
}

impl EndpointGuard<'_> {
    /// Closes the connection, and waits at most [`CLOSE_GRACE`] for the client to be notified.
    async fn close(self) {
        self.carrier
            .endpoint
            .close(CloseCode::Done.code().into(), b"");
        let _ = tokio::time::timeout(CLOSE_GRACE, self.carrier.endpoint.wait_idle()).await;
    }
}

impl WebSocketServer {
    /// Serves one TCP connection, and the QUIC connection that it starts, if any.
    pub(super) async fn serve(
        self: Arc<Self>,
        acceptor: Arc<QuicAcceptor>,
        node: NodeSocket,
        pending: PendingGuard,
    ) {
        let remote = node.remote;
        let evicted = pending.evicted.clone();
        // Boxed, so that the task does not keep the memory of the handshakes.
        let establish = Box::pin(self.establish(&acceptor, node, pending));
        let established = tokio::select! {
            biased;
            // The proxy has finished its drain, and ends.
            () = self.lifecycle.cut.cancelled() => return,
            () = evicted.cancelled() => Err(WebSocketResult::Evicted),
            result = tokio::time::timeout(self.settings.handshake_timeout(), establish) => {
                result.unwrap_or(Err(WebSocketResult::Timeout))
            }
        };
        let (guard, client) = match established {
            Ok(Some(established)) => established,
            Ok(None) => return,
            Err(result) => return self.reject(result, remote, None),
        };

        // The connection counts towards `quic.connections_max` only now, so that unauthenticated TCP clients cannot use
        // up the limit that they share with UDP clients.
        if let Some(_slot) = acceptor.admit(remote) {
            self.count(WebSocketResult::Opened);
            // From now on, the connection survives a broken WebSocket, and its token lets the client attach a new one.
            let silence = self.settings.config().common.quic.idle_timeout / 2;
            guard
                .carrier
                .await_replacements(&client.connection, silence);
            self.endpoints().insert(guard.token, guard.carrier.clone());
            acceptor.serve(client).await;
        } else {
            self.reject(WebSocketResult::Refused, remote, None);
            let is_draining = acceptor.lifecycle.phase() == Phase::Draining;
            let code = if is_draining {
                CloseCode::Draining
            } else {
                CloseCode::Overloaded
            };
            client
                .connection
                .close(code.code().into(), b"the proxy accepts no new connections");
        }
        guard.close().await;
    }

    /// Runs the handshakes, up to an authenticated QUIC connection.
    ///
    /// Returns `Ok(None)` if there is nothing more to serve or to count: the client sent nothing, its request was
    /// rejected, or it resumed another connection. The caller counts an error.
    async fn establish(
        &self,
        acceptor: &QuicAcceptor,
        node: NodeSocket,
        mut pending: PendingGuard,
    ) -> Result<Option<(EndpointGuard<'_>, AuthenticatedClient)>, WebSocketResult> {
        let upgraded = match node.stage {
            UpgradeStage::Accepted(socket) => {
                Box::pin(self.upgrade(socket, node.remote, &mut pending))
                    .await
                    .map_err(|_| WebSocketResult::Protocol)?
            }
            UpgradeStage::Answered(mut request) => {
                let socket = self.mounted_socket(&mut request).await;
                Some((request, socket.map_err(|_| WebSocketResult::Protocol)?))
            }
            UpgradeStage::Upgraded(request, socket) => Some((request, socket)),
        };
        let Some((request, socket)) = upgraded else {
            return Ok(None);
        };

        // This is the `X-Forwarded-For` header. Any client can set it, so only the log uses it.
        Span::current().record("claimed_remote", request.claimed_remote);
        socket.tune_for_quic();
        let websocket = WebSocket::new(socket, Role::Server);
        // Step 2. The task that serves that QUIC connection continues on the new WebSocket.
        if let Some(carrier) = request.resumes {
            carrier.replace(websocket);
            self.count(WebSocketResult::Resumed);
            return Ok(None);
        }

        // Waits for the limit on the rate of handshakes, unless the TLS handshake has already done so.
        pending.take_turn().await;
        let config = ServerConfigs::clone(&self.quic.now());
        let runtime = self.env.network.quic_runtime();
        let carrier = WebSocketEndpoint::new(
            websocket,
            node.remote,
            Some(config),
            runtime,
            &self.env.random,
        );
        let guard = EndpointGuard {
            server: self,
            token: request.token,
            carrier: carrier.map_err(|_| WebSocketResult::Protocol)?,
        };

        let connecting = guard
            .carrier
            .accept()
            .await
            .ok_or(WebSocketResult::Protocol)?;
        let Some(client) = acceptor.authenticate(connecting, node.remote).await else {
            guard.close().await;
            return Err(WebSocketResult::Protocol);
        };
        Ok(Some((guard, client)))
    }

    /// Serves TLS, if the client starts it, and one HTTP request. Returns `None` if the request was rejected, or if the
    /// client sent nothing, as health checks do.
    async fn upgrade(
        &self,
        socket: Box<dyn Socket>,
        remote: SocketAddr,
        pending: &mut PendingGuard,
    ) -> std::io::Result<Option<(AcceptedRequest, Box<dyn Socket>)>> {
        // Moves the socket from the runtime that accepted it to the runtime of this task.
        let mut socket = socket.rehome()?;
        let Ok(first) = socket.read_u8().await else {
            return Ok(None);
        };
        // The first byte shows whether the client speaks TLS or plain HTTP. `Rewound` returns it again to the next
        // read.
        socket = Box::new(Rewound::new(vec![first], socket));
        if first == HANDSHAKE_RECORD {
            pending.take_turn().await;
            socket = Box::new(TlsStream::from(
                TlsAcceptor::from(self.tls.clone()).accept(socket).await?,
            ));
        }

        // Stays empty if no request arrives, and holds `None` if the request was rejected.
        let answered = OnceLock::new();
        let service = service_fn(|mut request| {
            let (response, accepted) = self.answer(&mut request, remote);
            answered.get_or_init(|| accepted);
            std::future::ready(Ok::<_, Infallible>(response))
        });
        // The error is not needed: after a failure, either `answered` is empty, or the upgrade below fails.
        let _ = http1::Builder::new()
            .max_buf_size(HEAD_BYTES_MAX)
            .max_header_size(HEAD_BYTES_MAX)
            .title_case_headers(true)
            .serve_connection(TokioIo::new(socket), service)
            .with_upgrades()
            .await;
        let Some(mut request) = answered
            .into_inner()
            .ok_or(std::io::ErrorKind::InvalidData)?
        else {
            return Ok(None);
        };

        let upgraded = (&mut request.upgrade)
            .await
            .map_err(std::io::Error::other)?;
        // Take the socket back from hyper, together with the bytes that hyper has read beyond the request.
        let parts = upgraded
            .downcast::<TokioIo<Box<dyn Socket>>>()
            .map_err(|_| std::io::ErrorKind::InvalidData)?;
        Ok(Some((
            request,
            Box::new(Rewound::new(parts.read_buf.to_vec(), parts.io.into_inner())),
        )))
    }
}
