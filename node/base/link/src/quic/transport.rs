//! The limits of a connection, from the `[quic]` section of the config.

use mesh_config::QuicConfig;
use mesh_quic::transport;
pub use mesh_quic::transport::STREAMS_BEFORE_HELLO;
pub use mesh_quic::transport::StreamLimit;
use mesh_quic::{Connection, TransportConfig};

/// Returns the limits for a new connection, for either side.
#[must_use]
pub fn transport(config: &QuicConfig) -> TransportConfig {
    transport::transport(&config.into())
}

/// Raises the limits of a connection once the peer is known: see [`transport::admit`].
pub fn admit(connection: &Connection, config: &QuicConfig, streams: u32) {
    transport::admit(connection, &config.into(), streams);
}

/// Returns the connection's flow-control window in bytes.
#[must_use]
pub fn connection_window_bytes(config: &QuicConfig) -> u64 {
    transport::connection_window_bytes(&config.into())
}
