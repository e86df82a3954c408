//! `[quic]`

use std::net::SocketAddr;
use std::time::Duration;

use mesh_io::memory::budget_bytes;
use mesh_proto::wire::PROFILE_ADDRESSES_BYTES_MAX;
use serde_json::Value;

use super::transport::{TransportMode, WebSocketListen, http_proxy_or_off, listen_address_or_off};
use crate::checker::Checker;
use crate::cores::SHARDS_MAX;
use crate::declare::{Section as _, settings};
use crate::full_key::{FullKey, key};
use crate::http_proxy::HttpProxy;
use crate::role::Role;
use crate::units::{format_duration, format_size};
use crate::values::{
    GIB, KIB, MIB, address_list, advertised_address, duration, integer, listen_address, millis,
    seconds, size, word,
};

pub(super) const IDENTITY_LIMIT_KEY: &FullKey = &key!(quic.connections_per_identity);

settings! {
    /// Limits and timers of QUIC.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct QuicConfig from QuicSection;

    optional {
        /// The UDP address of a proxy; `"[::]:7443"` serves IPv4 and IPv6.
        ///
        /// An agent binds an ephemeral port per connection.
        listen: SocketAddr = SocketAddr::from(([0, 0, 0, 0], 7443)) => listen_address().only(Role::Proxy),
        /// The addresses at which agents and other proxies dial this proxy.
        ///
        /// Behind a load balancer, write the proxy's own address, not the balancer's. These addresses and
        /// `peer_advertise` can have 200 bytes in total.
        advertise: Vec<String> = Vec::new() =>
            address_list(advertised_address(), 16)
                .if_absent("`listen`, if that is one address")
                .only(Role::Proxy)
                .live(),
        /// The address at which other proxies dial this one, if it differs.
        peer_advertise: Option<String> = None =>
            advertised_address().optional().if_absent("`advertise`").only(Role::Proxy).live(),
        /// The most bytes that a node buffers for one stream whose reader is slow.
        ///
        /// This is the flow-control window of a stream. On a path with high latency, a stream with a fast reader can
        /// grow to eight windows, and may fill them all if the reader then stalls. Values above 3 MiB act as 3 MiB.
        /// Under a memory limit below 1 GiB, the default is smaller, unless `buffer_bytes_max` is set.
        stream_window_bytes as stream_window: u32 = 2 << 20 =>
            size(64 * KIB..=4 * MIB).no_effect("beyond 3 MiB"),
        /// The number of stalled streams that do not block the others of their connection.
        ///
        /// The window of a connection holds this many stream windows, or `buffer_bytes_max` if that is more. Under
        /// a memory limit, the default is at most the number of stream windows in `buffer_bytes_max`.
        stalled_streams_max: u32 = 128 => integer(1..=4096)
            .no_effect("up to `buffer_bytes_max` divided by `stream_window`, which is 512 by default")
            .live_for_new_connections(),
        /// The most streams that a node accepts on one connection.
        ///
        /// It applies at agents, and at proxies for users. A proxy accepts at most 256 from an agent.
        streams_max: u32 = 4096 => integer(1..=65_536).live_for_new_connections(),
        /// The most bytes that all stalled streams of the node buffer together.
        ///
        /// Above this limit, the client with the most stalled streams loses those that have stalled longest. A stalled
        /// stream counts as one `stream_window`, or as several if its window had grown. A resumable stream also counts
        /// the data that it keeps for resending, about 3 MiB. The limit must be at least `stream_window`.
        /// In a cgroup with a [memory limit](../operate/running.md#memory), the default is at most a quarter of that.
        buffer_bytes_max: u64 = GIB => size(64 * KIB..=16 * 1024 * GIB),
        /// The interval of keep-alive packets, which also keep NAT mappings open.
        ///
        /// It must be under half of `idle_timeout`.
        keepalive: Duration = seconds(5) => duration(millis(100)..=seconds(600)).live_for_new_connections(),
        /// The time without an answer from the peer after which a connection is lost.
        ///
        /// The smaller value of the two sides applies. An idle connection may tolerate a shorter outage, because its
        /// last packet can already be `keepalive` old when the outage begins.
        idle_timeout: Duration = seconds(15) =>
            duration(seconds(1)..=seconds(3600)).live_for_new_connections(),
        /// The time limit from the first packet to a complete hello.
        ///
        /// It also limits the wait for the first frame of a stream.
        handshake_timeout: Duration = seconds(10) =>
            duration(seconds(1)..=seconds(60)).live_for_new_connections(),
        /// The handshake rate above which a proxy validates new addresses first (Retry).
        handshakes_per_second: u32 = 200 => integer(1..=1_000_000).only(Role::Proxy),
        /// The most connections of a proxy at one time; further ones are refused.
        connections_max: u32 = 20_000 => integer(1..=1_000_000).only(Role::Proxy),
        /// The most connections of one agent, user or proxy; further ones are refused.
        ///
        /// Without this key, a user gets an eighth of `connections_max` if that is more, so 2,500 by default: each ssh
        /// process needs one connection. The proxies of a trusted cluster count together.
        connections_per_identity: u32 = 256 => integer(1..=1_000_000).only(Role::Proxy),
        /// The upper bound of MTU discovery, in bytes of UDP payload.
        ///
        /// Discovery starts with the largest packet that the host can send towards the peer. Except on loopback, that
        /// is at most 8,952 bytes, the payload of a jumbo frame. Both sides must allow large packets. QUIC requires
        /// 1,200 bytes (RFC 9000, section 14).
        // On loopback, these packets take 16 % less CPU time than packets of 6,500 bytes. Larger ones save
        // no more.
        mtu_max: u16 = 32_000 => integer(1200..=65_000),
        /// The congestion controller for the data that this node sends.
        ///
        /// `tolerant` measures the bandwidth and round-trip time of the path, as BBR does. It keeps its rate despite
        /// jitter and random loss, and keeps queues short. `bbr` is another name for it. `cubic` slows down for each
        /// lost packet, and fills queues.
        congestion: Congestion = Congestion::Tolerant =>
            word([("tolerant", Congestion::Tolerant), ("cubic", Congestion::Cubic), ("bbr", Congestion::Bbr)])
                .no_effect("with `bbr`, which selects the default")
                .live_for_new_connections(),
        /// The number of QUIC endpoints, each on a thread of its own.
        ///
        /// The threads of a proxy also serve its ingresses. The default of the library is 1 for both roles.
        shards: u16 = 1 => integer(1..=SHARDS_MAX.into())
            .if_absent("the available cores for a proxy, 1 for an agent")
            .example("1"),
    }
    other_keys {
        /// The transport of outgoing connections.
        ///
        /// `auto` is UDP, and WebSocket where UDP fails.
        transport: TransportMode =>
            word([("auto", TransportMode::Auto), ("udp", TransportMode::Udp), ("websocket", TransportMode::WebSocket)])
                .or(TransportMode::Auto)
                .live_for_new_connections(),
        /// The TCP address for WebSocket connections of nodes, or `"off"`.
        ///
        /// An `http` or `sites` ingress with the same address shares its port.
        websocket_listen: WebSocketListen => listen_address_or_off()
            .if_absent("the address of `listen`")
            .or(WebSocketListen::SameAsQuic)
            .example(r#""0.0.0.0:7443""#)
            .only(Role::Proxy),
        /// The HTTP proxy for outgoing WebSocket connections, or `"off"`.
        ///
        /// Write `"http://host:port"` or `"http://user@host:port?password_file=FILE"`.
        http_proxy: Option<HttpProxy> => http_proxy_or_off()
            .if_absent("`HTTPS_PROXY`, else `ALL_PROXY`")
            .or(None)
            .example(r#""http://10.0.0.2:3128""#)
            .live_for_new_connections(),
    }
}

impl Default for QuicConfig {
    fn default() -> Self {
        Self::with_defaults()
    }
}

/// A congestion controller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Congestion {
    /// A controller after the design of BBR, which keeps its rate with jitter and loss, and its queue short.
    Tolerant,
    /// CUBIC, RFC 9438.
    Cubic,
    /// Another name for [`Self::Tolerant`].
    Bbr,
}

impl QuicSection {
    pub(super) fn validate(
        mut self,
        check: &mut Checker<'_>,
        role: Option<Role>,
    ) -> Option<QuicConfig> {
        if role == Some(Role::Agent) {
            ignore_proxy_keys(check);
        }
        if role == Some(Role::Proxy) && !check.is_set(&key!(quic.shards)) {
            let shards = (check.proxy_shards)();
            self.shards = Some(shards);
            check.show(&key!(quic.shards), shards);
        }
        self.fit_memory_limit(check);
        if let (Some(advertise), Some(peer)) = (&self.advertise, &self.peer_advertise) {
            let bytes: usize = advertise.iter().chain(peer).map(String::len).sum();
            if bytes > PROFILE_ADDRESSES_BYTES_MAX {
                check.error(
                    &key!(quic.advertise),
                    format!("is too long: with quic.peer_advertise it has {bytes} bytes, over the limit of {PROFILE_ADDRESSES_BYTES_MAX}"),
                    "every gossip packet contains them: write fewer addresses, or a shorter name",
                );
            }
        }
        if let (Some(window), Some(buffer)) = (self.stream_window_bytes, self.buffer_bytes_max)
            && buffer < u64::from(window)
        {
            let (buffer, window) = (format_size(buffer), format_size(window.into()));
            check.error(
                &key!(quic.buffer_bytes_max),
                format!(
                    "{buffer} is under quic.stream_window ({window}), so one stream would exceed it"
                ),
                "raise it, or lower quic.stream_window",
            );
        }
        if let (Some(keepalive), Some(idle)) = (self.keepalive, self.idle_timeout)
            && keepalive >= idle / 2
        {
            let (keepalive, idle) = (format_duration(keepalive), format_duration(idle));
            check.error(
                check.first_set(&key!(quic.keepalive), &key!(quic.idle_timeout)),
                format!("keepalive ({keepalive}) is not under half of idle_timeout ({idle})"),
                "lower keepalive or raise idle_timeout, so that one lost packet does not end a connection",
            );
        }
        self.build()
    }

    /// Lowers the defaults that the memory limit cannot hold, and warns of a written value.
    fn fit_memory_limit(&mut self, check: &mut Checker<'_>) -> Option<()> {
        const BUFFER_KEY: &FullKey = &key!(quic.buffer_bytes_max);
        const WINDOW_KEY: &FullKey = &key!(quic.stream_window);
        const STALLED_KEY: &FullKey = &key!(quic.stalled_streams_max);
        let limit = check.memory_limit_bytes?;
        let mut window = u64::from(self.stream_window_bytes?);
        let mut buffer = self.buffer_bytes_max?;
        let mut stalled = self.stalled_streams_max?;
        if !check.is_set(BUFFER_KEY) {
            // Streams count as stalled only after seconds, and HTTP/2 has budgets of its own.
            buffer = budget_bytes(buffer, Some(limit), 4);
            if !check.is_set(WINDOW_KEY) {
                // A few dozen slow downloads would otherwise use up the budget.
                let fitting = buffer / u64::from(QuicConfig::default().stalled_streams_max);
                window = window.min(fitting.max(64 * KIB));
                self.stream_window_bytes = u32::try_from(window).ok();
                check.show(WINDOW_KEY, format_size(window));
            }
            buffer = buffer.max(window);
            self.buffer_bytes_max = Some(buffer);
            check.show(BUFFER_KEY, format_size(buffer));
        }
        // Only the window of their connection limits a burst of streams that stall.
        if !check.is_set(STALLED_KEY) {
            stalled =
                u32::try_from(buffer / window).map_or(stalled, |windows| windows.clamp(1, stalled));
            self.stalled_streams_max = Some(stalled);
            check.show(STALLED_KEY, stalled);
        }
        for (key, bytes) in [
            (BUFFER_KEY, buffer),
            (STALLED_KEY, u64::from(stalled) * window),
        ] {
            if check.is_set(key) && bytes > limit / 2 {
                let (bytes, limit) = (format_size(bytes), format_size(limit));
                check.warn(
                    key,
                    format!("lets slow readers take {bytes}, more than half of this process's memory limit of {limit}, so the kernel may kill the node: remove the key, or raise the limit"),
                );
            }
        }
        Some(())
    }
}

/// Warns of the keys that have no effect on an agent, and omits them from the effective config.
fn ignore_proxy_keys(check: &mut Checker<'_>) {
    let keys = QuicSection::keys().into_iter();
    for key in keys.filter(|key| key.role == Some(Role::Proxy)) {
        let key = key!(quic).declared(&key);
        if check.is_set(&key) {
            check.warn(
                &key,
                "has no effect on an agent, which only dials: remove it",
            );
        }
        check.show(&key, Value::Null);
    }
}
