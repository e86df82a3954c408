//! Connects to the address of a peer and exchanges hellos.

use std::net::SocketAddr;

use futures_util::stream;
use mesh_proto::name::NodeName;
use mesh_proto::wire::Profile;

use super::Peers;
use super::hello::{Control, PeerError};
use crate::config::CommonConfig;
use crate::net::race::{Addresses as _, Alternating, Race};
use crate::proxy::environment::Environment;
use crate::quic::endpoint::{self, peer_client_config};
use crate::quic::keys::EndpointKeys;
use crate::quic::{Connection, Endpoint, identity};

/// The endpoints from which peers are dialled.
pub(super) struct Source {
    /// The endpoint on which the proxy also listens.
    pub(super) endpoint: Endpoint,
    /// The keys of endpoints that only dial.
    pub(super) keys: EndpointKeys,
}

impl Source {
    /// Returns the listening endpoint. Creates another one if `fresh` requires a new port, or if the proxy does
    /// not listen on the address family of `remote`.
    fn endpoint(
        &self,
        env: &Environment,
        common: &CommonConfig,
        remote: SocketAddr,
        fresh: bool,
    ) -> Result<Endpoint, PeerError> {
        let reaches = self
            .endpoint
            .local_addr()
            .is_ok_and(|local| local.is_ipv6() || remote.is_ipv4());
        if reaches && !fresh {
            return Ok(self.endpoint.clone());
        }
        let parts = env.endpoint_parts(common, &self.keys);
        Ok(endpoint::dialling(&parts, remote)?.endpoint)
    }
}

pub(super) type Greeted = (Connection, Control, Profile);

impl Peers {
    /// Dials a peer at an address that it advertises. With `name`, accepts only the proxy of that name.
    pub(super) async fn dial(
        &self,
        source: &Source,
        address: &str,
        name: Option<&NodeName>,
    ) -> Result<Greeted, PeerError> {
        let timeout = self.settings.handshake_timeout();
        let attempt = async {
            let resolved = crate::net::resolve_address(&*self.env.network, address)
                .await
                .map_err(|error| PeerError::Resolve(address.to_owned(), error))?;
            let mut remotes = Alternating::default();
            remotes.add(resolved);
            let mut refused = None;
            loop {
                // Only the handshakes race, so that no peer sees two connections with a hello.
                let handshake = |remote| Box::pin(self.handshake(source, remote, name, false));
                match Race::QUIC
                    .run(&mut remotes, stream::empty(), handshake)
                    .await
                {
                    Ok(connection) => match self.greet_if_new(connection).await {
                        Ok(greeted) => return Ok(greeted),
                        Err(error) => refused = Some(error),
                    },
                    Err(mut failures) => {
                        let last = failures.pop().or(refused);
                        return Err(
                            last.unwrap_or_else(|| PeerError::NoAddress(address.to_owned()))
                        );
                    }
                }
            }
        };
        tokio::time::timeout(timeout, attempt)
            .await
            .unwrap_or(Err(PeerError::Timeout(timeout)))
    }

    /// Connects to one address and exchanges hellos. With `fresh`, dials from a new port.
    pub(super) async fn connect(
        &self,
        source: &Source,
        remote: SocketAddr,
        fresh: bool,
    ) -> Result<Greeted, PeerError> {
        self.greet_if_new(self.handshake(source, remote, None, fresh).await?)
            .await
    }

    async fn handshake(
        &self,
        source: &Source,
        remote: SocketAddr,
        name: Option<&NodeName>,
        fresh: bool,
    ) -> Result<Connection, PeerError> {
        let config = self.settings.config();
        let common = &config.common;
        let quic = endpoint::towards(&common.quic, &*self.env.network, remote);
        let client = peer_client_config(
            &common.credentials,
            &quic,
            name,
            &self.env.random,
            &self.env.clock,
        )?;
        let server_name = common.cluster.proxy_dns_name();
        let endpoint = source.endpoint(&self.env, common, remote, fresh)?;
        let connecting = endpoint.connect_with(client, remote, &server_name)?;
        Ok(connecting.established().await?)
    }

    async fn greet_if_new(&self, connection: Connection) -> Result<Greeted, PeerError> {
        let proven = identity::identity(&connection)?.name;
        // Before the peer is notified of this connection.
        if self.links.best(&proven).is_some() {
            // Closing now could end the connection within the peer's handshake, which the peer would report as
            // abandoned.
            tokio::time::sleep(2 * connection.rtt()).await;
            self.close(&connection, &PeerError::Superfluous);
            return Err(PeerError::Superfluous);
        }
        match self.greet(&connection).await {
            Ok((control, peer)) => Ok((connection, control, peer)),
            Err(error) => {
                let error = error.or_end_of(&connection);
                self.close(&connection, &error);
                // The other end of the connection is this process, and has closed it first.
                if proven == self.settings.name && error.is_superseded() {
                    return Err(PeerError::Itself);
                }
                Err(error)
            }
        }
    }
}
