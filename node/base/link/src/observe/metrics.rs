//! Metrics of both roles. `catalog.rs` declares them.
//!
//! Each role owns its metrics (`proxy::metrics`, `agent::metrics`), and `node::app` registers them. Label values
//! come from closed sets or from the config, and each counter exists from the start, so that a rate over it is right
//! from the first event. The version of agents is the only label that another node chooses.
//!
//! **A scrape does not slow down traffic.** The tasks that carry traffic update the counters; a scrape only reads
//! these, and visits no agent, connection or stream. The number of series does not grow with the fleet.

pub(crate) mod catalog;
mod flows;
mod packets;
pub mod shards;

use std::collections::BTreeMap;
use std::ops::Deref;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use certs::Credentials;
use mesh_api::admin_api::{Expiry, Traffic};
use mesh_api::expiry::Lifetime;
use mesh_config::ConfigDigest;
use mesh_io::changes::Watcher;
use mesh_io::live::Live;
use mesh_quic::meter::StreamMetrics;
#[doc(hidden)]
pub use mesh_quic::meter::{OnEnd, StreamMeter, StreamTotals};
pub use prometheus::Registry;
use prometheus::core::Collector;
use prometheus::{Histogram, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, TextEncoder};

pub use self::catalog::METRIC_TABLES;
pub(crate) use self::flows::{FlowMetrics, PacketCounters};
pub use self::packets::Packets;

/// A duplicate series, or a name that is invalid in Prometheus: a bug in this program, or two nodes in one registry.
pub type MetricsError = prometheus::Error;

/// Encodes all metrics of a registry in Prometheus' text format, version 0.0.4.
///
/// # Errors
/// Returns an error if a collector returns data that the format cannot represent.
pub fn encode(registry: &Registry) -> Result<String, MetricsError> {
    TextEncoder::new().encode_to_string(&registry.gather())
}

/// Replaces the series of a gauge with one label. A concurrent scrape misses none of those that remain.
pub fn set_series(gauge: &IntGaugeVec, values: &BTreeMap<&str, i64>) {
    for label in values_by_label(gauge).keys() {
        if !values.contains_key(label.as_str()) {
            // Fails only if the series does not exist.
            let _ = gauge.remove_label_values(&[label]);
        }
    }
    for (label, value) in values {
        gauge.with_label_values(&[label]).set(*value);
    }
}

/// Guard that increments a gauge, and decrements it on drop.
#[derive(Debug)]
pub struct GaugeGuard(IntGauge);

impl GaugeGuard {
    pub fn new(gauge: &IntGauge) -> Self {
        gauge.inc();
        Self(gauge.clone())
    }
}

impl Drop for GaugeGuard {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// Converts a number to a gauge value; numbers above `i64::MAX` become `i64::MAX`.
pub fn gauge_value(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

/// Returns the values of a gauge with one label.
pub fn values_by_label(gauge: &IntGaugeVec) -> BTreeMap<String, i64> {
    let families = gauge.collect();
    let series = families.iter().flat_map(|family| family.get_metric());
    series
        .filter_map(|series| {
            let name = series.get_label().first()?.value().to_owned();
            Some((name, series.get_gauge().get_value() as i64))
        })
        .collect()
}

/// Metrics of every node: streams, connections, certificates, config and drain.
#[derive(Debug, Clone)]
pub struct NodeMetrics {
    streams: StreamMetrics,
    /// Streams reset because all stalled streams together held more than `quic.buffer_bytes_max`.
    pub cut_as_stalled: IntCounter,
    /// Streams that were still open at the drain deadline.
    pub cut_at_drain_deadline: IntCounter,
    cert_expiry: IntGaugeVec,
    cert_not_before: IntGaugeVec,
    /// The next attempt to renew the node's certificate, in Unix seconds; 0 if there is none.
    next_renewal: Arc<AtomicI64>,
    /// Round-trip times of QUIC connections, observed when a stream opens.
    pub rtt: Histogram,
    packets_sent: IntCounter,
    packets_lost: IntCounter,
    draining: IntGauge,
    drain_deadline: IntGauge,
    last_reload_successful: IntGauge,
    last_reload_success: IntGauge,
    config_loads: Arc<AtomicU64>,
    config_digest: Arc<Live<Option<ConfigDigest>>>,
    config_info: IntGaugeVec,
    /// Size of the UDP receive buffer that the kernel granted, in bytes.
    pub udp_rcvbuf_bytes: IntGauge,
    transport_connections: IntGaugeVec,
    pub(crate) cert_renewals: IntCounterVec,
    pub(crate) websocket_reconnects: IntCounter,
    /// Shared, because the metrics are cloned for each connection.
    #[doc(hidden)]
    pub flows: Arc<FlowMetrics>,
}

impl NodeMetrics {
    /// Counts an open connection while the guard exists.
    #[doc(hidden)]
    pub fn count_connection(&self, connection: &mesh_quic::Connection) -> GaugeGuard {
        GaugeGuard::new(
            &self
                .transport_connections
                .with_label_values(&[connection.transport().as_str()]),
        )
    }

    /// Creates the metrics and registers them.
    ///
    /// # Errors
    /// Returns an error if these metrics are already in the registry.
    pub fn new(registry: &Registry) -> Result<Self, MetricsError> {
        let cut = catalog::STREAMS_CUT.register(registry)?;
        let build = catalog::BUILD_INFO.register(registry)?;
        build.with_label_values(&[env!("CARGO_PKG_VERSION")]).set(1);
        registry.register(Box::new(mesh_log::dropped_lines()?))?;
        Ok(Self {
            streams: StreamMetrics::new(registry)?,
            flows: Arc::new(FlowMetrics::new(registry)?),
            cut_as_stalled: cut.with_label_values(&["stalled"]),
            cut_at_drain_deadline: cut.with_label_values(&["drain_deadline"]),
            cert_expiry: catalog::CERT_EXPIRY.register(registry)?,
            next_renewal: Arc::default(),
            config_loads: Arc::default(),
            config_digest: Arc::new(Live::new(None)),
            config_info: catalog::CONFIG_INFO.register(registry)?,
            cert_not_before: catalog::CERT_NOT_BEFORE.register(registry)?,
            rtt: catalog::QUIC_RTT_SECONDS.register(registry)?,
            packets_sent: catalog::QUIC_SENT_PACKETS.register(registry)?,
            packets_lost: catalog::QUIC_LOST_PACKETS.register(registry)?,
            last_reload_successful: catalog::CONFIG_LAST_RELOAD_SUCCESSFUL.register(registry)?,
            last_reload_success: catalog::CONFIG_LAST_RELOAD_SUCCESS.register(registry)?,
            draining: catalog::DRAINING.register(registry)?,
            drain_deadline: catalog::DRAIN_DEADLINE.register(registry)?,
            transport_connections: catalog::TRANSPORT_CONNECTIONS.register(registry)?,
            cert_renewals: catalog::CERT_RENEWALS.register(registry)?,
            websocket_reconnects: catalog::WEBSOCKET_RECONNECTS.register(registry)?,
            udp_rcvbuf_bytes: catalog::UDP_RCVBUF_BYTES.register(registry)?,
        })
    }

    /// Exports the node's identity and the expiry of its certificates.
    ///
    /// # Errors
    /// Returns an error if the registry already has the identity of a node.
    #[doc(hidden)]
    pub fn identify(
        &self,
        registry: &Registry,
        credentials: &Credentials,
    ) -> Result<(), MetricsError> {
        let identity = credentials.identity();
        let info = catalog::NODE_INFO.register(registry)?;
        info.with_label_values(&[
            identity.kind.as_str(),
            identity.cluster.as_str(),
            identity.name.as_str(),
        ])
        .set(1);
        self.set_credentials(credentials);
        Ok(())
    }

    /// Updates the expiry of the node's certificates.
    #[doc(hidden)]
    pub fn set_credentials(&self, credentials: &Credentials) {
        self.set_cert_lifetime("node", Lifetime::of(credentials));
        self.set_cert_expiry("authority", credentials.authority_not_after());
    }

    /// Sets the expiry of the certificate named `certificate`, in Unix seconds.
    #[doc(hidden)]
    pub fn set_cert_expiry(&self, certificate: &str, not_after: i64) {
        let expiry = self.cert_expiry.with_label_values(&[certificate]);
        expiry.set(not_after);
    }

    /// Like [`Self::set_cert_expiry`], for a certificate that may be short-lived.
    #[doc(hidden)]
    pub fn set_cert_lifetime(&self, certificate: &str, lifetime: Lifetime) {
        let labels = [certificate];
        match lifetime.not_before {
            Some(start) => self.cert_not_before.with_label_values(&labels).set(start),
            // Fails if there was no such series.
            None => drop(self.cert_not_before.remove_label_values(&labels)),
        }
        self.set_cert_expiry(certificate, lifetime.not_after);
    }

    /// Sets the time of the next attempt to renew the node's certificate, in Unix seconds.
    pub(crate) fn set_next_renewal(&self, due: Option<i64>) {
        self.next_renewal.store(due.unwrap_or(0), Ordering::Relaxed);
    }

    /// Returns the expiry of each certificate for the admin API. `now` is in Unix seconds.
    #[doc(hidden)]
    pub fn expiries(&self, now: i64) -> BTreeMap<String, Expiry> {
        let due = self.next_renewal.load(Ordering::Relaxed);
        let ends = values_by_label(&self.cert_expiry).into_iter();
        ends.map(|(name, end)| {
            let mut expiry = Expiry::new(end, now);
            expiry.next_renewal = (name == "node" && due != 0).then(|| certs::format_utc(due));
            (name, expiry)
        })
        .collect()
    }

    /// Returns the lifetime of each certificate.
    #[doc(hidden)]
    pub fn certificate_lifetimes(&self) -> BTreeMap<String, Lifetime> {
        let starts = values_by_label(&self.cert_not_before);
        let ends = values_by_label(&self.cert_expiry).into_iter();
        ends.map(|(name, not_after)| {
            let not_before = starts.get(&name).copied();
            (
                name,
                Lifetime {
                    not_before,
                    not_after,
                },
            )
        })
        .collect()
    }

    /// Removes the series of a certificate that is no longer in use.
    #[doc(hidden)]
    pub fn forget_certificate(&self, certificate: &str) {
        // Fails if there was no such series.
        let _ = self.cert_not_before.remove_label_values(&[certificate]);
        let _ = self.cert_expiry.remove_label_values(&[certificate]);
    }

    /// Marks the node as draining, with the deadline in Unix seconds.
    #[doc(hidden)]
    pub fn set_draining(&self, until: u64) {
        self.drain_deadline.set(gauge_value(until));
        self.draining.set(1);
    }

    /// Marks the drain as cancelled.
    #[doc(hidden)]
    pub fn set_not_draining(&self) {
        self.draining.set(0);
        self.drain_deadline.set(0);
    }

    /// Records an attempt to load the config at `now`, in Unix seconds.
    #[doc(hidden)]
    pub fn reloaded(&self, successful: bool, now: u64) {
        self.last_reload_successful.set(successful.into());
        if successful {
            self.last_reload_success.set(gauge_value(now));
            self.config_loads.fetch_add(1, Ordering::Relaxed);
        }
    }

    /// Sets the digest of the config in force. The series of the previous one is removed.
    #[doc(hidden)]
    pub fn set_config_digest(&self, digest: Option<ConfigDigest>) {
        let text = digest.map(|digest| digest.to_string());
        let series = text.iter().map(|text| (text.as_str(), 1)).collect();
        set_series(&self.config_info, &series);
        self.config_digest.replace(digest);
    }

    /// Returns the digest of the config in force.
    #[doc(hidden)]
    #[must_use]
    pub fn config_digest(&self) -> Option<ConfigDigest> {
        *self.config_digest.now()
    }

    /// Watches [`Self::config_digest`].
    #[doc(hidden)]
    #[must_use]
    pub fn config_digest_changes(&self) -> Watcher {
        self.config_digest.changes()
    }

    /// Returns how often the config has been accepted, including at the start.
    #[doc(hidden)]
    #[must_use]
    pub fn config_loads(&self) -> u64 {
        self.config_loads.load(Ordering::Relaxed)
    }

    /// Returns the number of open streams.
    #[must_use]
    pub fn streams_open(&self) -> i64 {
        self.streams.open()
    }

    /// Returns the stream traffic for the admin API.
    #[doc(hidden)]
    pub fn traffic(&self) -> Traffic {
        Traffic {
            streams: self.streams_open(),
            sent_bytes: self.streams.sent_bytes(),
            received_bytes: self.streams.received_bytes(),
            ..Traffic::default()
        }
    }

    /// Completes when no stream is open.
    pub async fn no_streams(&self) {
        self.streams.all_closed().await;
    }
}

/// Lets [`StreamMeter::open`] and the QUIC layer accept the metrics of a node.
impl Deref for NodeMetrics {
    type Target = StreamMetrics;

    fn deref(&self) -> &StreamMetrics {
        &self.streams
    }
}
