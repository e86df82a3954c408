//! Tests whether a firewall still cuts UDP flows, on a connection that the proxy does not use for streams.

use bytes::Bytes;
use mesh_proto::close::CloseCode;
use mesh_proto::wire::{Open, OpenControl};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::{ConnectError, Connector, FrameStream, HandshakeError, close};
use crate::quic::{Connection, frames};

/// The size of the datagrams, which fits any path. The proxy acknowledges and discards them.
const DATAGRAM_BYTES: u16 = 1000;

/// The most datagrams that wait to be sent. They fit into the connection's buffer.
const QUEUED_MAX: u64 = 64;

/// Returns the bytes that a trial needs to match `connection`, whether a firewall counts bytes or packets.
pub(super) fn carried_bytes(connection: &Connection) -> u64 {
    let stats = connection.stats();
    let packets = stats.udp_tx.datagrams + stats.udp_rx.datagrams;
    (stats.udp_tx.bytes + stats.udp_rx.bytes).max(packets.saturating_mul(DATAGRAM_BYTES.into()))
}

impl Connector<'_> {
    /// Sends up to `bytes` in half of the time that is left, and fails unless the proxy answers after that half.
    pub(super) async fn run_trial(&self, bytes: u64, until: Instant) -> Result<(), HandshakeError> {
        let quarter = until.saturating_duration_since(Instant::now()) / 4;
        let half_time = until - 2 * quarter;
        let open =
            frames::encode(&Open::Control(OpenControl::probe())).map_err(ConnectError::protocol)?;
        let outgoing = self.over_udp().await?;
        let connection = &outgoing.connection;
        let survives = async {
            let Ok(_control) = FrameStream::request(connection, &open).await else {
                return false;
            };
            // A slow line carries less, and must be able to pass too.
            let _ = timeout_at(half_time, send_padding(connection, bytes)).await;
            sleep_until(half_time).await;
            connection.answers().await
        };
        let has_survived = timeout_at(until - quarter, survives).await == Ok(true);
        close(&outgoing.endpoint, CloseCode::Done, "").await;
        has_survived
            .then_some(())
            .ok_or_else(|| self.timed_out().into())
    }
}

async fn send_padding(connection: &Connection, bytes: u64) {
    let padding = Bytes::from(vec![0; DATAGRAM_BYTES.into()]);
    for queued in 0..bytes / u64::from(DATAGRAM_BYTES) {
        while queued >= connection.stats().frame_tx.datagram + QUEUED_MAX {
            if !connection.answers().await {
                return;
            }
        }
        if connection.send_datagram(padding.clone()).is_err() {
            return;
        }
    }
}
