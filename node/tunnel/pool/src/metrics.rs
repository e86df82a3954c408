//! The metrics of an agent.

mod catalog;
pub(crate) mod disconnect;

use std::collections::BTreeMap;
use std::time::Duration;

use mesh_link::connect::ConnectErrorKind;
use mesh_link::observe::metrics::{self, MetricsError, gauge_value};
use mesh_proto::labels;
use mesh_proto::name::ServiceName;
use mesh_proto::pool::{Counts, IgnoredCounts};
use mesh_proto::transport_selection::PacketTransport;
use mesh_proto::wire::Refused;
use prometheus::{Gauge, Histogram, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Registry};

#[doc(hidden)]
pub use self::catalog::METRIC_TABLES;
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
    pub dial_duration: Histogram,
    own_dials: IntCounterVec,
    resumptions: IntCounterVec,
    pub detached_streams: IntGauge,
    pub unresumed_streams: IntCounter,
    transport_changes: IntCounterVec,
    pub intercepts: IntGauge,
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
            desired_proxies: catalog::DESIRED_PROXIES.register(registry)?,
            connected_proxies: catalog::CONNECTED_PROXIES.register(registry)?,
            connections: catalog::CONNECTIONS.register(registry)?,
            inflight_leases: catalog::INFLIGHT_LEASES.register(registry)?,
            cooling_proxies: catalog::COOLING_PROXIES.register(registry)?,
            backoff_seconds: catalog::BACKOFF_SECONDS.register(registry)?,
            connects: catalog::CONNECTS.register(registry)?,
            disconnects: catalog::DISCONNECTS.register(registry)?,
            ignored_members: catalog::MEMBERS_IGNORED.register(registry)?,
            dials: catalog::DIALS.register(registry)?,
            resumptions: catalog::RESUMPTIONS.register(registry)?,
            detached_streams: catalog::DETACHED_STREAMS.register(registry)?,
            unresumed_streams: catalog::UNRESUMED_STREAMS.register(registry)?,
            dial_duration: catalog::DIAL_DURATION_SECONDS.register(registry)?,
            transport_changes: catalog::TRANSPORT_CHANGES.register(registry)?,
            checks_failing: catalog::HEALTH_CHECK_FAILING.register(registry)?,
            intercepts: catalog::INTERCEPTS.register(registry)?,
            intercepted: catalog::INTERCEPTED.register(registry)?,
            own_dials: catalog::OWN_DIALS.register(registry)?,
        })
    }

    pub(super) fn pool(&self, counts: &Counts, backoff: Duration) {
        self.desired_proxies.set(gauge_value(counts.desired));
        self.connected_proxies.set(gauge_value(counts.connected));
        self.connections.set(gauge_value(counts.held));
        self.inflight_leases.set(gauge_value(counts.connecting));
        self.cooling_proxies.set(gauge_value(counts.cooling));
        self.backoff_seconds.set(backoff.as_secs_f64());
    }

    /// Sets the services that have a health check, and the errors of those that fail it.
    pub fn set_checks<'a>(
        &self,
        services: impl Iterator<Item = &'a ServiceName>,
        errors: &BTreeMap<ServiceName, String>,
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

    pub fn intercepted(&self, result: &str) {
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

    pub fn dialled(&self, refused: Option<&Refused>) {
        let result = refused.map_or("ok", |refused| refused.reason.as_str());
        self.dials.with_label_values(&[result]).inc();
    }

    /// Counts a request to resume.
    pub fn resumed(&self, refused: Option<&Refused>) {
        let result = refused.map_or("ok", |refused| refused.reason.as_str());
        self.resumptions.with_label_values(&[result]).inc();
    }
}
