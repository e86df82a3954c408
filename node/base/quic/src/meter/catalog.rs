//! The declarations of the metrics of streams. Their names, help texts and labels are released.

use mesh_metrics::{Declaration, Label, Table, metrics};
use prometheus::{Counter, IntCounter, IntCounterVec, IntGauge};

/// The rows of these metrics in the manual.
pub const METRIC_TABLES: &[Table] = &[STREAMS_TABLE];

metrics! {
    pub(super) const STREAMS_TABLE: "Streams and transports", role "both";

    /// Open tunnel streams.
    STREAMS_OPEN: IntGauge = Declaration::new(
        "mesh_streams_open",
        "Open tunnel streams.",
    );

    /// Payload that this node sent and received, including the framing of resumable streams.
    STREAM_BYTES: IntCounterVec = Declaration::new(
        "mesh_stream_bytes_total",
        "Payload carried by tunnel streams, by direction as this node sees it.",
    )
    .labels(&[Label::closed("direction", || vec!["sent", "received"])]);

    /// Streams whose sender is waiting for the receiver or the network.
    STREAMS_BLOCKED: IntGauge = Declaration::new(
        "mesh_streams_blocked",
        "Open tunnel streams whose sender waits for the other side's flow control or the network.",
    );

    /// Total waiting time of those senders. Its rate is the average number of blocked streams.
    STREAM_FLOW_BLOCKED_SECONDS: Counter = Declaration::new(
        "mesh_stream_flow_blocked_seconds_total",
        "Time for which senders waited for the other side's flow control or the network, all streams together.",
    );

    /// Streams that waited for their connection's stream limit, which grows with use up to the other side's
    /// `quic.streams_max`.
    STREAMS_WAITED: IntCounter = Declaration::new(
        "mesh_streams_waited_total",
        "Streams that waited to open because the peer's stream limit was reached.",
    );
}
