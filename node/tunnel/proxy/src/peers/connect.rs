//! Opens a connection to a peer, and replaces it when necessary.
//!
//! [`super::maintain`] and [`super::source_connect`] decide whom to connect to, and when. They call
//! [`Peers::connect_any`] or [`Peers::connect`] for the QUIC handshake and the hellos, and pass the result to
//! [`Peers::serve_outgoing`].
//!
//! The proxy that has opened a connection also opens its *successor*, a second connection that replaces it:
//!
//! | the connection | reason for the successor |
//! |---|---|
//! | uses WebSocket | [`ReplaceReason::ReturnToUdp`] |
//! | has a certificate that either proxy has renewed since | [`ReplaceReason::Certificate`] |
//! | is [silent](mesh_proto::silence): probes get no answer | `None`, as for a first connection |
//!
//! The old connection stays open for its streams, and [`super::connection`] closes it when it is idle. Of the open
//! connections to a peer, `links.best` returns the one that gets new streams. `links.answering` returns the same one,
//! unless it is silent.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use mesh_io::tasks::or_pending;
use mesh_link::connect::{
    AddressUse, ClientRole, Connector, HandshakeCertificates, OutgoingConnection, Remote,
    ReplaceReason, TransportGuard, check_room, fingerprint, log_replacement, race_then_greet,
};
use mesh_link::final_end;
use mesh_link::quic::{Connection, Endpoint, identity};
use mesh_proto::close::CloseCode;
use mesh_proto::denials::Scope;
use mesh_proto::name::NodeName;
use mesh_proto::transport_selection::PacketTransport;
use mesh_quic::keys::EndpointKeys;
use tokio::time::{Instant, timeout_at};
use tracing::Instrument as _;

use super::Peers;
use super::hello::{PeerError, PeerHandshake};
use super::maintain::peer_addresses;
use crate::context::lifecycle::Phase;
use crate::log_target;

/// The wait between attempts to replace a silent connection.
const SILENT_RETRY: Duration = Duration::from_secs(1);

/// The endpoints from which this proxy connects to peers.
pub(super) struct ClientEndpoints {
    /// The endpoint on which the proxy also listens. Without one, each connection over UDP has a port of its own.
    pub(super) endpoint: Option<Endpoint>,
    /// The keys of endpoints that accept no connections.
    pub(super) keys: EndpointKeys,
}

/// A connection that this proxy has opened, after both hellos.
pub(super) struct OutgoingPeer {
    pub(super) hellos: PeerHandshake,
    /// The `host:port` at which the peer answered.
    pub(super) authority: String,
    /// The certificates that both proxies used in the handshake, to detect when either has renewed its own.
    certificates: HandshakeCertificates,
    /// Counts the connection for the choice between UDP and WebSocket, and records its end when dropped.
    transport: TransportGuard,
}

/// A connection before the hellos.
struct PendingPeer {
    outgoing: OutgoingConnection,
    authority: String,
    certificates: HandshakeCertificates,
    /// The deadline for the hellos.
    until: Instant,
}

impl Peers {
    /// Connects to the first peer that answers at one of `addresses`, and exchanges hellos. With `name`, accepts only
    /// the proxy of that name. Fails with [`PeerError::Superfluous`] if that peer already has a connection that
    /// answers.
    pub(super) async fn connect_any(
        &self,
        endpoints: &ClientEndpoints,
        addresses: &[(String, AddressUse)],
        name: Option<&NodeName>,
    ) -> Result<OutgoingPeer, PeerError> {
        self.connect_with_reason(None, endpoints, addresses, name)
            .await
    }

    /// Like [`Self::connect_any`]. With a `reason`, the connection replaces an open one.
    async fn connect_with_reason(
        &self,
        reason: Option<ReplaceReason>,
        endpoints: &ClientEndpoints,
        addresses: &[(String, AddressUse)],
        name: Option<&NodeName>,
    ) -> Result<OutgoingPeer, PeerError> {
        let timeout = self.settings.handshake_timeout();
        // One timeout for the resolver, and one for each name, however many addresses it has.
        let end = addresses
            .iter()
            .fold(Instant::now() + timeout, |end, _| end + timeout);

        let names: FuturesUnordered<_> = addresses
            .iter()
            .map(|(address, usage)| async move {
                Ok(self.transports.resolve(address, *usage, timeout).await?)
            })
            .collect();
        let handshake = |remote| {
            let until = end.min(Instant::now() + timeout);
            let from_new_port = false;
            Box::pin(self.handshake(endpoints, remote, name, from_new_port, until))
        };
        let greet = |pending| self.greet_if_new(pending, reason);

        // The handshakes run in parallel, but the hellos do not, because two addresses may lead to one proxy.
        let greeted = race_then_greet(names, handshake, greet).await;
        greeted.map_err(|errors| {
            // Report a rejection by a proxy if there is one. It explains more than the timeout of another address,
            // which is noticed last.
            let is_answer = |error: &PeerError| {
                !matches!(
                    error,
                    PeerError::Timeout(_) | PeerError::Connect(_) | PeerError::CannotConnect(_)
                )
            };
            let error = errors.into_iter().max_by_key(is_answer);
            error.unwrap_or_else(|| PeerError::NoAddress(list(addresses)))
        })
    }

    /// Connects to one resolved address of `proxy.peers`, and exchanges hellos. `from_new_port` avoids the listening
    /// port, so that a load balancer may choose another proxy.
    pub(super) async fn connect(
        &self,
        endpoints: &ClientEndpoints,
        remote: Remote,
        from_new_port: bool,
    ) -> Result<OutgoingPeer, PeerError> {
        let until = Instant::now() + self.settings.handshake_timeout();
        let handshake =
            || Box::pin(self.handshake(endpoints, remote.clone(), None, from_new_port, until));
        let greeted = self.greet_if_new(handshake().await?, None).await;

        // One of the two proxies may have missed the lifting of the other's denial.
        let denials = &self.settings.denials;
        if greeted.as_ref().is_err_and(PeerError::is_denial)
            && denials.status.now().digests.signed != 0
            && let Ok(pending) = handshake().await
        {
            let connection = &pending.outgoing.connection;
            let exchange = Box::pin(denials.exchange(connection, Scope::Signed));
            let _ = timeout_at(until, exchange).await;
            connection.close(CloseCode::Done.code().into(), b"");
        }
        greeted
    }

    /// Serves a connection to `address`, and those that replace it, until all have ended. Returns why the last one
    /// ended.
    pub(super) async fn serve_outgoing(
        self: &Arc<Self>,
        endpoints: &ClientEndpoints,
        address: &str,
        peer: OutgoingPeer,
    ) -> PeerError {
        let name = peer.hellos.peer.name.clone();

        // The open connections, oldest first. Only the newest one gets a successor.
        let mut open = vec![(peer.hellos.connection.clone(), peer.certificates.clone())];
        let mut serving = FuturesUnordered::new();
        serving.push(self.serve_connection(peer));
        loop {
            debug_assert!(!serving.is_empty());
            // A replaced connection is used again if its successor ends first.
            open.retain(|(connection, _)| connection.close_reason().is_none());
            let newest = open.last().cloned();
            let mut successor = pin!(or_pending(newest.as_ref().map(
                |(connection, certificates)| {
                    self.successor(endpoints, address, &name, connection, certificates)
                }
            )));
            loop {
                tokio::select! {
                    biased;
                    Some(error) = serving.next() => {
                        if serving.is_empty() {
                            return error;
                        }
                        // If the newest connection has ended, another one now needs a successor. The end of an older
                        // one must not interrupt the running attempt.
                        if newest.as_ref().is_some_and(|(newest, _)| newest.close_reason().is_some()) {
                            break;
                        }
                    }
                    peer = &mut successor => {
                        open.push((peer.hellos.connection.clone(), peer.certificates.clone()));
                        serving.push(self.serve_connection(peer));
                        break;
                    }
                }
            }
        }
    }

    /// Completes with the connection that replaces `connection`, which was opened to `address`.
    async fn successor(
        &self,
        endpoints: &ClientEndpoints,
        address: &str,
        name: &NodeName,
        connection: &Connection,
        certificates: &HandshakeCertificates,
    ) -> OutgoingPeer {
        // Agents spread their attempts over time, because a proxy has many of them. Peers do not.
        let no_spread = || Duration::ZERO;

        // Completes when a certificate of the handshake is outdated, and this proxy is the one to replace the
        // connection.
        let outdated = async {
            certificates.outdated(no_spread).await;
            let mut links = self.links.changes();
            // Only the proxy that has opened the connection in use replaces it, and only while it does not drain.
            // `best.outgoing_certificates` is `None` if the peer has opened it.
            while self.lifecycle.phase() == Phase::Draining
                || self
                    .links
                    .best(name)
                    .is_none_or(|best| best.outgoing_certificates.is_none())
            {
                links.changed().await;
            }
        };

        let transport = connection.transport();
        let attempt =
            |reason| self.connect_again(endpoints, address, name, transport, Some(reason));
        // Calls `attempt` until it succeeds: periodically if the connection uses WebSocket, and once `outdated` has
        // completed.
        let replaced = self
            .transports
            .replace(name, transport, outdated, no_spread, attempt);
        tokio::select! {
            biased;
            (peer, reason) = replaced => {
                log_replacement(name, &peer.hellos.connection, reason);
                peer
            }
            peer = self.connect_while_silent(endpoints, address, name, connection) => peer,
        }
    }

    /// Tries to connect to the peer while `connection` and all other connections to it are silent. Completes with the
    /// new connection.
    async fn connect_while_silent(
        &self,
        endpoints: &ClientEndpoints,
        address: &str,
        name: &NodeName,
        connection: &Connection,
    ) -> OutgoingPeer {
        loop {
            connection.until_silence_is(true).await;
            // The silence may mean that UDP is blocked, which affects the transport of the next attempt.
            self.transports.silent(connection, Duration::ZERO);
            if self.links.answering(name).is_none()
                && let Ok(peer) = Box::pin(self.connect_again(
                    endpoints,
                    address,
                    name,
                    connection.transport(),
                    None,
                ))
                .await
            {
                return peer;
            }
            tokio::time::sleep(SILENT_RETRY).await;
        }
    }

    /// Serves one connection until it ends, in a span that adds the peer's address and name to each log line.
    async fn serve_connection(self: &Arc<Self>, peer: OutgoingPeer) -> PeerError {
        let OutgoingPeer {
            hellos,
            certificates,
            transport,
            ..
        } = peer;
        let connection = hellos.connection.clone();
        let span = tracing::info_span!(
            target: log_target::PEERS, "conn", remote = %connection.remote_address(),
            transport = connection.transport().as_str(), proxy = %hellos.peer.name
        );
        // A certificate can state a final end, at which `enforce` closes the connection. `serve_link` then returns.
        let error = tokio::select! {
            biased;
            never = final_end::enforce(&connection, &self.env.clock) => match never {},
            error = self.serve_link(hellos, Some(certificates)).instrument(span) => error,
        };
        self.close(&connection, &error);
        drop(transport);
        error
    }

    /// Opens another connection to a peer that is already connected over `transport`: at the addresses that it
    /// advertises, and at the one that was used before (`previous`). `reason` is `None` if the existing connection is
    /// silent.
    async fn connect_again(
        &self,
        endpoints: &ClientEndpoints,
        previous: &str,
        name: &NodeName,
        transport: PacketTransport,
        reason: Option<ReplaceReason>,
    ) -> Result<OutgoingPeer, String> {
        // Replaced connections stay open for their streams, so their number is limited.
        check_room(self.links.of(name).len())?;
        let mut members = self.membership.members().into_iter();
        let member = members.find(|known| known.profile.name == *name);
        let member = member.ok_or("it is not a member of the mesh")?;
        let mut addresses = peer_addresses(&member.profile).to_vec();
        addresses.retain(|address| address != previous);
        addresses.push(previous.to_owned());

        // A URL that was used before comes from the config, also if a reload has removed it since. It may be the only
        // address of a peer that advertises none.
        let is_configured = |address: &String| {
            (address == previous && address.contains('/'))
                || self.settings.config().peers.contains(address)
        };
        let with_usage = |address| {
            // Both proxies prefer UDP, so a WebSocket could not replace a UDP connection that still answers.
            let usage = if reason.is_some_and(|reason| {
                reason == ReplaceReason::ReturnToUdp || transport == PacketTransport::Udp
            }) {
                // Connects over UDP only.
                AddressUse::ReturnToUdp
            } else if is_configured(&address) {
                AddressUse::Configured
            } else {
                AddressUse::Advertised
            };
            (address, usage)
        };
        let addresses: Vec<_> = addresses.into_iter().map(with_usage).collect();
        tracing::trace!(target: log_target::PEERS, peer = %name, address = list(&addresses), ?reason, is_silent = reason.is_none(), "dialling a replacement for a connection");
        self.connect_with_reason(reason, endpoints, &addresses, Some(name))
            .await
            .map_err(|error| format!("{}: {error}", list(&addresses)))
    }

    /// Performs the QUIC handshake with one address, by the deadline `until`. With `name`, accepts only the proxy of
    /// that name. Connects from the listening port, unless `from_new_port` is set.
    async fn handshake(
        &self,
        endpoints: &ClientEndpoints,
        remote: Remote,
        name: Option<&NodeName>,
        from_new_port: bool,
        until: Instant,
    ) -> Result<PendingPeer, PeerError> {
        let authority = remote.authority.clone();
        let config = self.settings.config();
        let parts = self.env.endpoint_parts(&config.common, &endpoints.keys);
        let mut connector = Connector::new(&self.transports, parts, ClientRole::Peer, remote);
        connector.proxy = name;
        connector.listener = endpoints.endpoint.as_ref().filter(|_| !from_new_port);
        let outgoing = connector.connect(until).await?;
        let own = fingerprint(&config.common.credentials);
        let certificates = HandshakeCertificates::new(own, &outgoing.connection);
        Ok(PendingPeer {
            outgoing,
            authority,
            certificates,
            until,
        })
    }

    /// Exchanges hellos, unless another connection to the same peer makes this one unnecessary.
    ///
    /// Only the certificate shows which proxy is behind an address, so this check follows the QUIC handshake. An
    /// existing connection that is not silent suffices if:
    ///
    /// - there is no `reason` to replace it;
    /// - the reason is to return to UDP, and it already uses UDP;
    /// - the reason is a new certificate, and the peer has opened it, and will therefore replace it.
    async fn greet_if_new(
        &self,
        pending: PendingPeer,
        reason: Option<ReplaceReason>,
    ) -> Result<OutgoingPeer, PeerError> {
        let PendingPeer {
            outgoing,
            authority,
            certificates,
            until,
        } = pending;
        let connection = &outgoing.connection;
        let certified = identity::identity(connection)?.name;

        // Check before the hello, after which the peer would register this connection.
        if self
            .links
            .answering(&certified)
            .is_some_and(|best| match reason {
                None => true,
                Some(ReplaceReason::ReturnToUdp) => best.is_udp(),
                Some(ReplaceReason::Certificate) => best.outgoing_certificates.is_none(),
            })
        {
            tracing::trace!(target: log_target::PEERS, peer = %certified, ?reason, "dropping a new connection because an existing one suffices");
            // Closing now could end the connection within the peer's handshake, which the peer would report as
            // abandoned.
            tokio::time::sleep(2 * connection.rtt()).await;
            self.close(connection, &PeerError::Superfluous);
            return Err(PeerError::Superfluous);
        }

        let Ok(greeted) = timeout_at(until, self.greet(connection)).await else {
            // Some firewalls pass a handshake and then drop the flow, so this counts as evidence against UDP.
            self.transports.stalled(connection);
            return Err(PeerError::Timeout(self.settings.handshake_timeout()));
        };
        match greeted {
            Ok(hellos) => Ok(OutgoingPeer {
                hellos,
                authority,
                certificates,
                transport: self.transports.accepted(&certified, &outgoing),
            }),
            Err(error) => {
                let error = error.or_close_reason(connection);
                self.close(connection, &error);
                // If this proxy has connected to itself, its accepting side notices that first, and closes with the
                // code `Superseded` before it sends a hello.
                if certified == self.settings.name && error.is_superseded() {
                    return Err(PeerError::Itself);
                }
                Err(error)
            }
        }
    }
}

/// Formats addresses for a message.
pub(super) fn list(addresses: &[(String, AddressUse)]) -> String {
    let texts: Vec<_> = addresses.iter().map(|(text, _)| text.as_str()).collect();
    texts.join(", ")
}
