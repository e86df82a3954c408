//! The declarations of the metrics of a proxy. Their names, help texts and labels are released.

use mesh_io::http::http2::malformed::Malformed;
use mesh_metrics::{Declaration, Label, Table, metrics};
use mesh_proto::refusal::Reason;
use prometheus::{
    CounterVec, Gauge, Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec,
};

use super::mesh::STATES;
use super::{
    CODES, HandshakeRefusal, Path, ProxyHeaderResult, StoreOperation, WebSocketResult, results,
};
use crate::context::disconnect::DisconnectReason;
use crate::context::member_state::state_name;

/// The rows of these metrics in the manual.
pub const METRIC_TABLES: &[Table] = &[CONNECTIONS_TO_A_PROXY_TABLE, PEERS_TABLE, REQUESTS_TABLE];

metrics! {
    pub(crate) const CONNECTIONS_TO_A_PROXY_TABLE: "Connections to a proxy", role "proxy";

    /// Connections from agents, peers and users, including unfinished handshakes.
    QUIC_CONNECTIONS: IntGauge = Declaration::new(
        "mesh_quic_connections",
        "Connections that agents, peers and users have made to this proxy, including handshakes.",
    );

    /// The value of `quic.connections_max`.
    QUIC_CONNECTIONS_MAX: IntGauge = Declaration::new(
        "mesh_quic_connections_max",
        "Maximum number of connections that this proxy accepts (quic.connections_max).",
    );

    /// Refused connections, by [reason](#why-a-proxy-refuses-connections).
    HANDSHAKES_REFUSED: IntCounterVec = Declaration::new(
        "mesh_proxy_handshakes_refused_total",
        "Refused QUIC connections, by reason.",
    )
    .labels(&[Label::closed("reason", || HandshakeRefusal::ALL.map(HandshakeRefusal::as_str).into())]);

    /// Handshakes above `quic.handshakes_per_second`, which were answered with a QUIC Retry.
    HANDSHAKES_RETRIED: IntCounter = Declaration::new(
        "mesh_proxy_handshakes_retried_total",
        "QUIC handshakes answered with Retry because their rate exceeded quic.handshakes_per_second.",
    );

    /// TCP connections to the WebSocket listener.
    WEBSOCKET_REQUESTS: IntCounterVec = Declaration::new(
        "mesh_websocket_requests_total",
        "TCP connections of nodes, by result.",
    )
    .labels(&[Label::closed("result", || WebSocketResult::ALL.map(WebSocketResult::as_str).into())]);

    /// Connections from agents and from the proxies of other clusters.
    AGENTS: IntGauge = Declaration::new(
        "mesh_proxy_agents",
        "Open connections of agents to this proxy.",
    );

    /// Distinct agents of the cluster that are connected to any proxy. Each proxy counts them every 5 s, so take the
    /// maximum, and not the sum.
    CLUSTER_AGENTS: IntGauge = Declaration::new(
        "mesh_proxy_cluster_agents",
        "Distinct agents of the cluster that are connected to any proxy.",
    );

    /// When the certificate of an agent at this proxy expires, if that is
    /// [soon](../ALERTS.md#meshcertificateexpiressoon); for the 100 that end first.
    AGENT_CERT_EXPIRY: IntGaugeVec = Declaration::new(
        "mesh_proxy_agent_cert_expiry_timestamp_seconds",
        "When the certificate of an agent at this proxy expires, if that is soon; for the 100 that end first.",
    )
    .labels(&[Label::open("agent")])
    .role("proxy, if any");

    /// Ended connections of agents, by [reason](#why-agents-disconnect).
    AGENT_DISCONNECTS: IntCounterVec = Declaration::new(
        "mesh_proxy_agent_disconnects_total",
        "Ended connections of agents, by reason.",
    )
    .labels(&[Label::closed("reason", || DisconnectReason::ALL.map(DisconnectReason::as_str).into())]);

    /// Connections from this cluster's agents, by their version without its suffix.
    AGENTS_BY_VERSION: IntGaugeVec = Declaration::new(
        "mesh_proxy_agents_by_version",
        "Open connections of this cluster's agents to this proxy, by the version that they report.",
    )
    .labels(&[Label::open("version").described("as `0.2.0`, or `other`")]);

    /// Connections from agents whose identity another running process also uses, here or at a peer.
    AGENTS_CLONED: IntGauge = Declaration::new(
        "mesh_proxy_agents_cloned",
        "Connections of agents beside which another live process has the same identity, here or at a peer.",
    );

    /// All such connections since the start.
    AGENT_CLONES: IntCounter = Declaration::new(
        "mesh_proxy_agent_clones_total",
        "Connections of agents beside which another live process had the same identity.",
    );

    /// Agents in `proxy.expected_agents_file`.
    AGENTS_EXPECTED: IntGauge = Declaration::new(
        "mesh_proxy_agents_expected",
        "Agents of proxy.expected_agents_file.",
    );

    /// Agents in `proxy.expected_agents_file` that are not connected to any proxy.
    AGENTS_MISSING: IntGauge = Declaration::new(
        "mesh_proxy_agents_missing",
        "Agents of proxy.expected_agents_file that no proxy of the cluster holds.",
    );

    /// 1 for each of those agents.
    EXPECTED_AGENT_MISSING: IntGaugeVec = Declaration::new(
        "mesh_proxy_expected_agent_missing",
        "1 for each agent of proxy.expected_agents_file that no proxy of the cluster holds; for the first 100 by name, or a tenth of the file if that is more.",
    )
    .labels(&[Label::open("agent")])
    .role("proxy, if any");

    /// Agents at this proxy that [report a problem](admin-api.md#problems-of-agents).
    AGENT_PROBLEMS: IntGaugeVec = Declaration::new(
        "mesh_proxy_agent_problems",
        "Agents at this proxy that report a problem, by kind: `mesh status` names them.",
    )
    .labels(&[Label::open("kind")]);

    /// Services of this proxy's agents that fail their health checks.
    HEALTH_CHECKS_FAILING: IntGauge = Declaration::new(
        "mesh_proxy_health_checks_failing",
        "Services that fail their health checks, as the agents at this proxy report them.",
    );

    /// This proxy's agents, divided by the mean of the proxies in the highest generations.
    BALANCE_RATIO: Gauge = Declaration::new(
        "mesh_proxy_balance_ratio",
        "Agents of this proxy divided by the mean of the proxies; 1 is an even share.",
    );
}

metrics! {
    pub(crate) const PEERS_TABLE: "Peers and other clusters", role "proxy";

    /// Other known proxies. `other` is for a state that a later version added.
    MEMBERS: IntGaugeVec = Declaration::new(
        "mesh_proxy_members",
        "Other proxies of the cluster that this one knows of, by state. Those that have left or are down are \
         removed after a while.",
    )
    .labels(&[Label::closed("state", || STATES.map(state_name).into())]);

    /// Other proxies that are serving. At least 1 if `proxy.peers` is set.
    DESIRED_PEERS: IntGauge = Declaration::new(
        "mesh_proxy_desired_peers",
        "Other proxies that this one wants to be connected to: all that serve, and one at least when proxy.peers \
         names some.",
    );

    /// Other proxies that this one is connected to.
    CONNECTED_PEERS: IntGauge = Declaration::new(
        "mesh_proxy_connected_peers",
        "Other proxies that this one is connected to.",
    );

    /// The generation of this proxy, with its own group.
    OWN_GENERATION: IntGaugeVec = Declaration::new(
        "mesh_proxy_generation",
        "Generation of this proxy, with its group as the label.",
    )
    .labels(&[Label::open("group")]);

    /// The highest generation among the serving proxies of a group.
    MEMBERSHIP_GENERATION: IntGaugeVec = Declaration::new(
        "mesh_membership_generation",
        "Highest generation of a group among the proxies that serve, this one too; of 32 groups at most.",
    )
    .labels(&[Label::open("group")]);

    /// Gossip packets that were malformed, or whose sender did not match the certificate.
    GOSSIP_REFUSED: IntCounter = Declaration::new(
        "mesh_proxy_gossip_refused_total",
        "Packets of gossip that were malformed, or whose sender differed from the certificate.",
    );

    /// Tunnels to other clusters. `invalid` means that the stored value is not a tunnel.
    TUNNEL_RESOURCES: IntGaugeVec = Declaration::new(
        "mesh_tunnel_resources",
        "Tunnels to other clusters, by state.",
    )
    .labels(&[Label::open("state").described("`connecting`, `connected`, `failing`, `invalid`")])
    .role("proxy with a store");

    /// 1 while the proxy is up to date with the store, 0 while it cannot read it.
    STORE_CONNECTED: IntGauge = Declaration::new(
        "mesh_store_connected",
        "1 while the view of the tunnel store is up to date, 0 while the store cannot be read.",
    )
    .role("proxy with a store");

    /// Failed store operations.
    STORE_ERRORS: IntCounterVec = Declaration::new(
        "mesh_store_errors_total",
        "Failed operations of the tunnel store.",
    )
    .labels(&[Label::closed("operation", || StoreOperation::ALL.map(StoreOperation::as_str).into())])
    .role("proxy with a store");
}

metrics! {
    pub(crate) const REQUESTS_TABLE: "Requests and dials", role "proxy";

    /// Dials requested from this proxy. `result` is `ok` or a refusal reason.
    DIALS: IntCounterVec = Declaration::new(
        "mesh_dials_total",
        "Dials requested from this proxy, by path and result.",
    )
    .labels(&[
        Label::closed("path", || Path::ALL.map(Path::as_str).into()).described("`local` (an agent at this proxy), `peer`, `none`"),
        Label::closed("result", || results().collect()),
    ]);

    /// Time until a dial was accepted or refused.
    DIAL_DURATION_SECONDS: HistogramVec = Declaration::new(
        "mesh_dial_duration_seconds",
        "Time from the request of a dial to its answer or refusal, by path.",
    )
    .labels(&[Label::closed("path", || Path::ALL.map(Path::as_str).into())]);

    /// Requests to resume a stream, including retries: `ok` or a refusal reason. They do not count as dials.
    RESUMPTIONS: IntCounterVec = Declaration::new(
        "mesh_proxy_resumptions_total",
        "Requests to continue a stream on a new path, by result. They do not count as dials.",
    )
    .labels(&[Label::closed("result", || results().collect())]);

    /// Requests by HTTP status. Rare statuses are grouped by class, as in `4xx`. The code is `abandoned` if the client
    /// [left before the response](http.md#clients-that-give-up).
    INGRESS_REQUESTS: IntCounterVec = Declaration::new(
        "mesh_ingress_requests_total",
        "HTTP requests by status code, by class where the code is rare, or as `abandoned`; connections of a tcp, socks5 or \
         connect ingress or a passthrough site, and flows of a udp ingress, as `ok` or as the refusal's status.",
    )
    .labels(&[
        Label::closed("kind", || vec!["http", "sites", "tcp", "udp", "socks5", "connect"]),
        Label::closed("code", || CODES.into()),
    ]);

    /// HTTP/2 requests that were [reset as malformed](../operate/troubleshooting.md#curl-reports-protocol_error). Each
    /// `undecodable` one has [closed its whole connection](http.md#behind-caddy-or-haproxy). The counter
    /// stays 0 in a program that embeds a proxy and has its own `tracing` subscriber.
    INGRESS_HTTP2_RESETS: IntCounterVec = Declaration::new(
        "mesh_ingress_http2_resets_total",
        "HTTP/2 requests that were reset as malformed, by the part that was rejected.",
    )
    .labels(&[Label::closed("reason", || Malformed::ALL.map(Malformed::as_str).into())]);

    /// Time from an HTTP request to its response headers, or until its client left. It includes the application's own time.
    INGRESS_REQUEST_DURATION_SECONDS: Histogram = Declaration::new(
        "mesh_ingress_request_duration_seconds",
        "From an HTTP request to the head of its response or the client's departure, the target's own time included.",
    );

    /// Open client connections or UDP flows. `listen` is the [name of the ingress](config.md#port-ranges).
    INGRESS_CONNECTIONS: IntGaugeVec = Declaration::new(
        "mesh_ingress_connections",
        "Connections or UDP flows of users that an ingress serves now.",
    )
    .labels(&[Label::open("listen")]);

    /// The value of `ingress.connections_max`. Further connections wait, and further flows are refused.
    INGRESS_CONNECTIONS_MAX: IntGaugeVec = Declaration::new(
        "mesh_ingress_connections_max",
        "Maximum number of concurrent connections of an ingress (ingress.connections_max); further ones wait.",
    )
    .labels(&[Label::open("listen")]);

    /// Connections that were closed to [make room for other visitors](http.md#limits-for-each-visitor).
    INGRESS_DISPLACED: IntCounter = Declaration::new(
        "mesh_ingress_displaced_total",
        "Connections that were closed to make room for visitors from other addresses (ingress.make_room).",
    );

    /// PROXY protocol headers on connections from `accept_proxy`.
    INGRESS_PROXY_HEADERS: IntCounterVec = Declaration::new(
        "mesh_ingress_proxy_headers_total",
        "PROXY headers of connections from ingress.accept_proxy, by result.",
    )
    .labels(&[Label::closed("result", || ProxyHeaderResult::ALL.map(ProxyHeaderResult::as_str).into())]);

    /// Dials that moved on to another agent.
    INGRESS_FAILOVERS: IntCounterVec = Declaration::new(
        "mesh_ingress_failovers_total",
        "Dials that moved on to another agent, by the reason of the refusal.",
    )
    .labels(&[Label::closed("reason", || Reason::ALL.map(Reason::as_str).into()).described("a refusal reason")]);

    /// HTTP requests to a site. An upgrade counts as `2xx`, and a request whose client
    /// [left before the response](http.md#clients-that-give-up) as `abandoned`.
    SITE_REQUESTS: IntCounterVec = Declaration::new(
        "mesh_site_requests_total",
        "HTTP requests by site and class of status code, or as `abandoned`; an upgrade counts as 2xx.",
    )
    .labels(&[Label::open("site").described("name and path"), Label::open("code").described("`2xx` to `5xx`, `abandoned`")]);

    /// Total time from those requests to their response headers, or until their clients left.
    SITE_REQUEST_SECONDS: CounterVec = Declaration::new(
        "mesh_site_request_seconds_total",
        "Sum of the times from an HTTP request to the head of its response or the client's departure, by site.",
    )
    .labels(&[Label::open("site")]);

    /// The distribution of the same times.
    SITE_REQUEST_DURATION_SECONDS: HistogramVec = Declaration::new(
        "mesh_site_request_duration_seconds",
        "From an HTTP request to the head of its response or the client's departure; for the first 100 sites by name.",
    )
    .labels(&[Label::open("site")]);

    /// The [agents of a site](#site-health). Absent for sites with `{}`.
    SITE_AGENTS: IntGaugeVec = Declaration::new(
        "mesh_site_agents",
        "Agents of a site: healthy or unhealthy ones at this proxy, and remote ones, whatever their health.",
    )
    .labels(&[Label::open("site"), Label::open("state").described("`healthy`, `unhealthy`, `remote`")]);

    /// While a site is failing, the time from its first to its latest failure.
    SITE_FAILING_SECONDS: IntGaugeVec = Declaration::new(
        "mesh_site_failing_seconds",
        "Time from the first to the latest failure of a site, while most of its recent uses have failed.",
    )
    .labels(&[Label::open("site")])
    .role("proxy, if any");

    /// The healthy [standby agents](http.md#standby-agents) of a site, at any proxy. `mesh_site_agents` includes them.
    SITE_STANDBY_AGENTS: IntGaugeVec = Declaration::new(
        "mesh_site_standby_agents",
        "Healthy standby agents of a site, at any proxy.",
    )
    .labels(&[Label::open("site")])
    .role("proxy, if any");

    /// 1 while a standby gets the requests, and otherwise 0.
    SITE_STANDBY_IN_USE: IntGaugeVec = Declaration::new(
        "mesh_site_standby_in_use",
        "1 while a standby gets the traffic of a site, and otherwise 0.",
    )
    .labels(&[Label::open("site")])
    .role("proxy, if any");

    /// The [agents of a `tcp` or `udp` ingress](#port-health).
    PORT_AGENTS: IntGaugeVec = Declaration::new(
        "mesh_port_agents",
        "Agents of a port: healthy or unhealthy ones at this proxy, and remote ones, whatever their health.",
    )
    .labels(&[Label::open("listen"), Label::open("state").described("`healthy`, `unhealthy`, `remote`")])
    .role("proxy, if any");

    /// While such an ingress is failing, the time from its first to its latest failure.
    PORT_FAILING_SECONDS: IntGaugeVec = Declaration::new(
        "mesh_port_failing_seconds",
        "Time from the first to the latest failure of a port, while most of its recent uses have failed.",
    )
    .labels(&[Label::open("listen")])
    .role("proxy, if any");

    /// The healthy standby agents of such an ingress, at any proxy.
    PORT_STANDBY_AGENTS: IntGaugeVec = Declaration::new(
        "mesh_port_standby_agents",
        "Healthy standby agents of a port, at any proxy.",
    )
    .labels(&[Label::open("listen")])
    .role("proxy, if any");

    /// 1 while a standby gets the connections, and otherwise 0.
    PORT_STANDBY_IN_USE: IntGaugeVec = Declaration::new(
        "mesh_port_standby_in_use",
        "1 while a standby gets the traffic of a port, and otherwise 0.",
    )
    .labels(&[Label::open("listen")])
    .role("proxy, if any");

    /// Open connections and UDP flows to targets, as `mesh streams` lists them. Dials that peers have forwarded count
    /// too, so a sum over proxies has them twice.
    DIALS_OPEN: IntGauge = Declaration::new(
        "mesh_dials_open",
        "Open connections and UDP flows to targets, as `mesh streams` lists them.",
    );

    /// The [traffic](admin-api.md#traffic) of a site, including open connections.
    SITE_BYTES: IntCounterVec = Declaration::new(
        "mesh_site_bytes_total",
        "Bytes to and from targets, by site.",
    )
    .labels(&[Label::open("site"), Label::open("direction").described("`to_target`, `from_target`")]);

    /// Connections opened to the site's targets. One can carry many requests, also [of other
    /// sites](http.md#connection-reuse).
    SITE_DIALS: IntCounterVec = Declaration::new(
        "mesh_site_dials_total",
        "Connections and UDP flows opened to targets, by site.",
    )
    .labels(&[Label::open("site")]);

    /// Requests and passthrough connections that the proxy refused or could not serve. Errors of the application do not
    /// count.
    SITE_FAILURES: IntCounterVec = Declaration::new(
        "mesh_site_failures_total",
        "Connections, flows and requests that the proxy could not serve, by site.",
    )
    .labels(&[Label::open("site")]);

    /// The traffic of an ingress, including that of its sites.
    INGRESS_BYTES: IntCounterVec = Declaration::new(
        "mesh_ingress_bytes_total",
        "Bytes to and from targets, by ingress.",
    )
    .labels(&[Label::open("listen"), Label::open("direction").described("`to_target`, `from_target`")]);

    /// Connections and UDP flows opened to targets for an ingress.
    INGRESS_DIALS: IntCounterVec = Declaration::new(
        "mesh_ingress_dials_total",
        "Connections and UDP flows opened to targets, by ingress.",
    )
    .labels(&[Label::open("listen")]);

    /// Requests, connections and flows that the proxy refused or could not serve. Requests for unknown host names do
    /// not count.
    INGRESS_FAILURES: IntCounterVec = Declaration::new(
        "mesh_ingress_failures_total",
        "Connections, flows and requests that the proxy could not serve, by ingress.",
    )
    .labels(&[Label::open("listen")]);
}
