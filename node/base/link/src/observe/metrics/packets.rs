//! Packet counters of QUIC connections.

use std::sync::atomic::{AtomicU64, Ordering};

use mesh_quic::Connection;

use super::NodeMetrics;

/// Packets of one connection that were already added to the node's counters.
///
/// The task of the connection adds new packets when a stream opens, about once a minute, and when the connection
/// ends, because a scrape must not lock connections that are in use.
#[derive(Debug, Default)]
pub struct Packets {
    sent: AtomicU64,
    lost: AtomicU64,
}

impl Packets {
    /// Adds the packets sent and lost since the last call.
    pub fn count(&self, metrics: &NodeMetrics, connection: &Connection) {
        let path = connection.stats().path;
        for (counter, counted, now) in [
            (&metrics.packets_sent, &self.sent, path.sent_packets),
            (&metrics.packets_lost, &self.lost, path.lost_packets),
        ] {
            let before = counted.fetch_max(now, Ordering::Relaxed);
            counter.inc_by(now.saturating_sub(before));
        }
    }
}
