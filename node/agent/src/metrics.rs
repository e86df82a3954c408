//! The metrics of an agent.

pub(crate) mod disconnect;

use std::time::Duration;

use mesh_core::link::connect::ConnectErrorKind;
use mesh_core::observe::metrics::{self, MetricsError, NETWORK_SECONDS, gauge_value};
use mesh_proto::labels;
use mesh_proto::name::ServiceName;
use mesh_proto::pool::{Counts, Ignored, IgnoredCounts};
use mesh_proto::refusal::Reason;
use mesh_proto::sorted::SortedMap;
use mesh_proto::transport_selection::PacketTransport;
use mesh_proto::wire::Refused;
use prometheus::{Gauge, Histogram, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry};

use self::disconnect::DisconnectReason;

labels! {
    /// The result of an attempt to connect.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum ConnectResult {
        /// The proxy's hello has arrived.
        Ok = "ok",
        /// The name has no address.
        ResolveFailed = "resolve_failed",
        /// There was no response in time.
        Timeout = "timeout",
        /// The agent does not trust the peer, or the peer does not trust the agent.
        Untrusted = "untrusted",
        /// The proxy does not accept connections now.
        Refused = "refused",
        /// The address belongs to a proxy that is already connected.
        Duplicate = "duplicate",
        /// Another failure.
        Failed = "failed",
    }
    const ALL;
}

impl From<ConnectErrorKind> for ConnectResult {
    fn from(kind: ConnectErrorKind) -> Self {
        match kind {
            ConnectErrorKind::ResolveFailed => Self::ResolveFailed,
            ConnectErrorKind::Timeout => Self::Timeout,
            ConnectErrorKind::Untrusted => Self::Untrusted,
            ConnectErrorKind::Refused => Self::Refused,
            ConnectErrorKind::Failed => Self::Failed,
        }
    }
}

/// The metrics of an agent.
#[derive(Debug, Clone)]
pub struct AgentMetrics {
    desired_proxies: IntGauge,
    connected_proxies: IntGauge,
    connections: IntGauge,
    inflight_leases: IntGauge,
    cooling_proxies: IntGauge,
    backoff_seconds: Gauge,
    connects: IntCounterVec,
    disconnects: IntCounterVec,
    ignored_members: IntCounterVec,
    dials: IntCounterVec,
    /// The time from a proxy's request to the connection with the target, or to the refusal.
    pub(super) dial_duration: Histogram,
    own_dials: IntCounterVec,
    resumptions: IntCounterVec,
    pub(super) detached_streams: IntGauge,
    pub(super) unresumed_streams: IntCounter,
    transport_changes: IntCounterVec,
    pub(super) intercepts: IntGauge,
    intercepted: IntCounterVec,
    checks_failing: IntGaugeVec,
}

/// The result of a dial of this agent while it is connected to no proxy.
pub(super) const NOT_CONNECTED: &str = "not_connected";

impl AgentMetrics {
    /// Creates and registers the metrics.
    ///
    /// # Errors
    /// Returns an error if the registry already has them.
    pub fn new(registry: &Registry) -> Result<Self, MetricsError> {
        Ok(Self {
            desired_proxies: metrics::gauge(
                registry,
                "mesh_agent_desired_proxies",
                "Proxies that this agent wants to be connected to.",
            )?,
            connected_proxies: metrics::gauge(
                registry,
                "mesh_agent_connected_proxies",
                "Desired proxies that this agent is connected to.",
            )?,
            connections: metrics::gauge(
                registry,
                "mesh_agent_connections",
                "All connections to proxies, those to draining proxies and old generations too.",
            )?,
            inflight_leases: metrics::gauge(
                registry,
                "mesh_agent_inflight_leases",
                "Attempts to connect to proxies that are in progress.",
            )?,
            cooling_proxies: metrics::gauge(
                registry,
                "mesh_agent_cooling_proxies",
                "Proxies that are not dialled for a while after a failure.",
            )?,
            backoff_seconds: metrics::registered(
                registry,
                Gauge::new(
                    "mesh_agent_backoff_seconds",
                    "Time until a configured address is dialled again after a failure, as of the last change.",
                )?,
            )?,
            connects: metrics::counter_vec(
                registry,
                "mesh_agent_connects_total",
                "Attempts to connect to a proxy, by result.",
                "result",
                ConnectResult::ALL.map(ConnectResult::as_str),
            )?,
            disconnects: metrics::counter_vec(
                registry,
                "mesh_agent_disconnects_total",
                "Connections to proxies that have ended, by reason.",
                "reason",
                DisconnectReason::ALL.map(DisconnectReason::as_str),
            )?,
            ignored_members: metrics::counter_vec(
                registry,
                "mesh_agent_members_ignored_total",
                "Members that proxies reported and this agent ignored, by reason.",
                "reason",
                Ignored::ALL.map(Ignored::as_str),
            )?,
            dials: metrics::counter_vec(
                registry,
                "mesh_agent_dials_total",
                "Dials that proxies requested from this agent, by result.",
                "result",
                Reason::ALL
                    .iter()
                    .map(|reason| reason.as_str())
                    .chain(["ok"]),
            )?,
            resumptions: metrics::counter_vec(
                registry,
                "mesh_agent_resumptions_total",
                "Requests to continue a stream on a new path, by result.",
                "result",
                Reason::ALL.map(Reason::as_str).into_iter().chain(["ok"]),
            )?,
            detached_streams: metrics::gauge(
                registry,
                "mesh_agent_detached_streams",
                "Streams that have lost their path, and whose targets wait for a new one.",
            )?,
            unresumed_streams: metrics::counter(
                registry,
                "mesh_agent_unresumed_streams_total",
                "Streams that lost their path, and were reset without a new one.",
            )?,
            dial_duration: metrics::histogram(
                registry,
                "mesh_agent_dial_duration_seconds",
                "From the request of a dial to the connection with its target, or to the refusal.",
                NETWORK_SECONDS,
            )?,
            transport_changes: metrics::counter_vec(
                registry,
                "mesh_agent_transport_changes_total",
                "Connections to a proxy that changed the transport, by the new one.",
                "to",
                PacketTransport::ALL.map(PacketTransport::as_str),
            )?,
            checks_failing: metrics::gauge_vec(
                registry,
                "mesh_agent_health_check_failing",
                "1 while a service fails its health check, else 0; for each service with a check.",
                &["service"],
            )?,
            intercepts: metrics::gauge(
                registry,
                "mesh_agent_intercepts",
                "Intercepts of developer sessions.",
            )?,
            intercepted: metrics::counter_vec(
                registry,
                "mesh_agent_intercepted_total",
                "Requests that matched an intercept, by result.",
                "result",
                ["developer", "original", "refused"],
            )?,
            own_dials: metrics::counter_vec(
                registry,
                "mesh_agent_own_dials_total",
                "Dials of other agents' targets that this agent requested from its proxies, by result.",
                "result",
                Reason::ALL
                    .iter()
                    .map(|reason| reason.as_str())
                    .chain(["ok", NOT_CONNECTED]),
            )?,
        })
    }

    pub(super) fn pool(&self, counts: &Counts, backoff: Duration) {
        self.desired_proxies.set(gauge_value(counts.desired));
        self.connected_proxies.set(gauge_value(counts.connected));
        self.connections.set(gauge_value(counts.held));
        self.inflight_leases.set(gauge_value(counts.dialling));
        self.cooling_proxies.set(gauge_value(counts.cooling));
        self.backoff_seconds.set(backoff.as_secs_f64());
    }

    /// Sets the services that have a health check, and the errors of those that fail it.
    pub(super) fn set_checks<'a>(
        &self,
        services: impl Iterator<Item = &'a ServiceName>,
        errors: &SortedMap<ServiceName, String>,
    ) {
        let series = services.map(|name| (name.as_str(), errors.contains_key(name).into()));
        metrics::set_series(&self.checks_failing, &series.collect());
    }

    pub(super) fn connect(&self, result: ConnectResult) {
        self.connects.with_label_values(&[result.as_str()]).inc();
    }

    /// Counts the result of a dial of this agent.
    pub(super) fn own_dial(&self, result: &str) {
        self.own_dials.with_label_values(&[result]).inc();
    }

    pub(super) fn intercepted(&self, result: &str) {
        self.intercepted.with_label_values(&[result]).inc();
    }

    pub(super) fn transport_change(&self, to: PacketTransport) {
        self.transport_changes
            .with_label_values(&[to.as_str()])
            .inc();
    }

    pub(super) fn disconnect(&self, reason: DisconnectReason) {
        self.disconnects.with_label_values(&[reason.as_str()]).inc();
    }

    pub(super) fn ignored(&self, ignored: &IgnoredCounts) {
        for (why, count) in ignored.iter() {
            self.ignored_members
                .with_label_values(&[why.as_str()])
                .inc_by(count);
        }
    }

    pub(super) fn dialled(&self, refused: Option<&Refused>) {
        let result = refused.map_or("ok", |refused| refused.reason.as_str());
        self.dials.with_label_values(&[result]).inc();
    }

    /// Counts a request to resume.
    pub(super) fn resumed(&self, refused: Option<&Refused>) {
        let result = refused.map_or("ok", |refused| refused.reason.as_str());
        self.resumptions.with_label_values(&[result]).inc();
    }
}
