//! The declarations of the metrics of an agent. Their names, help texts and labels are released.

use mesh_metrics::{Declaration, Label, Table, metrics};
use mesh_proto::pool::Ignored;
use mesh_proto::refusal::Reason;
use mesh_proto::transport_selection::PacketTransport;
use prometheus::{Gauge, Histogram, IntCounter, IntCounterVec, IntGauge, IntGaugeVec};

use super::disconnect::DisconnectReason;
use super::{ConnectResult, NOT_CONNECTED};

/// The rows of these metrics in the manual.
pub const METRIC_TABLES: &[Table] = &[AGENTS_TABLE];

metrics! {
    pub(super) const AGENTS_TABLE: "Agents", role "agent";

    /// Proxies that the agent should be connected to.
    DESIRED_PROXIES: IntGauge = Declaration::new(
        "mesh_agent_desired_proxies",
        "Proxies that this agent wants to be connected to.",
    );

    /// How many of those it is connected to. A [silent connection](network.md#failure-detection) does not count.
    CONNECTED_PROXIES: IntGauge = Declaration::new(
        "mesh_agent_connected_proxies",
        "Desired proxies that this agent is connected to.",
    );

    /// All connections, including those to draining proxies and older generations.
    CONNECTIONS: IntGauge = Declaration::new(
        "mesh_agent_connections",
        "All connections to proxies, those to draining proxies and old generations too.",
    );

    /// Connection attempts in progress.
    INFLIGHT_LEASES: IntGauge = Declaration::new(
        "mesh_agent_inflight_leases",
        "Attempts to connect to proxies that are in progress.",
    );

    /// Proxies that the agent avoids for a while after a failure.
    COOLING_PROXIES: IntGauge = Declaration::new(
        "mesh_agent_cooling_proxies",
        "Proxies that are not dialled for a while after a failure.",
    );

    /// The delay before a configured address is tried again, as of the last change.
    BACKOFF_SECONDS: Gauge = Declaration::new(
        "mesh_agent_backoff_seconds",
        "Time until a configured address is dialled again after a failure, as of the last change.",
    );

    /// Connection attempts.
    CONNECTS: IntCounterVec = Declaration::new(
        "mesh_agent_connects_total",
        "Attempts to connect to a proxy, by result.",
    )
    .labels(&[Label::closed("result", || ConnectResult::ALL.map(ConnectResult::as_str).into())]);

    /// Ended connections. `left` means that this agent has left.
    DISCONNECTS: IntCounterVec = Declaration::new(
        "mesh_agent_disconnects_total",
        "Connections to proxies that have ended, by reason.",
    )
    .labels(&[Label::closed("reason", || DisconnectReason::ALL.map(DisconnectReason::as_str).into())]);

    /// Connections that changed their transport.
    TRANSPORT_CHANGES: IntCounterVec = Declaration::new(
        "mesh_agent_transport_changes_total",
        "Connections to a proxy that changed the transport, by the new one.",
    )
    .labels(&[Label::closed("to", || PacketTransport::ALL.map(PacketTransport::as_str).into())]);

    /// Entries that the agent ignored in the lists of proxies that it received.
    MEMBERS_IGNORED: IntCounterVec = Declaration::new(
        "mesh_agent_members_ignored_total",
        "Members that proxies reported and this agent ignored, by reason.",
    )
    .labels(&[Label::closed("reason", || Ignored::ALL.map(Ignored::as_str).into())]);

    /// Dials that proxies requested: `ok` or a refusal reason.
    DIALS: IntCounterVec = Declaration::new(
        "mesh_agent_dials_total",
        "Dials that proxies requested from this agent, by result.",
    )
    .labels(&[Label::closed("result", results)]);

    /// Time until such a dial reached its target or was refused.
    DIAL_DURATION_SECONDS: Histogram = Declaration::new(
        "mesh_agent_dial_duration_seconds",
        "From the request of a dial to the connection with its target, or to the refusal.",
    );

    /// Dials that the agent requested itself: `ok`, `not_connected` or a refusal reason.
    OWN_DIALS: IntCounterVec = Declaration::new(
        "mesh_agent_own_dials_total",
        "Dials of other agents' targets that this agent requested from its proxies, by result.",
    )
    .labels(&[Label::closed("result", || [results(), vec![NOT_CONNECTED]].concat())]);

    /// Requests to resume a stream: `ok` or a refusal reason.
    RESUMPTIONS: IntCounterVec = Declaration::new(
        "mesh_agent_resumptions_total",
        "Requests to continue a stream on a new path, by result.",
    )
    .labels(&[Label::closed("result", results)]);

    /// Streams that have lost their path and are waiting to resume.
    DETACHED_STREAMS: IntGauge = Declaration::new(
        "mesh_agent_detached_streams",
        "Streams that have lost their path, and whose targets wait for a new one.",
    );

    /// Streams that were reset because they did not resume.
    UNRESUMED_STREAMS: IntCounter = Declaration::new(
        "mesh_agent_unresumed_streams_total",
        "Streams that lost their path, and were reset without a new one.",
    );

    /// 1 while the service fails its health check, otherwise 0.
    HEALTH_CHECK_FAILING: IntGaugeVec = Declaration::new(
        "mesh_agent_health_check_failing",
        "1 while a service fails its health check, else 0; for each service with a check.",
    )
    .labels(&[Label::open("service")])
    .role("agent, if any");

    /// Intercepts of developer sessions, including reserved ones. Exposed ports do not count.
    INTERCEPTS: IntGauge = Declaration::new(
        "mesh_agent_intercepts",
        "Intercepts of developer sessions.",
    );

    /// Requests that matched an intercept: `developer` (the session accepted it), `original` (the session did not
    /// answer) or `refused` (answered with 502).
    INTERCEPTED: IntCounterVec = Declaration::new(
        "mesh_agent_intercepted_total",
        "Requests that matched an intercept, by result.",
    )
    .labels(&[Label::closed("result", || vec!["developer", "original", "refused"])]);
}

/// The results of a dial.
fn results() -> Vec<&'static str> {
    let reasons = Reason::ALL.map(Reason::as_str);
    reasons.into_iter().chain(["ok"]).collect()
}
