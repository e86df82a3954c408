//! The route of an open stream: whether it is silent, and how long data takes between this proxy and the agent.
//!
//! A route consists of the first hop ([`NextHop`]), which is a QUIC connection of this proxy, and the *onward* part,
//! which exists if that hop ends at another proxy. The router builds it after the dial. The HTTP ingress
//! allows for the route in its timeouts, and `failover.rs` watches it for [silence](mesh_proto::silence): a connection
//! that is open, but does not answer.

use std::net::SocketAddr;
use std::time::Duration;

use mesh_proto::name::AgentName;
use mesh_proto::silence::LOOK_INTERVAL;
use mesh_proto::transport_selection::PacketTransport;
use mesh_proto::wire::measured::{DialReport, OnwardPath};
use tokio::time::{sleep, timeout};

use crate::router::hop::NextHop;
use crate::router::hop::find::HopFinder;
use crate::router::stream::Stream;

/// An upload up to this size needs about one round trip, whatever the rate. [`StreamRoute::upload_time`] is zero for
/// it.
const SMALL_UPLOAD_BYTES: u64 = 16 << 10;

/// The route of a stream. Its first hop is measured continuously, and the others when the stream was dialled.
#[derive(Debug, Clone, Default)]
pub struct StreamRoute {
    /// The first hop, and the agent. A socket of this proxy has neither.
    pub(in crate::router) hop: Option<(NextHop, AgentName)>,
    /// The round-trip time from the end of the first hop to the agent. `None` if the first hop ends at the agent.
    onward_rtt: Option<Duration>,
    /// The rate towards the agent that the next proxy has reported, if any.
    onward_bytes_per_second: Option<u32>,
    /// The address of the target, if this proxy has connected to it itself.
    pub direct_peer: Option<SocketAddr>,
}

impl StreamRoute {
    /// Returns the route of a new stream. `agent` is `None` for a target of this proxy.
    pub(in crate::router) fn new(
        stream: &Stream,
        agent: Option<AgentName>,
        finder: &HopFinder,
    ) -> Self {
        let (Stream::Tunnel(tunnel), Some(agent)) = (stream, agent) else {
            return Self {
                direct_peer: stream.direct_peer(),
                ..Self::default()
            };
        };

        let hop = finder.hop_of(&agent, tunnel);

        // `took` is the time from the request to its answer, and `report` has the measurements in that answer.
        let (took, report) = stream.meter().dial();
        let to_proxy = hop.as_ref().filter(|hop| hop.leads_to_proxy());
        let onward_rtt = to_proxy.map(|hop| match report.onward {
            Some(onward) => onward.rtt,
            // The next proxy reports nothing if its connection has ended since, but the dial has crossed the same path.
            // Its time without the first hop and without the connect to the target is therefore the onward round trip.
            None => took.saturating_sub(report.connect_time + hop.rtt()),
        });
        Self {
            hop: hop.zip(Some(agent)),
            direct_peer: None,
            onward_rtt,
            onward_bytes_per_second: report
                .onward
                .and_then(|onward| onward.link.to_agent.bytes_per_second),
        }
    }

    /// Whether the first hop is silent, or is a peer that reports the agent as silent.
    pub fn is_silent(&self) -> bool {
        self.hop
            .as_ref()
            .is_some_and(|(hop, agent)| hop.is_silent(agent))
    }

    /// Waits until the silence ends or `time` has passed. Returns whether it lasts.
    pub async fn stays_silent_for(&self, time: Duration) -> bool {
        let ended = async {
            while self.is_silent() {
                sleep(LOOK_INTERVAL).await;
            }
        };
        timeout(time, ended).await.is_err()
    }

    /// The round-trip time to the agent.
    pub fn rtt(&self) -> Duration {
        self.first_hop().map_or(Duration::ZERO, NextHop::rtt) + self.onward_rtt.unwrap_or_default()
    }

    /// Whether no packets arrive on the first hop, because it is silent or closed. Unlike [`Self::is_silent`], this
    /// ignores what a peer reports about the agent.
    pub fn is_down(&self) -> bool {
        let connection = self.first_hop().map(NextHop::connection);
        connection.is_some_and(|connection| connection.is_silent() || !connection.is_open())
    }

    /// The time that the slowest hop needs for `bytes`; `None` if its rate is unknown. The HTTP ingress uses it to tell
    /// the time in the tunnel from the time at the target.
    pub fn upload_time(&self, bytes: u64) -> Option<Duration> {
        let Some(hop) = self.first_hop().filter(|_| bytes > SMALL_UPLOAD_BYTES) else {
            return Some(Duration::ZERO);
        };
        // Over a WebSocket, the rate is not measured.
        if hop.connection().transport() != PacketTransport::Udp {
            return None;
        }
        // A connection has a rate only if data had to wait for it. Without one, the first hop has not delayed this
        // upload, and counts as infinitely fast.
        let mut rate = hop
            .connection()
            .quality()
            .bytes_per_second
            .unwrap_or(u32::MAX);
        if self.onward_rtt.is_some() {
            rate = rate.min(self.onward_bytes_per_second?);
        }
        // This is `bytes / rate` in seconds.
        Duration::from_secs(bytes).checked_div(rate)
    }

    /// Returns the measurements from this proxy to the target of `stream`, whose route this is. A proxy that has
    /// forwarded the dial receives them with the answer.
    pub(crate) fn report(&self, stream: &Stream) -> DialReport {
        let (_, report) = stream.meter().dial();
        // `link` describes the agent's own connection. This proxy measures it if the first hop ends at the agent, and
        // otherwise passes on what the next proxy has reported.
        let link = match self.first_hop() {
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

    pub(in crate::router) fn first_hop(&self) -> Option<&NextHop> {
        self.hop.as_ref().map(|(hop, _)| hop)
    }
}
