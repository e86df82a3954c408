//! Forwarding after `101 Switching Protocols`: bytes in both directions, which end as in a tunnel.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use hyper::upgrade::OnUpgrade;
use mesh_io::forward;
use mesh_io::http::connection::ConnectionState;
use mesh_io::http::upgrade::{target_stream, user_socket};
use mesh_link::quic::StreamError;
use mesh_proxy::edge::{AcceptedRequest, Stream, WebSocketServer};

use super::access::AccessLogEntry;
use super::upstream::Transport;
use crate::log_target;

/// What follows HTTP on a connection.
#[derive(Debug)]
pub(super) enum AfterHttp {
    Target(Upgrade),
    Node(AcceptedRequest),
}

/// Passes the connection of a node to the server for WebSockets.
pub(super) async fn hand_over(
    request: AcceptedRequest,
    state: &ConnectionState,
    server: &WebSocketServer,
) {
    if let Ok(socket) = user_socket(request.upgrade.clone(), state, Bytes::new()).await {
        server.adopt(request, Box::new(socket)).await;
    }
}

/// An upgrade that the user requested and the target accepted.
#[derive(Debug)]
pub(super) struct Upgrade {
    pub(super) user: OnUpgrade,
    pub(super) target: OnUpgrade,
    pub(super) access: Arc<AccessLogEntry>,
}

impl Upgrade {
    /// Forwards until both directions have ended. If one side breaks, the other is reset.
    pub(super) async fn forward(self, state: &ConnectionState) {
        self.access.continue_after_response();
        let before = state.totals();
        let result = self.run(state).await;
        let after = state.totals();
        self.access.add_sent(after.0 - before.0);
        self.access.add_received(after.1 - before.1);
        match result {
            Ok(()) => self.access.response_ended(),
            Err(error) => {
                if let Some(broken) = StreamError::find_in(&error) {
                    self.access.cut(broken.cause());
                }
                tracing::debug!(target: log_target::INGRESS, %error, "an upgraded connection failed");
            }
        }
    }

    async fn run(&self, state: &ConnectionState) -> io::Result<()> {
        let (target, first) = target_stream::<Transport>(self.target.clone()).await?;
        let socket = user_socket(self.user.clone(), state, first).await?;
        match target {
            Transport::Left(Stream::Tunnel(tunnel)) => {
                forward::socket(Box::new(socket), tunnel).await
            }
            Transport::Left(Stream::Direct(target)) => {
                forward::sockets(Box::new(socket), Box::new(target)).await
            }
            Transport::Right(target) => forward::sockets(Box::new(socket), target).await,
        }
        .map_err(io::Error::other)
    }
}
