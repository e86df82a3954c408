//! Outgoing connections to proxies: those of agents, tunnels, users, peers and `mesh doctor`.
//!
//! | step | interface |
//! |---|---|
//! | find addresses, and try them | [`Transports::resolve`], [`race_then_greet`] |
//! | shake hands, over UDP or WebSocket | [`Connector::connect`] |
//! | open the control stream | [`FrameStream::request`] |
//! | record the result, and leave WebSocket again | [`Transports::accepted`], `Transports::return_to_udp` |
//! | replace an open connection | [`Transports::replace`] |
//! | handle a failure | [`Connector::classify`], [`close`] |

mod error;
mod handshake;
mod last_addresses;
mod rejection;
mod remembered;
mod remote;
mod replacement;
mod transports;
mod trial;
mod websocket;

use std::sync::Arc;
use std::time::Duration;

use certs::{ForeignAuthority, format_utc};
use futures_util::Stream;
use mesh_config::QuicConfig;
use mesh_io::net::race::{Alternating, Race};
use mesh_proto::close::CloseCode;
use mesh_proto::name::NodeName;
use mesh_proto::wire::{Answer, Frame};
use mesh_quic::timers::Timers;
use rustls::AlertDescription;
use tokio::sync::Notify;

pub use self::error::{ConnectError, ConnectErrorKind};
pub use self::error::{HandshakeError, REFUSED_BY_CLOCK};
pub use self::handshake::OutgoingConnection;
pub use self::remembered::RememberedAddresses;
pub use self::remote::{AddressUse, Remote};
pub use self::replacement::{
    Fingerprint, HandshakeCertificates, ReplaceReason, check_room, fingerprint, log_replacement,
};
pub(crate) use self::transports::log_return;
pub use self::transports::{TransportGuard, Transports};
pub(crate) use self::websocket::WebSocketError;
pub(super) use self::websocket::through_http_proxy;
use crate::quic::endpoint::{self, EndpointError, EndpointParts};
use crate::quic::frames::{FrameError, FrameReader};
use crate::quic::{
    ClientConfig, CloseReason, Connection, ConnectionError, Endpoint, ReadError, RecvStream,
    SendStream,
};

/// How long closing connections may notify their peers before the sockets close.
pub const CLOSE_GRACE: Duration = Duration::from_secs(1);

/// From this `quic.keepalive` on, an agent asks its proxies to follow its timers.
const SLOW_KEEPALIVE_MIN: Duration = Duration::from_secs(15);

/// The role in which a client connects. It selects the ALPN protocol and the trusted authority.
#[derive(Debug, Clone, Copy)]
pub enum ClientRole<'a> {
    Agent,
    /// A proxy that connects like an agent to the cluster of this authority.
    Tunnel(&'a ForeignAuthority),
    Peer,
    User,
}

/// Connects to one address of a proxy.
#[derive(Debug)]
pub struct Connector<'a> {
    parts: EndpointParts<'a>,
    role: ClientRole<'a>,
    transports: &'a Arc<Transports>,
    pub remote: Remote,
    /// If set, only the proxy of this name is accepted.
    pub proxy: Option<&'a NodeName>,
    /// The endpoint for connections over UDP. Without it, each handshake has a new port, so that a load balancer that
    /// hashes ports can select another proxy.
    pub listener: Option<&'a Endpoint>,
    /// The node's config, with the packet size limited to that of the route to `remote`.
    pub config: QuicConfig,
    /// Notified when the proxy has answered over TCP.
    proxy_runs: Notify,
}

impl<'a> Connector<'a> {
    pub fn new(
        transports: &'a Arc<Transports>,
        parts: EndpointParts<'a>,
        role: ClientRole<'a>,
        remote: Remote,
    ) -> Self {
        let config = match remote.udp() {
            Some(address) => endpoint::config_for_remote(parts.config, parts.network, address),
            None => parts.config.clone(),
        };
        Self {
            parts,
            role,
            transports,
            remote,
            proxy: None,
            listener: None,
            proxy_runs: Notify::new(),
            config,
        }
    }

    fn client_config(&self) -> Result<ClientConfig, EndpointError> {
        let (parts, proxy) = (self.parts(), self.proxy);
        match self.role {
            ClientRole::Agent => {
                let mut client = endpoint::agent_client_config(&parts, proxy)?;
                let QuicConfig {
                    keepalive,
                    idle_timeout,
                    ..
                } = self.config;
                if keepalive >= SLOW_KEEPALIVE_MIN {
                    Timers {
                        keepalive,
                        idle_timeout,
                    }
                    .request(&mut client, parts.random);
                }
                Ok(client)
            }
            ClientRole::Tunnel(authority) => {
                endpoint::tunnel_client_config(&parts, authority, proxy)
            }
            ClientRole::Peer => endpoint::peer_client_config(
                parts.credentials,
                parts.config,
                proxy,
                parts.random,
                parts.clock,
            ),
            ClientRole::User => endpoint::user_client_config(&parts),
        }
    }

    fn server_name(&self) -> String {
        match self.role {
            ClientRole::Tunnel(authority) => authority.cluster().proxy_dns_name(),
            ClientRole::Agent | ClientRole::Peer | ClientRole::User => {
                self.parts.credentials.identity().cluster.proxy_dns_name()
            }
        }
    }

    /// Explains why the connection ended before the proxy had accepted it.
    pub fn classify(&self, error: ConnectionError) -> ConnectError {
        let reason = CloseReason::of(&error);
        let no_protocol = CloseReason::AbortedByPeer(Some(AlertDescription::NoApplicationProtocol));
        if reason == no_protocol && matches!(self.role, ClientRole::User) {
            return ConnectError::ServesNoUsers;
        }
        match ConnectErrorKind::of(reason) {
            ConnectErrorKind::Timeout => self.timed_out(),
            ConnectErrorKind::Untrusted => ConnectError::Untrusted {
                identity: self.parts.credentials.identity().clone(),
                error: if reason == REFUSED_BY_CLOCK {
                    let now = format_utc(self.parts.clock.unix_time());
                    format!("{error}; this host's clock shows {now}, so check that first")
                } else {
                    error.to_string()
                },
            },
            ConnectErrorKind::Refused => ConnectError::Refused(error.to_string()),
            ConnectErrorKind::ResolveFailed | ConnectErrorKind::Failed => {
                ConnectError::Connection(error)
            }
        }
    }

    /// Returns the error for a handshake that took too long.
    pub fn timed_out(&self) -> ConnectError {
        let timeout = self.config.handshake_timeout;
        ConnectError::Timeout { timeout }
    }

    fn parts(&self) -> EndpointParts<'_> {
        EndpointParts {
            config: &self.config,
            ..self.parts
        }
    }
}

/// A stream that this side has opened with a request other than a dial.
#[derive(Debug)]
pub struct FrameStream {
    pub send: SendStream,
    pub recv: RecvStream,
    pub reader: FrameReader,
}

impl FrameStream {
    /// Opens a stream, sends the encoded `Open` frame with any frames that follow it, and reads the answer.
    pub async fn request(
        connection: &Connection,
        frames: &[u8],
    ) -> Result<(Self, Answer), FrameError> {
        let opened = connection.open_bi().await;
        let (mut send, mut recv) = opened.map_err(ReadError::ConnectionLost)?;
        // A refusal may arrive before all bytes were sent. The read reports other failures.
        let _ = send.write_all(frames).await;
        let mut reader = FrameReader::default();
        let answer = reader.next(&mut recv).await?;
        Ok((Self { send, recv, reader }, answer))
    }

    /// Reads the next frame. Cancel safe.
    pub async fn next<F: Frame>(&mut self) -> Result<F, FrameError> {
        self.reader.next(&mut self.recv).await
    }
}

/// Returns the first connection for which `handshake` and `greet` succeed. Otherwise returns the errors of all hellos, and
/// of the handshakes after the last hello.
///
/// Only handshakes run in parallel, because two addresses may belong to one proxy, which must not receive two hellos.
pub async fn race_then_greet<C, T, E, H, G>(
    mut names: impl Stream<Item = Result<Vec<Remote>, E>> + Unpin,
    handshake: impl Fn(Remote) -> H,
    greet: impl Fn(C) -> G,
) -> Result<T, Vec<E>>
where
    H: Future<Output = Result<C, E>>,
    G: Future<Output = Result<T, E>>,
{
    let mut remotes = Alternating::default();
    let mut errors = Vec::new();
    loop {
        match Race::QUIC.run(&mut remotes, &mut names, &handshake).await {
            Ok(connection) => match greet(connection).await {
                Ok(greeted) => return Ok(greeted),
                Err(error) => errors.push(error),
            },
            Err(failures) => {
                errors.extend(failures);
                return Err(errors);
            }
        }
    }
}

/// Closes the connection of a client endpoint, unless it has ended, and waits until the proxy is notified. Otherwise,
/// the proxy would keep the connection until its timeout.
pub async fn close(endpoint: &Endpoint, code: CloseCode, reason: &str) {
    endpoint.close(code.code().into(), reason.as_bytes());
    let _ = tokio::time::timeout(CLOSE_GRACE, endpoint.wait_idle()).await;
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;

    #[tokio::test]
    async fn the_next_address_follows_a_failed_handshake_or_hello() {
        // The handshake fails at port 1, and the hello at port 2.
        let fails_at =
            |bad, port| std::future::ready(if port == bad { Err(port) } else { Ok(port) });
        for (ports, expected) in [
            (vec![], Err(None)),
            (vec![1], Err(Some(1))),
            (vec![1, 2], Err(Some(2))),
            (vec![2, 1], Err(Some(1))),
            (vec![1, 2, 3, 4], Ok(3)),
        ] {
            let addresses = ports
                .iter()
                .map(|port| Remote::from(std::net::SocketAddr::from(([127, 0, 0, 1], *port))));
            let result = race_then_greet(
                stream::iter([Ok(addresses.collect())]),
                |remote| fails_at(1, remote.port()),
                |port| fails_at(2, port),
            );
            let result = result.await.map_err(|mut errors| errors.pop());
            assert_eq!(result, expected, "{ports:?}");
        }
    }
}
