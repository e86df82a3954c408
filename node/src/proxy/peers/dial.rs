//! Connects to the address of a peer and exchanges hellos.

use std::net::SocketAddr;

use futures_util::stream;
use mesh_proto::name::NodeName;

use super::Peers;
use super::hello::{PeerError, PeerHandshake};
use crate::connect::{ClientRole, ConnectError, Connector, race_then_greet, resolve};
use crate::quic::keys::EndpointKeys;
use crate::quic::{Connection, Endpoint, identity};

/// The endpoints from which peers are dialled.
pub(super) struct DialEndpoints {
    /// The endpoint on which the proxy also listens.
    pub(super) endpoint: Endpoint,
    /// The keys of endpoints that only dial.
    pub(super) keys: EndpointKeys,
}

impl Peers {
    /// Dials a peer at an address that it advertises. With `name`, accepts only the proxy of that name.
    pub(super) async fn dial(
        &self,
        source: &DialEndpoints,
        address: &str,
        name: Option<&NodeName>,
    ) -> Result<PeerHandshake, PeerError> {
        let timeout = self.settings.handshake_timeout();
        let attempt = async {
            let resolved = resolve(&*self.env.network, address, timeout).await?;
            let handshake = |remote| Box::pin(self.handshake(source, remote, name, false));
            let greet = |connection| self.greet_if_new(connection);
            race_then_greet(stream::iter([Ok(resolved)]), handshake, greet)
                .await
                .map_err(|error| error.unwrap_or_else(|| PeerError::NoAddress(address.to_owned())))
        };
        tokio::time::timeout(timeout, attempt)
            .await
            .unwrap_or(Err(PeerError::Timeout(timeout)))
    }

    /// Connects to one address and exchanges hellos. With `fresh`, dials from a new port.
    pub(super) async fn connect(
        &self,
        source: &DialEndpoints,
        remote: SocketAddr,
        fresh: bool,
    ) -> Result<PeerHandshake, PeerError> {
        self.greet_if_new(self.handshake(source, remote, None, fresh).await?)
            .await
    }

    async fn handshake(
        &self,
        source: &DialEndpoints,
        remote: SocketAddr,
        name: Option<&NodeName>,
        fresh: bool,
    ) -> Result<Connection, PeerError> {
        let config = self.settings.config();
        let parts = self.env.endpoint_parts(&config.common, &source.keys);
        let connector = Connector::new(parts, ClientRole::Peer, remote);
        // The listening endpoint cannot dial IPv6 from an IPv4 socket.
        let local = source.endpoint.local_addr();
        let endpoint = if !fresh && local.is_ok_and(|local| local.is_ipv6() || remote.is_ipv4()) {
            source.endpoint.clone()
        } else {
            connector.bind()?.endpoint
        };
        let connecting = match connector.start(&endpoint, name) {
            Err(ConnectError::Protocol(why)) => return Err(PeerError::Undialable(why)),
            other => other?,
        };
        Ok(connecting.established().await?)
    }

    async fn greet_if_new(&self, connection: Connection) -> Result<PeerHandshake, PeerError> {
        let certified = identity::identity(&connection)?.name;
        // Before the peer is notified of this connection.
        if self.links.best(&certified).is_some() {
            // Closing now could end the connection within the peer's handshake, which the peer would report as
            // abandoned.
            tokio::time::sleep(2 * connection.rtt()).await;
            self.close(&connection, &PeerError::Superfluous);
            return Err(PeerError::Superfluous);
        }
        match self.greet(&connection).await {
            Ok(hellos) => Ok(hellos),
            Err(error) => {
                let error = error.or_close_reason(&connection);
                self.close(&connection, &error);
                // The other end of the connection is this process, and has closed it first.
                if certified == self.settings.name && error.is_superseded() {
                    return Err(PeerError::Itself);
                }
                Err(error)
            }
        }
    }
}
