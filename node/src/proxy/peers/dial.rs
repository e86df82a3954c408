//! Connects to the address of a peer and exchanges hellos. Returns such a connection from WebSocket to UDP.

use std::sync::Arc;

use futures_util::stream;
use mesh_proto::name::NodeName;
use mesh_proto::transport_selection::PacketTransport;
use tokio::time::{Instant, timeout_at};
use tracing::Instrument as _;

use super::Peers;
use super::hello::{PeerError, PeerHandshake};
use super::maintain::{LOG_TARGET, peer_addresses};
use crate::connect::{
    AddressUse, ClientRole, Connector, Dialled, Remote, TransportGuard, log_return, race_then_greet,
};
use crate::quic::keys::EndpointKeys;
use crate::quic::{Endpoint, identity};

/// The endpoints from which peers are dialled.
pub(super) struct DialEndpoints {
    /// The endpoint on which the proxy also listens.
    pub(super) endpoint: Endpoint,
    /// The keys of endpoints that only dial.
    pub(super) keys: EndpointKeys,
}

/// A connection that this proxy has dialled, after both hellos.
pub(super) struct DialledPeer {
    pub(super) hellos: PeerHandshake,
    transport: TransportGuard,
}

impl Peers {
    /// Dials a peer. With `name`, accepts only the proxy of that name.
    pub(super) async fn dial(
        &self,
        source: &DialEndpoints,
        address: &str,
        usage: AddressUse,
        name: Option<&NodeName>,
    ) -> Result<DialledPeer, PeerError> {
        let timeout = self.settings.handshake_timeout();
        let resolved = self.transports.resolve(address, usage, timeout).await?;
        let until = Instant::now() + timeout;
        let handshake = |remote| Box::pin(self.handshake(source, remote, name, false, until));
        let greet = |dialled| self.greet_if_new(dialled, usage, until);
        race_then_greet(stream::iter([Ok(resolved)]), handshake, greet)
            .await
            .map_err(|error| error.unwrap_or_else(|| PeerError::NoAddress(address.to_owned())))
    }

    /// Connects to one configured address and exchanges hellos. With `fresh`, dials from a new port.
    pub(super) async fn connect(
        &self,
        source: &DialEndpoints,
        remote: Remote,
        fresh: bool,
    ) -> Result<DialledPeer, PeerError> {
        let until = Instant::now() + self.settings.handshake_timeout();
        let dialled = Box::pin(self.handshake(source, remote, None, fresh, until)).await?;
        self.greet_if_new(dialled, AddressUse::Configured, until)
            .await
    }

    /// Serves a connection to `address`, and those over UDP that replace it, until all have ended.
    pub(super) async fn serve_dialled(
        self: &Arc<Self>,
        source: &DialEndpoints,
        address: &str,
        peer: DialledPeer,
    ) -> PeerError {
        let (connection, name) = (
            peer.hellos.connection.clone(),
            peer.hellos.peer.name.clone(),
        );
        let returns = async {
            let mut last_error = None;
            while connection.transport() == PacketTransport::WebSocket {
                let returned = tokio::select! {
                    biased;
                    _ = connection.closed() => break,
                    returned = self.transports.return_to_udp(&name, || self.dial_udp(source, address, &name)) => returned,
                };
                log_return(&name, &returned.hellos.connection);
                last_error = Some(Box::pin(self.serve_connection(returned)).await);
            }
            last_error
        };
        let (error, last_error) = tokio::join!(Box::pin(self.serve_connection(peer)), returns);
        last_error.unwrap_or(error)
    }

    /// Each log line has the peer's address and name.
    async fn serve_connection(self: &Arc<Self>, peer: DialledPeer) -> PeerError {
        let DialledPeer { hellos, transport } = peer;
        let connection = hellos.connection.clone();
        let span = tracing::info_span!(target: LOG_TARGET, "conn", remote = %connection.remote_address(), transport = connection.transport().as_str(), proxy = %hellos.peer.name);
        let error = self.serve_link(hellos, true).instrument(span).await;
        self.close(&connection, &error);
        drop(transport);
        error
    }

    /// Dials a peer over UDP: at the addresses that it advertises, and at the one that was `dialled`.
    async fn dial_udp(
        &self,
        source: &DialEndpoints,
        dialled: &str,
        name: &NodeName,
    ) -> Option<DialledPeer> {
        let member = self
            .mesh
            .members()
            .into_iter()
            .find(|known| known.profile.name == *name)?;
        let mut addresses = peer_addresses(&member.profile).to_vec();
        addresses.retain(|address| address != dialled);
        addresses.push(dialled.to_owned());
        for address in addresses {
            if let Ok(peer) = self
                .dial(source, &address, AddressUse::ReturnToUdp, Some(name))
                .await
            {
                return Some(peer);
            }
        }
        None
    }

    async fn handshake(
        &self,
        source: &DialEndpoints,
        remote: Remote,
        name: Option<&NodeName>,
        fresh: bool,
        until: Instant,
    ) -> Result<Dialled, PeerError> {
        let config = self.settings.config();
        let parts = self.env.endpoint_parts(&config.common, &source.keys);
        let mut connector = Connector::new(&self.transports, parts, ClientRole::Peer, remote);
        connector.proxy = name;
        connector.listener = (!fresh).then_some(&source.endpoint);
        Ok(connector.connect(until).await?)
    }

    async fn greet_if_new(
        &self,
        dialled: Dialled,
        usage: AddressUse,
        until: Instant,
    ) -> Result<DialledPeer, PeerError> {
        let connection = &dialled.connection;
        let certified = identity::identity(connection)?.name;
        // Before the peer is notified of this connection.
        if self
            .links
            .best(&certified)
            .is_some_and(|best| best.is_udp() || usage != AddressUse::ReturnToUdp)
        {
            // Closing now could end the connection within the peer's handshake, which the peer would report as
            // abandoned.
            tokio::time::sleep(2 * connection.rtt()).await;
            self.close(connection, &PeerError::Superfluous);
            return Err(PeerError::Superfluous);
        }
        let Ok(greeted) = timeout_at(until, self.greet(connection)).await else {
            self.transports.stalled(connection);
            return Err(PeerError::Timeout(self.settings.handshake_timeout()));
        };
        match greeted {
            Ok(hellos) => Ok(DialledPeer {
                hellos,
                transport: self.transports.accepted(&certified, &dialled),
            }),
            Err(error) => {
                let error = error.or_close_reason(connection);
                self.close(connection, &error);
                // The other end of the connection is this process, and has closed it first.
                if certified == self.settings.name && error.is_superseded() {
                    return Err(PeerError::Itself);
                }
                Err(error)
            }
        }
    }
}
