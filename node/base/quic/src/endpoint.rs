//! Creates endpoints, and the configurations with which they connect and accept.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

pub use quinn::crypto::rustls::NoInitialCipherSuite;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{AsyncUdpSocket, ClientConfig, ConnectionId, EndpointConfig, Runtime};

pub use crate::connection_id::Shard;
use crate::connection_id::SignedConnectionIds;
use crate::driver::{Endpoint, ServerConfigs};
use crate::keys::EndpointKeys;
use crate::random::Random;
use crate::session::Watched;
use crate::transport::{Limits, transport};

/// UDP payload that each QUIC path supports, in bytes (RFC 9000, section 14).
const MTU_MIN: u16 = 1200;

/// Maximum UDP payload of Ethernet's jumbo frames over IPv6, in bytes. If the first hop supports more, as in
/// user-mode networks of some containers, the path behind it does not. Probes so large that the initial window holds
/// no other packet would also delay the first requests of a connection.
const MTU_OTHER_HOSTS_MAX: u16 = 8_952;

/// Maximum number of half-open connections. Further ones are refused immediately.
const HALF_OPEN_MAX: usize = 4096;

/// Maximum bytes buffered for a connection that was not accepted yet.
const HALF_OPEN_BYTES_MAX: u64 = 64 << 10;

/// Maximum bytes buffered for all connections that were not accepted yet.
const HALF_OPEN_TOTAL_BYTES_MAX: u64 = 32 << 20;

/// Minimum interval between two stateless resets. With quinn's default of 20 ms, a restarted proxy would answer 50
/// agents per second, and the others would wait for their idle timeout. Any interval allows only one reset for each
/// batch of packets. A reset is smaller than the packet that triggers it, and only ids with this proxy's tag trigger one.
const RESET_INTERVAL_MIN: Duration = Duration::ZERO;

/// Creates an endpoint on `socket`. With `server`, it also accepts connections.
///
/// # Errors
/// Returns an error if the socket has no local address.
pub fn create(
    socket: Arc<dyn AsyncUdpSocket>,
    runtime: Arc<dyn Runtime>,
    server: Option<ServerConfigs>,
    limits: &Limits,
    keys: &EndpointKeys,
    shard: Shard,
    random: &Random,
) -> io::Result<Endpoint> {
    Endpoint::new(
        config(limits.mtu_max, keys, shard, random),
        server,
        socket,
        runtime,
    )
}

pub(crate) fn config(
    mtu_max: u16,
    keys: &EndpointKeys,
    shard: Shard,
    random: &Random,
) -> EndpointConfig {
    let reset_key = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, &keys.reset);
    let mut endpoint = EndpointConfig::new(Arc::new(reset_key));
    let (connection_id_key, ids_random) = (keys.connection_id, random.clone());
    endpoint.cid_generator(move || {
        Box::new(SignedConnectionIds::new(
            connection_id_key,
            shard,
            ids_random.generator(),
        ))
    });
    endpoint.rng_seed(Some(random.bytes()));
    endpoint.min_reset_interval(RESET_INTERVAL_MIN);
    // MTU discovery does not exceed the limit that the receiver announces here. The value is in range because of the
    // bounds in the config (1,200 to 65,000).
    let _ = endpoint.max_udp_payload_size(mtu_max);
    endpoint
}

/// Returns the configuration for accepted connections.
///
/// # Errors
/// Returns an error if `tls` lacks the cipher suite of QUIC's first packets.
pub fn server_config(
    tls: rustls::ServerConfig,
    limits: &Limits,
    keys: &EndpointKeys,
) -> Result<ServerConfigs, NoInitialCipherSuite> {
    let limits = limits.for_server();
    let other_hosts = Limits {
        mtu_max: limits.mtu_max.min(MTU_OTHER_HOSTS_MAX),
        ..limits
    };
    let crypto = Watched::new(QuicServerConfig::try_from(tls)?);
    let token_key =
        aws_lc_rs::hkdf::Salt::new(aws_lc_rs::hkdf::HKDF_SHA256, &[]).extract(&keys.token);
    let mut server = quinn::ServerConfig::new(Arc::new(crypto), Arc::new(token_key));
    server
        .transport_config(Arc::new(transport(&other_hosts)))
        .max_incoming(HALF_OPEN_MAX)
        .incoming_buffer_size(HALF_OPEN_BYTES_MAX)
        .incoming_buffer_size_total(HALF_OPEN_TOTAL_BYTES_MAX)
        .migration(true);
    let mut loopback = server.clone();
    loopback.transport_config(Arc::new(transport(&limits)));
    Ok(ServerConfigs {
        elsewhere: server,
        loopback,
    })
}

/// Returns the configuration for an outgoing connection.
///
/// # Errors
/// Returns an error if `tls` lacks the cipher suite of QUIC's first packets.
pub fn client_config(
    tls: rustls::ClientConfig,
    limits: &Limits,
    random: &Random,
) -> Result<ClientConfig, NoInitialCipherSuite> {
    let crypto = Watched::new(QuicClientConfig::try_from(tls)?);
    let mut client = ClientConfig::new(Arc::new(crypto));
    client.transport_config(Arc::new(transport(limits)));
    let random = random.clone();
    // Longer than the 8 bytes that RFC 9000, section 7.2 requires.
    client.initial_dst_cid_provider(Arc::new(move || ConnectionId::new(&random.bytes::<16>())));
    Ok(client)
}

/// Returns the upper bound of MTU discovery for a connection to `remote`. `first_hop` is the largest packet that can
/// leave this host, if it is known. All sizes are bytes of UDP payload.
#[must_use]
pub fn mtu_max(configured: u16, remote: SocketAddr, first_hop: Option<u16>) -> u16 {
    let max = if remote.ip().to_canonical().is_loopback() {
        configured
    } else {
        configured.min(MTU_OTHER_HOSTS_MAX)
    };
    first_hop.map_or(max, |bytes| max.min(bytes).max(MTU_MIN))
}
