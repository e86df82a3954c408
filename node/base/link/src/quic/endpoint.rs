//! Creates QUIC endpoints on a node's network, with the TLS configuration of each kind of connection.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use certs::{Credentials, ForeignAuthority, TrustedClusters};
use mesh_config::QuicConfig;
use mesh_io::clock::WallClock;
use mesh_io::net::Network;
use mesh_proto::name::NodeName;
use mesh_proto::wire::{ALPN_AGENT, ALPN_PEER, ALPN_USER};
pub use mesh_quic::endpoint::Shard;
use mesh_quic::keys::EndpointKeys;
use mesh_quic::random::Random;
use mesh_quic::{ClientConfig, endpoint};

use super::driver::ServerConfigs;

/// An endpoint could not be created.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EndpointError {
    /// The UDP socket of a proxy.
    #[error("cannot listen for QUIC on udp {address} (quic.listen): {error}")]
    Bind {
        /// The requested address.
        address: SocketAddr,
        /// The cause.
        error: io::Error,
    },
    /// The TCP socket of a proxy.
    #[error(
        "cannot listen for WebSocket connections on tcp {address} (quic.websocket_listen): {error}"
    )]
    WebSocketBind {
        /// The requested address.
        address: SocketAddr,
        /// The cause.
        error: io::Error,
    },
    /// The socket of an outgoing connection.
    #[error(
        "cannot open a UDP socket to dial from: {0}; {advice}",
        advice = mesh_os::host::ADVICE.no_socket
    )]
    Socket(io::Error),
    /// The TLS configuration.
    #[error("cannot use the node's certificate for TLS: {0}")]
    Tls(#[from] certs::TlsError),
    /// The TLS configuration has no cipher suite that QUIC needs for its first packets.
    #[error(
        "the TLS provider lacks TLS13_AES_128_GCM_SHA256, which QUIC needs (RFC 9001, section 5)"
    )]
    NoInitialCipherSuite,
}

/// A bound endpoint.
#[derive(Debug)]
pub struct BoundEndpoint {
    /// The endpoint.
    pub endpoint: super::driver::Endpoint,
    /// Size of the receive buffer that the kernel granted, in bytes.
    pub receive_buffer_bytes: usize,
}

/// What a node needs to create endpoints.
#[derive(Debug, Clone, Copy)]
pub struct EndpointParts<'a> {
    /// Access to the network.
    pub network: &'a dyn Network,
    /// Source of randomness.
    pub random: &'a Random,
    /// Clock that validates certificates.
    pub clock: &'a WallClock,
    /// Identity of the node.
    pub credentials: &'a Credentials,
    /// Limits and timers.
    pub config: &'a QuicConfig,
    /// Secret keys.
    pub keys: &'a EndpointKeys,
}

/// Creates a proxy's endpoint on the current runtime. `alpn` lists the protocols that it serves, and `trusted` the
/// other clusters whose proxies it accepts. Endpoints that share an address must be created in the order of their
/// `shard`.
///
/// # Errors
/// [`EndpointError`].
pub fn listen(
    parts: &EndpointParts<'_>,
    address: SocketAddr,
    alpn: &[&[u8]],
    trusted: Arc<dyn TrustedClusters>,
    shard: Shard,
) -> Result<BoundEndpoint, EndpointError> {
    listen_with(parts, server_config(parts, alpn, trusted)?, address, shard)
}

/// Like [`listen`], with this server configuration.
pub fn listen_with(
    parts: &EndpointParts<'_>,
    server: ServerConfigs,
    address: SocketAddr,
    shard: Shard,
) -> Result<BoundEndpoint, EndpointError> {
    bind(parts, Some(server), address, shard)
}

/// Returns the server configuration of a proxy, with `alpn` and `trusted` as in [`listen`]. It can replace that of a
/// listening endpoint; existing connections keep theirs.
///
/// # Errors
/// [`EndpointError`].
pub fn server_config(
    parts: &EndpointParts<'_>,
    alpn: &[&[u8]],
    trusted: Arc<dyn TrustedClusters>,
) -> Result<ServerConfigs, EndpointError> {
    let tls = certs::proxy_server_config_trusting(
        parts.credentials,
        trusted,
        alpn,
        parts.clock.provider(),
    )?;
    server_config_with(parts, tls)
}

/// Like [`server_config`], with this TLS configuration.
pub fn server_config_with(
    parts: &EndpointParts<'_>,
    tls: rustls::ServerConfig,
) -> Result<ServerConfigs, EndpointError> {
    endpoint::server_config(tls, &parts.config.into(), parts.keys)
        .map_err(|_| EndpointError::NoInitialCipherSuite)
}

/// Returns `config` for a connection to `remote`. MTU discovery starts with the largest packet that can leave this
/// host. On most paths, it would find the same size a few round trips later.
#[must_use]
pub fn config_for_remote(
    config: &QuicConfig,
    network: &dyn Network,
    remote: SocketAddr,
) -> QuicConfig {
    QuicConfig {
        mtu_max: endpoint::mtu_max(config.mtu_max, remote, network.datagram_bytes_max(remote)),
        ..config.clone()
    }
}

/// Creates an endpoint for one outgoing connection, on the current runtime. Each attempt has its own endpoint, so
/// that a load balancer that hashes addresses and ports can select another proxy.
///
/// # Errors
/// [`EndpointError`].
pub fn outgoing(
    parts: &EndpointParts<'_>,
    remote: SocketAddr,
) -> Result<BoundEndpoint, EndpointError> {
    let address: SocketAddr = if remote.is_ipv6() {
        (std::net::Ipv6Addr::UNSPECIFIED, 0).into()
    } else {
        (std::net::Ipv4Addr::UNSPECIFIED, 0).into()
    };
    bind(parts, None, address, Shard::ALONE)
}

/// Returns the client configuration of an agent. With `proxy`, it accepts only the proxy of that name.
///
/// # Errors
/// [`EndpointError`].
pub fn agent_client_config(
    parts: &EndpointParts<'_>,
    proxy: Option<&NodeName>,
) -> Result<ClientConfig, EndpointError> {
    let time = parts.clock.provider();
    let tls = certs::client_config(parts.credentials, ALPN_AGENT, proxy, time)?;
    client_config(tls, parts.config, parts.random)
}

/// Returns the client configuration for a connection to another cluster, which is the same as that of the cluster's
/// agents. With `proxy`, it accepts only the proxy of that name.
///
/// # Errors
/// [`EndpointError`].
pub fn tunnel_client_config(
    parts: &EndpointParts<'_>,
    authority: &ForeignAuthority,
    proxy: Option<&NodeName>,
) -> Result<ClientConfig, EndpointError> {
    let time = parts.clock.provider();
    let tls = certs::foreign_client_config(parts.credentials, authority, ALPN_AGENT, proxy, time)?;
    client_config(tls, parts.config, parts.random)
}

/// Returns the client configuration for a connection between proxies. With `name`, it accepts only the proxy of that
/// name.
///
/// # Errors
/// [`EndpointError`].
pub fn peer_client_config(
    credentials: &Credentials,
    config: &QuicConfig,
    name: Option<&NodeName>,
    random: &Random,
    clock: &WallClock,
) -> Result<ClientConfig, EndpointError> {
    let tls = certs::client_config(credentials, ALPN_PEER, name, clock.provider())?;
    client_config(tls, config, random)
}

/// Returns the client configuration of a user, which accepts each proxy of the cluster.
///
/// # Errors
/// [`EndpointError`].
pub fn user_client_config(parts: &EndpointParts<'_>) -> Result<ClientConfig, EndpointError> {
    let time = parts.clock.provider();
    let tls = certs::client_config(parts.credentials, ALPN_USER, None, time)?;
    client_config(tls, parts.config, parts.random)
}

fn client_config(
    tls: rustls::ClientConfig,
    config: &QuicConfig,
    random: &Random,
) -> Result<ClientConfig, EndpointError> {
    endpoint::client_config(tls, &config.into(), random)
        .map_err(|_| EndpointError::NoInitialCipherSuite)
}

fn bind(
    parts: &EndpointParts<'_>,
    server: Option<ServerConfigs>,
    address: SocketAddr,
    shard: Shard,
) -> Result<BoundEndpoint, EndpointError> {
    let EndpointParts {
        network,
        random,
        config,
        keys,
        ..
    } = *parts;
    let listens = server.is_some();
    let bind_error = |error| {
        if listens {
            EndpointError::Bind { address, error }
        } else {
            EndpointError::Socket(error)
        }
    };
    let binding = network
        .bind_udp(address, shard.of.into())
        .map_err(bind_error)?;
    let endpoint = endpoint::create(
        binding.socket,
        network.quic_runtime(),
        server,
        &config.into(),
        keys,
        shard,
        random,
    )
    .map_err(bind_error)?;
    Ok(BoundEndpoint {
        endpoint,
        receive_buffer_bytes: binding.receive_buffer_bytes,
    })
}

#[cfg(test)]
mod tests {
    use mesh_io::net::SystemNetwork;

    use super::*;

    #[test]
    fn packets_larger_than_jumbo_frames_are_for_loopback() {
        let config = QuicConfig {
            mtu_max: 32_000,
            ..QuicConfig::default()
        };
        let mtu_max = |remote: &str| {
            let remote = remote.parse().expect("an address");
            config_for_remote(&config, &SystemNetwork, remote).mtu_max
        };
        assert_eq!(mtu_max("127.0.0.1:7443"), 32_000);
        assert_eq!(mtu_max("[::ffff:127.0.0.1]:7443"), 32_000);
        // An address for documentation. The route to it may reduce the value, but never increase it.
        assert!(mtu_max("192.0.2.1:7443") <= 8_952);
    }
}
