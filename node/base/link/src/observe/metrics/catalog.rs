//! The declarations of the metrics of both roles. Their names, help texts and labels are released.

use mesh_api::admin_api::ProblemKind;
use mesh_metrics::{Declaration, Label, Table, metrics};
use mesh_proto::transport_selection::PacketTransport;
use prometheus::{CounterVec, Histogram, IntCounter, IntCounterVec, IntGauge, IntGaugeVec};

/// The rows of these metrics in the manual.
pub const METRIC_TABLES: &[Table] = &[NODE_TABLE, CERTIFICATES_TABLE, STREAMS_TABLE];

metrics! {
    pub(crate) const NODE_TABLE: "The node", role "both";

    /// Always 1.
    BUILD_INFO: IntGaugeVec = Declaration::new(
        "mesh_build_info",
        "Always 1; the label identifies the build.",
    )
    .labels(&[Label::open("version")]);

    /// Always 1. Identifies the node behind a scraped address.
    NODE_INFO: IntGaugeVec = Declaration::new(
        "mesh_node_info",
        "Always 1; the labels identify the node.",
    )
    .labels(&[Label::open("role"), Label::open("cluster"), Label::open("name")]);

    /// Current [problems](#problems).
    PROBLEMS: IntGaugeVec = Declaration::new(
        "mesh_problems",
        "Problems that this node reports now, by kind: `mesh status` names them.",
    )
    .labels(&[Label::closed("kind", || ProblemKind::with_series().map(ProblemKind::as_str).collect())]);

    /// Log lines dropped because standard error was not read in time, or the log file could not be written.
    LOG_LINES_DROPPED: IntCounter = mesh_log::DROPPED_LINES;

    /// Always 1. The label is the [digest](../operate/running.md#find-nodes-with-another-config) of the config in force.
    CONFIG_INFO: IntGaugeVec = Declaration::new(
        "mesh_config_info",
        "Always 1; the label is the digest of the config in force.",
    )
    .labels(&[Label::open("digest")]);

    /// 1 if the config was valid when the node last read it.
    CONFIG_LAST_RELOAD_SUCCESSFUL: IntGauge = Declaration::new(
        "mesh_config_last_reload_successful",
        "1 when the config was last read without an error, at the start or later.",
    );

    /// When the node last read a valid config.
    CONFIG_LAST_RELOAD_SUCCESS: IntGauge = Declaration::new(
        "mesh_config_last_reload_success_timestamp_seconds",
        "Unix time at which the config was last read without an error.",
    );

    /// 1 while the node drains.
    DRAINING: IntGauge = Declaration::new(
        "mesh_draining",
        "1 while this node drains, else 0.",
    );

    /// The deadline of the current drain, or 0.
    DRAIN_DEADLINE: IntGauge = Declaration::new(
        "mesh_drain_deadline_timestamp_seconds",
        "Unix time of the deadline of the current drain; 0 if the node is not draining.",
    );

    /// Busy time of each traffic thread. A rate near 1 means that it is saturated.
    SHARD_BUSY_SECONDS: CounterVec = Declaration::new(
        "mesh_shard_busy_seconds_total",
        "Time for which the thread of a shard was at work and did not wait; a shard whose rate is near 1 is full.",
    )
    .labels(&[Label::open("shard").described("from 0")]);
}

metrics! {
    pub(crate) const CERTIFICATES_TABLE: "Certificates", role "both";

    /// Attempts to [renew](certificates.md#automatic-renewal) the node's certificate.
    CERT_RENEWALS: IntCounterVec = Declaration::new(
        "mesh_cert_renewals_total",
        "Attempts of this node to renew its certificate, by result.",
    )
    .labels(&[Label::closed("result", || vec!["ok", "unreachable", "refused", "invalid", "not_saved"])]);

    /// When the certificate of the node, of an ingress or from ACME became valid.
    CERT_NOT_BEFORE: IntGaugeVec = Declaration::new(
        "mesh_cert_not_before_timestamp_seconds",
        "Unix time at which the validity of a certificate of this node starts.",
    )
    .labels(&[Label::open("certificate")]);

    /// When [each certificate](../ALERTS.md#meshcertificateexpiressoon) expires. An ingress reports the certificate
    /// whose warning begins first. Names on demand have no series.
    CERT_EXPIRY: IntGaugeVec = Declaration::new(
        "mesh_cert_expiry_timestamp_seconds",
        "Unix time at which a certificate of this node, or the authority of a cluster that it trusts, expires.",
    )
    .labels(&[
        Label::open("certificate").described("`node`, `saved`, `authority`, `ingress:<listen>`, `acme:<site>`, `trust:<cluster>`"),
    ]);
}

metrics! {
    pub(crate) const STREAMS_TABLE: "Streams and transports", role "both";

    /// Streams that this node reset because of a [slow reader](performance.md#slow-readers) or the drain deadline.
    STREAMS_CUT: IntCounterVec = Declaration::new(
        "mesh_streams_cut_total",
        "Streams that this node reset, by reason.",
    )
    .labels(&[Label::closed("reason", || vec!["stalled", "drain_deadline"])]);

    /// Packets sent. Updated when a stream opens, when a connection ends, and about once a minute.
    QUIC_SENT_PACKETS: IntCounter = Declaration::new(
        "mesh_quic_sent_packets_total",
        "Packets that QUIC connections of this node sent; added when a stream opens, about once a minute, and when \
         a connection ends.",
    );

    /// Packets declared lost.
    QUIC_LOST_PACKETS: IntCounter = Declaration::new(
        "mesh_quic_lost_packets_total",
        "Packets that QUIC connections of this node sent and declared lost; added as those that were sent.",
    );

    /// Round-trip time of a connection, sampled when a stream opens.
    QUIC_RTT_SECONDS: Histogram = Declaration::new(
        "mesh_quic_rtt_seconds",
        "Smoothed round-trip time of a QUIC connection, observed when a stream opens.",
    );

    /// Open QUIC connections.
    TRANSPORT_CONNECTIONS: IntGaugeVec = Declaration::new(
        "mesh_transport_connections",
        "Open QUIC connections, by transport.",
    )
    .labels(&[Label::closed("transport", || PacketTransport::ALL.map(PacketTransport::as_str).into())]);

    /// TCP connections that this node replaced while their QUIC connection stayed open.
    WEBSOCKET_RECONNECTS: IntCounter = Declaration::new(
        "mesh_websocket_reconnects_total",
        "TCP connections that this node replaced under an open QUIC connection.",
    );

    /// Open [UDP flows](network.md#flows). Each also counts as a stream.
    UDP_FLOWS: IntGauge = Declaration::new(
        "mesh_udp_flows",
        "Open UDP flows through this node.",
    );

    /// Packets of UDP flows. `dropped` covers refused flows and full queues, but not losses in the network or kernel.
    UDP_PACKETS: IntCounterVec = Declaration::new(
        "mesh_udp_packets_total",
        "Packets of UDP flows at this node, by direction and by whether it passed them on or dropped them.",
    )
    .labels(&[
        Label::closed("direction", || vec!["to_target", "to_client"]),
        Label::closed("result", || vec!["passed", "dropped"]),
    ]);

    /// The receive buffer that the kernel granted. An agent reports its latest connection, or 0 before the first.
    UDP_RCVBUF_BYTES: IntGauge = Declaration::new(
        "mesh_udp_rcvbuf_bytes",
        "Receive buffer that the kernel granted to a UDP socket (net.core.rmem_max caps it).",
    );
}
