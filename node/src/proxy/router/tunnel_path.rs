//! Estimates how long data takes between this proxy and the agent of a stream.

use std::time::Duration;

use mesh_proto::transport_selection::PacketTransport;
use mesh_proto::wire::measured::{DialReport, OnwardPath};

use super::NextHop;
use crate::proxy::stream::Stream;

/// An upload up to this size needs about one round trip, whatever the rate.
const SMALL_UPLOAD_BYTES: u64 = 16 << 10;

/// The path of a stream. Its first hop is measured continuously, and the others when the stream was dialled.
#[derive(Debug, Clone, Default)]
pub(in crate::proxy) struct TunnelPath {
    /// `None` for a socket of this proxy.
    hop: Option<NextHop>,
    /// `None` if the first hop ends at the agent.
    onward_rtt: Option<Duration>,
    onward_bytes_per_second: Option<u32>,
}

impl TunnelPath {
    pub(super) fn new(hop: Option<NextHop>, stream: &Stream) -> Self {
        let (took, report) = stream.meter().dial();
        let to_proxy = hop.as_ref().filter(|hop| hop.leads_to_proxy());
        let onward_rtt = to_proxy.map(|hop| match report.onward {
            Some(onward) => onward.rtt,
            // An older proxy reports nothing, but the dial has crossed the same path.
            None => took.saturating_sub(report.connect_time + hop.rtt()),
        });
        Self {
            hop,
            onward_rtt,
            onward_bytes_per_second: report
                .onward
                .and_then(|it| it.link.to_agent.bytes_per_second),
        }
    }

    /// The round-trip time to the agent.
    pub(in crate::proxy) fn rtt(&self) -> Duration {
        self.hop.as_ref().map_or(Duration::ZERO, NextHop::rtt) + self.onward_rtt.unwrap_or_default()
    }

    /// Whether no packets arrive on the first hop.
    pub(in crate::proxy) fn is_down(&self) -> bool {
        let connection = self.hop.as_ref().map(NextHop::connection);
        connection.is_some_and(|it| it.is_silent() || !it.is_open())
    }

    /// The time that the slowest hop needs for `bytes`; `None` if its rate is unknown.
    pub(in crate::proxy) fn upload_time(&self, bytes: u64) -> Option<Duration> {
        let Some(hop) = self.hop.as_ref().filter(|_| bytes > SMALL_UPLOAD_BYTES) else {
            return Some(Duration::ZERO);
        };
        if hop.connection().transport() != PacketTransport::Udp {
            return None;
        }
        // If the first hop had delayed this upload, it would have a rate now.
        let mut rate = hop
            .connection()
            .quality()
            .bytes_per_second
            .unwrap_or(u32::MAX);
        if self.onward_rtt.is_some() {
            rate = rate.min(self.onward_bytes_per_second?);
        }
        Duration::from_secs(bytes).checked_div(rate)
    }

    /// Returns the measurements from this proxy to the target of `stream`, whose path this is.
    pub(in crate::proxy) fn report(&self, stream: &Stream) -> DialReport {
        let (_, report) = stream.meter().dial();
        let link = match &self.hop {
            Some(NextHop::Agent(connection)) if self.onward_rtt.is_none() => {
                Some(connection.link())
            }
            Some(_) | None => report.onward.map(|onward| onward.link),
        };
        let onward = link.map(|link| OnwardPath {
            rtt: self.rtt(),
            link,
        });
        DialReport { onward, ..report }
    }
}
