//! QUIC over a WebSocket, for networks that block UDP.
//!
//! Each WebSocket has an endpoint of its own with one connection, so that its back-pressure affects no other
//! connection. TCP recovers losses and finds the rate. QUIC has no congestion window here: it builds packets only when
//! the WebSocket accepts them, so that small requests overtake bulk data.
//!
//! The connection outlives its WebSocket: see [`WebSocketEndpoint::reconnect_with`] and [`WebSocketEndpoint::replace`].

mod framing;
mod socket;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use mesh_proto::wire::websocket::MESSAGE_BYTES_MAX;
use quinn::{ClientConfig, Runtime, TransportConfig};
pub use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
pub use tokio_tungstenite::tungstenite::protocol::Role;

pub use self::framing::WebSocket;
use self::socket::{Reconnect, WebSocketTransport};
use crate::driver::{Connecting, ServerConfigs};
use crate::endpoint::{self, Shard};
use crate::keys::EndpointKeys;
use crate::random::Random;
use crate::transport::{self, Limits};
use crate::{Connection, ConnectionError, Endpoint, congestion};

/// The size of packets at first, in bytes. Four fill a message and a TLS record. With larger ones, the padded first
/// packets would exceed TCP's initial window. On a slow link, a small request would also wait longer, because it waits
/// for one packet of each download.
const PACKET_BYTES: u16 = 4000;

/// The size of packets once a connection has been busy, in bytes. One fills a message and a TLS record.
const LARGE_PACKET_BYTES: u16 = 16_000;

/// An endpoint for one connection over a WebSocket. At first, the connection ends with the WebSocket.
#[derive(Debug, Clone)]
pub struct WebSocketEndpoint {
    /// The endpoint.
    pub endpoint: Endpoint,
    socket: Arc<WebSocketTransport>,
}

impl WebSocketEndpoint {
    /// Creates an endpoint whose only peer is `remote`. With `server`, from [`server_config`], it accepts.
    ///
    /// # Errors
    /// As [`Endpoint::new`].
    pub fn new(
        websocket: WebSocket,
        remote: SocketAddr,
        server: Option<ServerConfigs>,
        runtime: Arc<dyn Runtime>,
        random: &Random,
    ) -> io::Result<Self> {
        // With the node's keys, this endpoint would sign stateless resets for the connections of its other endpoints
        // (RFC 9000, section 21.11).
        let keys = EndpointKeys::random(&mut random.generator());
        let config = endpoint::config(PACKET_BYTES, &keys, Shard::ALONE, random);
        let socket = Arc::new(WebSocketTransport::new(websocket, remote, server.is_some()));
        let endpoint = Endpoint::over(
            config,
            server,
            socket.clone(),
            Some(socket.clone()),
            runtime,
        )?;
        Ok(Self { endpoint, socket })
    }

    /// Accepts the first incoming connection, and no further one. Returns `None` if the WebSocket ends before it.
    pub async fn accept(&self) -> Option<Result<Connecting, ConnectionError>> {
        let connecting = self.endpoint.accept().await?.accept();
        self.endpoint.set_server_config(None);
        Some(connecting)
    }

    /// Closes the WebSocket at once, unless the connection is authenticated and may still have to send its close.
    pub fn disconnect(&self) {
        self.endpoint.close(0u32.into(), b"");
        self.socket.drop_unless_kept();
    }

    /// Lets an authenticated `connection` wait for [`Self::replace`] when its WebSocket breaks. A WebSocket that
    /// delivers nothing for `silence` is closed, so that the client replaces it.
    pub fn await_replacements(&self, connection: &Connection, silence: Duration) {
        self.socket.keep_alive(connection, silence, None);
    }

    /// Calls `connect` when the WebSocket of `connection` breaks, or delivers nothing for `silence`. If `connect` returns
    /// `None`, the connection ends as after a stateless reset.
    pub fn reconnect_with(
        &self,
        connection: &Connection,
        silence: Duration,
        connect: impl Fn() -> BoxFuture<'static, Option<WebSocket>> + Send + 'static,
    ) {
        self.socket
            .keep_alive(connection, silence, Some(Reconnect::new(Box::new(connect))));
    }

    /// Continues the connection on another WebSocket, and closes the previous one.
    pub fn replace(&self, websocket: WebSocket) {
        self.socket.replace(websocket);
    }
}

/// Adapts the configuration of an outgoing connection to a WebSocket.
#[must_use]
pub fn client_config(mut client: ClientConfig, limits: &Limits) -> ClientConfig {
    client.transport_config(transport(limits));
    client
}

/// Adapts the configuration of accepted connections to WebSockets.
#[must_use]
pub fn server_config(server: &ServerConfigs, limits: &Limits) -> ServerConfigs {
    let mut server = server.elsewhere.clone();
    server
        .transport_config(transport(&limits.for_server()))
        .max_incoming(1)
        .incoming_buffer_size(MESSAGE_BYTES_MAX as u64)
        .migration(false);
    ServerConfigs {
        loopback: server.clone(),
        elsewhere: server,
    }
}

fn transport(limits: &Limits) -> Arc<TransportConfig> {
    let mut transport = transport::transport(limits);
    transport
        .congestion_controller_factory(Arc::new(congestion::Unlimited))
        .mtu_discovery_config(None)
        // The handshake lowers this to the `PACKET_BYTES` that the peer announces, until the driver restores it.
        .initial_mtu(LARGE_PACKET_BYTES)
        // Otherwise quinn takes a broken TCP connection for an MTU black hole, and stays at 1,200 bytes.
        .min_mtu(PACKET_BYTES);
    Arc::new(transport)
}
