//! The metrics of a proxy.

pub(crate) mod catalog;
mod health;
mod mesh;
pub(crate) mod outcomes;
pub(crate) mod request_times;
mod sites;
pub(crate) mod traffic;
mod versions;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use mesh_config::{ListenRange, QuicConfig};
use mesh_io::http::http2::malformed::Malformed;
use mesh_link::observe::metrics::{self, MetricsError, gauge_value};
use mesh_proto::labels;
use mesh_proto::name::NodeName;
use mesh_proto::refusal::Reason;
use prometheus::{Gauge, Histogram, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry};

pub(crate) use self::health::HealthMetrics;
use self::mesh::MeshMetrics;
pub(crate) use self::sites::ProxyHeaderResult;
use self::sites::SiteMetrics;
use self::traffic::TrafficLedger;
use self::versions::VersionMetrics;
use super::disconnect::DisconnectReason;

/// The status codes with their own label values. Others are counted by class.
const CODES: [&str; 22] = [
    "1xx", "200", "201", "204", "206", "2xx", "301", "302", "304", "3xx", "400", "401", "403",
    "404", "4xx", "500", "502", "503", "504", "5xx", "ok", ABANDONED,
];

/// The `code` of [`RequestEnd::Abandoned`].
const ABANDONED: &str = "abandoned";

/// How the wait of a client for its response has ended.
#[derive(Debug, Clone, Copy)]
pub enum RequestEnd {
    /// With the head of a response that has this status.
    Status(u16),
    /// The client has left before that.
    Abandoned,
}

/// The number of missing agents that can have a series in a fleet of any size.
const MISSING_NAMED_BASE: usize = 100;

/// The metrics of a proxy.
#[derive(Debug, Clone)]
pub struct ProxyMetrics {
    /// Open connections of agents.
    pub agents: IntGauge,
    /// Expected agents that no proxy holds.
    pub agents_missing: IntGauge,
    agents_expected: IntGauge,
    missing_by_name: IntGaugeVec,
    /// The distinct agents at all proxies.
    pub(crate) cluster_agents: IntGauge,
    /// When the certificates of agents here expire, if that is soon.
    pub(crate) agent_expiries: IntGaugeVec,
    pub(crate) versions: VersionMetrics,
    /// Services that fail their health checks, for each connection of an agent.
    pub(crate) checks_failing: IntGauge,
    pub(crate) agent_problems: IntGaugeVec,
    /// The agents of this proxy divided by the mean of the proxies.
    pub(crate) balance: Gauge,
    disconnects: IntCounterVec,
    dials: IntCounterVec,
    resumptions: IntCounterVec,
    /// Indexed by [`Path`].
    dial_duration: [Histogram; 3],
    /// The incoming QUIC connections that are open.
    pub(crate) connections: IntGauge,
    requests: IntCounterVec,
    http2_resets: IntCounterVec,
    /// From an HTTP request to the head of its response.
    pub request_duration: Histogram,
    ingress_connections: IntGaugeVec,
    ingress_connections_max: IntGaugeVec,
    pub(crate) displaced: IntCounter,
    handshakes_refused: IntCounterVec,
    /// Handshakes answered with Retry.
    pub handshakes_retried: IntCounter,
    websocket_requests: IntCounterVec,
    /// Connections of agents that had a second process under the same name.
    pub clones: IntCounter,
    /// Such connections that have one now.
    pub(crate) cloned: IntGauge,
    sites: SiteMetrics,
    pub(crate) site_health: HealthMetrics,
    pub(crate) port_health: HealthMetrics,
    pub traffic: Arc<TrafficLedger>,
    pub(crate) mesh: MeshMetrics,
    /// Rejected gossip packets.
    pub gossip_refused: IntCounter,
}

labels! {
    /// The path that a dial took.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum Path {
        /// An agent's connection to this proxy, or a socket of its own.
        Local = "local",
        /// A peer.
        Peer = "peer",
        /// None, because the dial failed before it.
        None = "none",
    }
    const ALL;
}

labels! {
    /// Why a connection was refused.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum HandshakeRefusal {
        /// The client offered no protocol that the proxy supports.
        WrongProtocol = "wrong_protocol",
        /// The client sent no certificate.
        NoCertificate = "no_certificate",
        /// The certificate has expired or is not valid yet.
        Expired = "expired",
        /// The certificate is from an untrusted authority.
        UnknownAuthority = "unknown_authority",
        /// The certificate is invalid for another reason.
        BadCertificate = "bad_certificate",
        /// This kind of identity must not use the protocol.
        WrongKind = "wrong_kind",
        /// The identity is on the list `tls.deny`.
        Denied = "denied",
        /// The handshake or the hello took too long.
        Timeout = "timeout",
        /// Another failure of TLS or QUIC, or a first message that is not a hello.
        Protocol = "protocol",
        /// The client closed the connection during the handshake.
        Abandoned = "abandoned",
        /// Another process is connected under the agent's name.
        Duplicate = "duplicate",
        /// There are too many connections, or the proxy drains.
        Overloaded = "overloaded",
    }
    const ALL;
}

/// The results of dials.
fn results() -> impl Iterator<Item = &'static str> {
    let reasons = Reason::ALL.iter().map(|reason| reason.as_str());
    reasons.chain(["ok"])
}

labels! {
    /// The result of a TCP connection of a node.
    #[derive(Debug, Clone, Copy)]
    pub(crate) enum WebSocketResult {
        Opened = "opened",
        Resumed = "resumed",
        Unknown = "unknown",
        Refused = "refused",
        Timeout = "timeout",
        Protocol = "protocol",
        Evicted = "evicted",
    }
    const ALL;
}

labels! {
    /// An operation on the store.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub(crate) enum StoreOperation {
        /// Receiving changes.
        Watch = "watch",
        /// Reading a value.
        Read = "read",
        /// Writing or deleting a value.
        Write = "write",
    }
    const ALL;
}

impl ProxyMetrics {
    /// The number of connections from agents and from the proxies of other clusters.
    pub(crate) fn agent_count(&self) -> u64 {
        u64::try_from(self.agents.get()).unwrap_or(0)
    }

    pub(crate) fn websocket_request(&self, result: WebSocketResult) {
        self.websocket_requests
            .with_label_values(&[result.as_str()])
            .inc();
    }

    /// Creates and registers the metrics.
    ///
    /// # Errors
    /// When the registry already contains them.
    pub fn new(registry: &Registry, quic: &QuicConfig) -> Result<Self, MetricsError> {
        let dial_duration = catalog::DIAL_DURATION_SECONDS.register(registry)?;
        catalog::QUIC_CONNECTIONS_MAX
            .register(registry)?
            .set(quic.connections_max.into());
        Ok(Self {
            sites: SiteMetrics::new(registry)?,
            site_health: HealthMetrics::of_sites(registry)?,
            port_health: HealthMetrics::of_ports(registry)?,
            traffic: Arc::new(TrafficLedger::new(registry)?),
            mesh: MeshMetrics::new(registry)?,
            connections: catalog::QUIC_CONNECTIONS.register(registry)?,
            cloned: catalog::AGENTS_CLONED.register(registry)?,
            clones: catalog::AGENT_CLONES.register(registry)?,
            gossip_refused: catalog::GOSSIP_REFUSED.register(registry)?,
            agents: catalog::AGENTS.register(registry)?,
            agents_missing: catalog::AGENTS_MISSING.register(registry)?,
            agents_expected: catalog::AGENTS_EXPECTED.register(registry)?,
            missing_by_name: catalog::EXPECTED_AGENT_MISSING.register(registry)?,
            cluster_agents: catalog::CLUSTER_AGENTS.register(registry)?,
            agent_expiries: catalog::AGENT_CERT_EXPIRY.register(registry)?,
            versions: VersionMetrics::new(registry)?,
            agent_problems: catalog::AGENT_PROBLEMS.register(registry)?,
            checks_failing: catalog::HEALTH_CHECKS_FAILING.register(registry)?,
            balance: catalog::BALANCE_RATIO.register(registry)?,
            disconnects: catalog::AGENT_DISCONNECTS.register(registry)?,
            dials: catalog::DIALS.register(registry)?,
            resumptions: catalog::RESUMPTIONS.register(registry)?,
            dial_duration: Path::ALL.map(|path| dial_duration.with_label_values(&[path.as_str()])),
            requests: catalog::INGRESS_REQUESTS.register(registry)?,
            http2_resets: catalog::INGRESS_HTTP2_RESETS.register(registry)?,
            request_duration: catalog::INGRESS_REQUEST_DURATION_SECONDS.register(registry)?,
            ingress_connections: catalog::INGRESS_CONNECTIONS.register(registry)?,
            ingress_connections_max: catalog::INGRESS_CONNECTIONS_MAX.register(registry)?,
            displaced: catalog::INGRESS_DISPLACED.register(registry)?,
            handshakes_refused: catalog::HANDSHAKES_REFUSED.register(registry)?,
            websocket_requests: catalog::WEBSOCKET_REQUESTS.register(registry)?,
            handshakes_retried: catalog::HANDSHAKES_RETRIED.register(registry)?,
        })
    }

    /// Sets the expected agents that no proxy holds.
    pub(crate) fn set_missing_agents(&self, missing: &[NodeName], expected: usize) {
        self.agents_expected.set(gauge_value(expected));
        // `MeshAgentsMissing` fires for a tenth of the fleet. Below that, only its own series reports an agent.
        let named = missing.iter().take(MISSING_NAMED_BASE.max(expected / 10));
        let series = named.map(|name| (name.as_str(), 1)).collect();
        metrics::set_series(&self.missing_by_name, &series);
        self.agents_missing.set(gauge_value(missing.len()));
    }

    /// Registers an ingress, or updates its limit. Returns the gauge of its connections.
    pub(crate) fn ingress(&self, listen: ListenRange, connections_max: u32) -> IntGauge {
        let listen = listen.to_string();
        self.ingress_connections_max
            .with_label_values(&[&listen])
            .set(connections_max.into());
        self.ingress_connections.with_label_values(&[&listen])
    }

    /// Removes the series of an ingress.
    pub(crate) fn remove_ingress(&self, listen: ListenRange) {
        let listen = listen.to_string();
        for per_ingress in [&self.ingress_connections, &self.ingress_connections_max] {
            // Fails only if the series does not exist.
            let _ = per_ingress.remove_label_values(&[&listen]);
        }
    }

    /// Records a dial that was answered after `duration`.
    pub(crate) fn dialled(&self, path: Path, duration: Duration, refused: Option<Reason>) {
        self.dial_duration[path as usize].observe(duration.as_secs_f64());
        let result = refused.map_or("ok", Reason::as_str);
        self.dials.with_label_values(&[path.as_str(), result]).inc();
    }

    pub(crate) fn resumed(&self, refused: Option<Reason>) {
        let result = refused.map_or("ok", Reason::as_str);
        self.resumptions.with_label_values(&[result]).inc();
    }

    /// The number of dials so far, by result.
    pub(crate) fn dials(&self) -> BTreeMap<String, u64> {
        results()
            .map(|result| {
                let of = |path: Path| self.dials.with_label_values(&[path.as_str(), result]).get();
                (result.to_owned(), Path::ALL.map(of).iter().sum())
            })
            .collect()
    }

    pub(crate) fn disconnected(&self, reason: DisconnectReason) {
        self.disconnects.with_label_values(&[reason.as_str()]).inc();
    }

    pub(crate) fn refused(&self, refusal: HandshakeRefusal) {
        self.handshakes_refused
            .with_label_values(&[refusal.as_str()])
            .inc();
    }

    /// Counts an HTTP request of an ingress of this kind.
    pub fn http_request(&self, kind: &str, end: RequestEnd) {
        let RequestEnd::Status(status) = end else {
            return self.requests.with_label_values(&[kind, ABANDONED]).inc();
        };
        let own = http::StatusCode::from_u16(status).ok();
        let own = own.as_ref().map(http::StatusCode::as_str);
        let class =
            ["1xx", "2xx", "3xx", "4xx", "5xx"][usize::from((status / 100).clamp(1, 5) - 1)];
        let code = own.filter(|code| CODES.contains(code)).unwrap_or(class);
        self.requests.with_label_values(&[kind, code]).inc();
    }

    pub fn http2_reset(&self, part: Malformed) {
        self.http2_resets.with_label_values(&[part.as_str()]).inc();
    }

    /// Counts a connection of an ingress that dials once for each connection.
    pub(crate) fn ingress_dial(&self, kind: &str, refused: Option<Reason>) {
        let status = refused.map(|reason| reason.http_status().to_string());
        let code = status.as_deref().unwrap_or("ok");
        self.requests.with_label_values(&[kind, code]).inc();
    }
}
