//! Binds the UDP endpoints of a proxy, and accepts the QUIC connections of agents, users and other proxies.
//!
//! One QUIC endpoint is driven by one thread. To use several cores, a proxy runs several *shards*: threads that each
//! have an endpoint of their own, all on the same UDP address. At its start, the proxy builds its TLS configuration
//! with [`server_config`] and binds the endpoints with [`listen()`]. An [`accept::QuicAcceptor`] then accepts the
//! connections of each endpoint.
//!
//! | file | contents |
//! |---|---|
//! | `accept.rs` | authenticates QUIC connections, and passes each to the server for its protocol |
//! | `admission.rs` | limits the rate of handshakes and the number of connections |
//! | `applicants.rs` | serves clients that may only request a certificate: new machines and expired agents |
//! | `websocket.rs` | accepts QUIC connections over TCP, for networks that block UDP |

pub(crate) mod accept;
pub(crate) mod admission;
mod applicants;
pub(crate) mod websocket;

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use mesh_config::WebSocketListen;
use mesh_link::observe::metrics::gauge_value;
use mesh_link::quic::Endpoint;
use mesh_link::quic::driver::ServerConfigs;
use mesh_link::quic::endpoint::{self, EndpointError, EndpointParts, Shard};
use mesh_proto::wire::{ALPN_AGENT, ALPN_PEER, ALPN_USER};
use mesh_quic::keys::EndpointKeys;
use tokio::runtime::Handle;

use self::applicants::ExpiryRecorder;
use crate::context::environment::Environment;
use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;

/// The ALPN protocols that a proxy's endpoint accepts.
const ALPNS: [&[u8]; 3] = [ALPN_AGENT, ALPN_PEER, ALPN_USER];

/// The placeholder for the address of a proxy without a UDP port. It is a wildcard, so the proxy does not advertise it.
const NO_UDP_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// The delay after a failed accept of a TCP connection, on the WebSocket listener or an ingress. The usual cause is a
/// lack of file descriptors, so an immediate retry would fail too.
pub(super) const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How often a listener repeats its warning about failed accepts.
pub(super) const ACCEPT_WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// Binds an endpoint for each shard. Returns their common address and the endpoints, or [`NO_UDP_ADDRESS`] and none if
/// the UDP port is turned off.
///
/// By default, the WebSocket listener uses the same port number for TCP. If the system chooses the UDP port, this
/// function therefore tries several times to get one that is free for TCP too.
pub(super) fn listen(
    env: &Environment,
    settings: &ProxySettings,
    keys: &EndpointKeys,
    server: &ServerConfigs,
    shards: &[Handle],
) -> Result<(SocketAddr, Vec<Endpoint>), EndpointError> {
    const ATTEMPTS_MAX: usize = 16;
    if !settings.config().transport.udp_listen {
        return Ok((NO_UDP_ADDRESS, Vec::new()));
    }

    let needs_both = settings.config().common.quic.listen.port() == 0
        && settings.config().transport.websocket_listen == WebSocketListen::SameAsQuic;
    // Tests the TCP port with a listener that is dropped at once.
    let is_in_use = |address| {
        env.network
            .listen(address)
            .is_err_and(|error| error.kind() == std::io::ErrorKind::AddrInUse)
    };

    let mut bound = bind_shards(env, settings, keys, server, shards)?;
    for _ in 1..ATTEMPTS_MAX {
        let udp_address = bound.0;
        if !needs_both || !is_in_use(udp_address) {
            break;
        }
        bound = bind_shards(env, settings, keys, server, shards)?;
    }
    // If the last port is in use for TCP too, the proxy runs without its own WebSocket listener, and warns of that.
    Ok(bound)
}

/// Binds an endpoint for each shard, all on one address.
fn bind_shards(
    env: &Environment,
    settings: &ProxySettings,
    keys: &EndpointKeys,
    server: &ServerConfigs,
    shards: &[Handle],
) -> Result<(SocketAddr, Vec<Endpoint>), EndpointError> {
    let mut endpoints = Vec::new();
    let config = settings.config();
    let mut address = config.common.quic.listen;
    // The config allows at most 64 shards.
    let of = u8::try_from(shards.len()).unwrap_or(u8::MAX);
    if of > 1 {
        // Check that the port is free. The shards bind it in shared mode, which would also succeed if another proxy of
        // the same system user had it, and would take that proxy's packets. So first bind an exclusive socket, as for
        // one shard, and drop it again.
        address = env
            .network
            .bind_udp(address, 1)
            .and_then(|alone| alone.socket.local_addr())
            .map_err(|error| EndpointError::Bind { address, error })?;
    }

    for (number, shard) in (0..of).zip(shards) {
        // The socket and driver of an endpoint stay on the runtime on which they are created.
        let bound = {
            let _entered = shard.enter();
            endpoint::listen_with(
                &env.endpoint_parts(&config.common, keys),
                server.clone(),
                address,
                Shard { number, of },
            )?
        };
        env.node_metrics
            .udp_rcvbuf_bytes
            .set(gauge_value(bound.receive_buffer_bytes));
        // If the system has chosen the port, the next shards must bind the same one.
        address = bound
            .endpoint
            .local_addr()
            .map_err(|error| EndpointError::Bind { address, error })?;
        endpoints.push(bound.endpoint);
    }
    Ok((address, endpoints))
}

/// Returns the configuration for new connections of nodes and users. Its TLS verifier also accepts [`applicants`], and
/// records agents with expired certificates in `directory`.
pub(super) fn server_config(
    parts: &EndpointParts<'_>,
    settings: &Arc<ProxySettings>,
    directory: &Arc<AgentDirectory>,
) -> Result<ServerConfigs, EndpointError> {
    let expired = Arc::new(ExpiryRecorder {
        settings: settings.clone(),
        directory: directory.clone(),
    });
    let trust = settings.trust.clone();
    let time = parts.clock.provider();
    let tls =
        certs::proxy_server_config_admitting(parts.credentials, trust, expired, &ALPNS, time)?;
    endpoint::server_config_with(parts, tls)
}
