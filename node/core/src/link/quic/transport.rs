//! The limits of a connection, from the `[quic]` section of the config.

pub use mesh_quic::transport::STREAMS_BEFORE_HELLO;
pub use mesh_quic::transport::StreamLimit;
use mesh_quic::transport::{self, Algorithm, Limits};
use mesh_quic::{Connection, TransportConfig};

use crate::config::{Congestion, QuicConfig};

impl From<&QuicConfig> for Limits {
    fn from(config: &QuicConfig) -> Self {
        // Slow readers must reach the node's budget, which resets some of them, before they block a connection.
        let budget_streams = config.buffer_bytes_max / u64::from(config.stream_window_bytes.max(1));
        let budget_streams = u32::try_from(budget_streams).unwrap_or(u32::MAX);
        Self {
            stream_window_bytes: config.stream_window_bytes,
            stalled_streams_max: config.stalled_streams_max.max(budget_streams),
            streams_max: config.streams_max,
            keepalive: config.keepalive,
            idle_timeout: config.idle_timeout,
            mtu_max: config.mtu_max,
            congestion: match config.congestion {
                Congestion::Tolerant => Algorithm::Tolerant,
                Congestion::Cubic => Algorithm::Cubic,
                Congestion::Bbr => Algorithm::Bbr,
            },
        }
    }
}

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
