//! Transport limits of a connection: buffers, streams and timeouts.

use std::time::Duration;

use mesh_proto::transport_selection::PacketTransport;
use quinn::{IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};

use super::congestion;
pub use super::congestion::Algorithm;
use super::driver::Connection;
use crate::timers::{Timers, server_keepalive};

/// Streams that a side accepts before the hello, and permanently if the peer opens few. quinn allocates memory for
/// each: 1,000 would cost 116 KiB per idle connection.
pub const STREAMS_BEFORE_HELLO: u32 = 16;

/// Maximum window of a stream, even if an embedding application sets a larger one. quinn closes the whole connection
/// if 2,048 chunks of one stream wait in more than 1,024 separate runs. That takes 3,073 packets, which is 3.4 MiB with
/// the smallest MTU.
pub(crate) const STREAM_WINDOW_BYTES_MAX: u32 = 3 << 20;

/// Initial connection window, in stream windows. [`admit`] raises it after the hello.
const WINDOWS_BEFORE_HELLO: u64 = 4;

/// Stream windows that unacknowledged bulk data may fill on one connection. Small writes have one more.
const SEND_WINDOWS: u64 = 4;

/// Maximum bytes of datagrams that wait to be read, or to be sent, on one connection. Older ones are dropped. Proxies
/// use datagrams for gossip. Those of UDP flows wait in the driver's own queues.
const DATAGRAM_BYTES_MAX: usize = 128 << 10;

/// The limits and timers of a connection.
#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum bytes of one stream that wait to be read.
    pub stream_window_bytes: u32,
    /// Number of streams that can stall without blocking the others.
    pub stalled_streams_max: u32,
    /// Maximum number of streams that the peer has open.
    pub streams_max: u32,
    /// Interval of keep-alive packets.
    pub keepalive: Duration,
    /// Time without a packet from the peer after which the connection is lost.
    pub idle_timeout: Duration,
    /// Upper bound of MTU discovery: UDP payload in bytes, from 1,200 to 65,000.
    pub mtu_max: u16,
    /// The congestion controller.
    pub congestion: Algorithm,
}

impl Limits {
    pub(crate) const fn timers(&self) -> Timers {
        Timers {
            keepalive: self.keepalive,
            idle_timeout: self.idle_timeout,
        }
    }

    /// Returns these limits for the side that accepts connections.
    pub(crate) fn for_server(&self) -> Self {
        Self {
            keepalive: server_keepalive(self.keepalive),
            ..*self
        }
    }

    #[cfg(test)]
    pub(crate) const FOR_TESTS: Self = Self {
        stream_window_bytes: 2 << 20,
        stalled_streams_max: 128,
        streams_max: 4096,
        keepalive: Duration::from_secs(5),
        idle_timeout: Duration::from_secs(15),
        mtu_max: 32_000,
        congestion: Algorithm::Tolerant,
    };
}

/// Returns the limits for a new connection, for either side.
#[must_use]
pub fn transport(limits: &Limits) -> TransportConfig {
    let stream_window = stream_window_bytes(limits);
    let mut transport = TransportConfig::default();
    transport
        .max_concurrent_bidi_streams(STREAMS_BEFORE_HELLO.min(limits.streams_max).into())
        .max_concurrent_uni_streams(0u32.into())
        .stream_receive_window(var_int(stream_window))
        .receive_window(var_int(stream_window * WINDOWS_BEFORE_HELLO))
        .send_window(stream_window * SEND_WINDOWS)
        .datagram_receive_buffer_size(Some(DATAGRAM_BYTES_MAX))
        .datagram_send_buffer_size(DATAGRAM_BYTES_MAX)
        .keep_alive_interval(Some(limits.keepalive))
        .max_idle_timeout(IdleTimeout::try_from(limits.idle_timeout).ok())
        .congestion_controller_factory(congestion::factory(limits.congestion));
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(limits.mtu_max);
    transport.mtu_discovery_config(Some(discovery));
    transport
}

/// Raises the limits of a connection once the peer is known. The peer may open `streams` streams, and
/// `stalled_streams_max` of them can stall without blocking the others.
pub fn admit(connection: &Connection, limits: &Limits, streams: u32) {
    connection.set_max_concurrent_bi_streams(streams.into());
    connection.set_streams_max(streams);
    connection.set_receive_window(var_int(connection_window_bytes(limits)));
    let window = stream_window_bytes(limits);
    connection.set_stream_window(usize::try_from(window).unwrap_or(usize::MAX));
    connection.set_send_room(window * SEND_WINDOWS, window);
    // TCP would fill the queue of the path with the larger window, and small requests would wait in it.
    if connection.transport() == PacketTransport::Udp {
        connection.accept_permits();
    }
    connection.watch_silence(limits.timers());
}

/// The limit on streams that the peer of one connection may open. It grows with their use, because quinn allocates
/// 116 bytes for each allowed stream, whether it is open or not, which would be most of the memory of an idle
/// connection.
#[derive(Debug)]
pub struct StreamLimit {
    allowed: u32,
    max: u32,
}

impl StreamLimit {
    /// The initial limit.
    const FIRST: u32 = 64;

    /// Factor by which the limit grows. Each step costs a round trip for a peer that needs all streams.
    const GROWTH: u32 = 4;

    /// Like [`admit`], but starts with a low limit, and never allows more than `max` streams.
    pub fn admit(connection: &Connection, limits: impl Into<Limits>, max: u32) -> Self {
        let allowed = Self::FIRST.min(max);
        admit(connection, &limits.into(), allowed);
        connection.set_streams_max(max);
        Self { allowed, max }
    }

    /// Updates the limit for `open` streams. It grows when more than half of the allowed streams are open.
    pub fn in_use(&mut self, connection: &Connection, open: usize) {
        if let Some(allowed) = self.raised(open) {
            self.allowed = allowed;
            connection.set_max_concurrent_bi_streams(allowed.into());
        }
    }

    fn raised(&self, open: usize) -> Option<u32> {
        let half = usize::try_from(self.allowed / 2).unwrap_or(usize::MAX);
        (open > half && self.allowed < self.max)
            .then(|| self.allowed.saturating_mul(Self::GROWTH).min(self.max))
    }
}

/// Returns the connection's flow-control window in bytes. It exceeds what all stalled streams can hold.
#[must_use]
pub fn connection_window_bytes(limits: &Limits) -> u64 {
    // One window more than the stalled streams can fill, so that a new stream always has space. quinn announces
    // credit only after an eighth of the window was read, so the new stream must be able to read that much before it
    // runs out.
    let usable =
        u64::from(limits.stream_window_bytes) * (u64::from(limits.stalled_streams_max) + 1);
    (usable * 8).div_ceil(7)
}

fn stream_window_bytes(limits: &Limits) -> u64 {
    limits
        .stream_window_bytes
        .min(STREAM_WINDOW_BYTES_MAX)
        .into()
}

fn var_int(value: u64) -> VarInt {
    VarInt::from_u64(value).unwrap_or(VarInt::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_limit_grows_with_use() {
        let mut limit = StreamLimit {
            allowed: StreamLimit::FIRST,
            max: 4096,
        };
        let mut steps = vec![limit.allowed];
        for open in 0..10_000 {
            if let Some(allowed) = limit.raised(open) {
                assert_eq!(open, limit.allowed as usize / 2 + 1);
                limit.allowed = allowed;
                steps.push(allowed);
            }
        }
        assert_eq!(steps, [64, 256, 1024, 4096]);
        let few = StreamLimit { allowed: 5, max: 5 };
        assert_eq!(few.raised(5), None);
    }

    #[test]
    fn connection_window_exceeds_what_stalled_streams_hold() {
        let limits = Limits::FOR_TESTS;
        let stalled = u64::from(limits.stream_window_bytes) * u64::from(limits.stalled_streams_max);
        let window = connection_window_bytes(&limits);
        assert!(window - window / 8 > stalled);
    }
}
