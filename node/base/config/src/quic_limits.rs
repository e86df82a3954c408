//! Converts the `[quic]` section into the limits of a connection.

use mesh_quic::transport::{Algorithm, Limits};

use crate::{Congestion, QuicConfig};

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
