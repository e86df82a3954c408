//! The kinds of problems that this version reports.
//!
//! A problem can be created only with one of these, and each kind gets its series of `mesh_problems` and its row in the
//! manual from its entry here. The alert `MeshProblem` covers each series that it does not exclude.

use mesh_proto::labels;
use serde::Serialize;

/// Declares [`ProblemKind`]. The doc comment of an entry is its meaning in the manual.
macro_rules! kinds {
    ($($(#[doc = $meaning:literal])+ $variant:ident = $name:literal, $reporter:ident;)+) => {
        labels! {
            /// A kind of problem. Later versions add kinds.
            #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
            #[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
            #[serde(rename_all = "snake_case")]
            #[non_exhaustive]
            pub enum ProblemKind {
                $($(#[doc = $meaning])+ $variant = $name,)+
            }
            pub(super) const ALL;
        }

        impl ProblemKind {
            #[doc(hidden)]
            pub const fn reporter(self) -> ProblemReporter {
                match self {
                    $(Self::$variant => ProblemReporter::$reporter,)+
                }
            }

            #[doc(hidden)]
            pub const fn meaning(self) -> &'static str {
                match self {
                    $(Self::$variant => concat!($($meaning),+),)+
                }
            }
        }
    };
}

labels! {
    /// What reports a kind of problem.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub enum ProblemReporter {
        Both = "both",
        Proxy = "proxy",
        Agent = "agent",
        /// Only the status of the whole mesh. Such a kind belongs to no node, so it has no series.
        Mesh = "mesh",
    }
}

kinds! {
    /// The node rejected a changed config or a file that it names, and keeps the previous one. Or it cannot bind a
    /// changed `admin.listen` or `metrics.listen`. Or an agent has [started despite an error](config.md#errors-at-the-start-of-an-agent).
    Config = "config", Both;
    /// The node cannot read the file of `tls.deny`, and keeps the previous list.
    DenyList = "deny_list", Both;
    /// Files are [still being written](../operate/running.md#replace-files-atomically), so their changes may not apply
    /// yet.
    ReloadDelayed = "reload_delayed", Both;
    /// An operation on a file has run for 10 s, or several have taken over 2 s, because [its disk
    /// hangs](../operate/running.md#when-a-disk-hangs).
    FileOverdue = "file_overdue", Both;
    /// Changed keys [need a restart](config.md#when-changes-apply).
    RestartPending = "restart_pending", Both;
    /// An ACME order failed, or a certificate or trusted CA has expired or [expires
    /// soon](../ALERTS.md#meshcertificateexpiressoon).
    Certificates = "certificates", Both;
    /// The node's last certificate is [not valid yet](certificates.md#a-clock-that-was-ahead), because a clock is or was
    /// wrong.
    FutureCertificate = "future_certificate", Both;
    /// A limit of [certificates on demand](http.md#certificates-on-demand) is near, or has been reached.
    AcmeLimit = "acme_limit", Proxy;
    /// Streams of [slow readers](performance.md#slow-readers) were reset in the last five minutes.
    SlowReaders = "slow_readers", Both;
    /// Log lines were [dropped](logs.md#formats) in the last five minutes.
    LogDropped = "log_dropped", Both;
    /// Services fail their [health checks](http.md#health-checks), or the identity provider [rejects the client
    /// secret](../guides/sso.md#if-it-does-not-work). The agent shows the error.
    HealthChecks = "health_checks", Both;
    /// The deny list is [only in memory, or its file is damaged](../ALERTS.md#meshdenialsunsaved).
    DenialsUnsaved = "denials_unsaved", Both;
    /// A [source or follower](follow.md) is not in step: it is starting, lacks its source or a follower, has rejected a
    /// snapshot, cannot save one, is behind, or sees a second source.
    SharedConfig = "shared_config", Proxy;
    /// A connected peer has had [other grants, sites, tokens or client
    /// CAs](../operate/running.md#find-proxies-that-missed-a-change) for a minute.
    AccessDiffers = "access_differs", Proxy;
    /// A connected peer has had a [different deny list](../ALERTS.md#meshdenylistsdiffer) for a minute, entries apply
    /// only at this proxy, or the list is full.
    DenyListsDiffer = "deny_lists_differ", Proxy;
    /// Sites are [unavailable](#site-health).
    SitesUnavailable = "sites_unavailable", Proxy;
    /// Sites are [failing](#site-health).
    SitesFailing = "sites_failing", Proxy;
    /// `tcp` or `udp` ingresses are [unavailable](#port-health).
    PortsUnavailable = "ports_unavailable", Proxy;
    /// `tcp` or `udp` ingresses are [failing](#port-health).
    PortsFailing = "ports_failing", Proxy;
    /// For 5 s, a site or port has used its [standby](http.md#standby-agents).
    StandbyInUse = "standby_in_use", Proxy;
    /// For 5 s, a site or port has had no healthy [standby](http.md#standby-agents).
    StandbyMissing = "standby_missing", Proxy;
    /// A reload removed the last grant for an ingress, or `proxy.dial_needs_grant`, so visitors
    /// [need no grant](../guides/access.md#how-access-is-decided) again. Restoring either, or a restart, clears it.
    DefaultAccess = "default_access", Proxy;
    /// A newer process with this proxy's name has replaced it.
    Superseded = "superseded", Proxy;
    /// `proxy.state_dir` is full, read-only or owned by another user, or has a damaged file. The proxy keeps serving
    /// and retries every minute.
    StateDir = "state_dir", Proxy;
    /// Other proxies are down or not connected.
    Peers = "peers", Proxy;
    /// The proxies of a group have different [generations](../operate/upgrading.md#canaries-and-generations).
    Generation = "generation", Proxy;
    /// Agents have been [spread unevenly](network.md#rebalancing) for several minutes.
    Imbalance = "imbalance", Proxy;
    /// An agent has lost its [near proxies](network.md#near-proxies), and has only far ones.
    FailedOver = "failed_over", Both;
    /// Expected agents are not connected to any proxy.
    AgentsMissing = "agents_missing", Proxy;
    /// The cluster has had a signer, which has been [gone for two minutes](../ALERTS.md#meshsignermissing).
    SignerMissing = "signer_missing", Proxy;
    /// Several processes use the identity of one agent. The problem has their addresses.
    AgentsCloned = "agents_cloned", Both;
    /// Certificates of connected agents have expired or [expire soon](../ALERTS.md#meshcertificateexpiressoon), or an
    /// expired agent tried to connect in the last day.
    AgentCertificates = "agent_certificates", Proxy;
    /// The proxy cannot read the store of tunnels.
    Store = "store", Proxy;
    /// Tunnels to other clusters are failing or invalid.
    Tunnels = "tunnels", Proxy;
    /// The agent is connected to fewer proxies than it should be.
    Connections = "connections", Agent;
    /// The agent is connected, but no address in `agent.proxies` works with its current config.
    ProxyAddresses = "proxy_addresses", Agent;
    /// The signer refused the last renewal, or its answer was invalid.
    RenewalFailed = "renewal_failed", Agent;
    /// The renewed certificate is only in memory, or on an overlay.
    RenewalUnsaved = "renewal_unsaved", Agent;
    /// Agents report problems to their proxies.
    AgentProblems = "agent_problems", Mesh;
    /// Agents were lost in the last day without a clean shutdown, and have not returned.
    AgentsLost = "agents_lost", Mesh;
    /// A proxy has more problems than it lists.
    Other = "other", Mesh;
}

impl ProblemKind {
    /// Returns the kinds that have a series of `mesh_problems`.
    pub fn with_series() -> impl Iterator<Item = Self> {
        let all = Self::ALL.into_iter();
        all.filter(|kind| kind.reporter() != ProblemReporter::Mesh)
    }
}
