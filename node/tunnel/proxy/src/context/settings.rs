//! The settings of a running proxy, which reloads replace.

pub(crate) mod access_changes;
mod default_access;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use certs::{Credentials, Identity, Kind};
use mesh_config::secret::Digest;
use mesh_config::{AccessRules, AccessSummary, DenyEntry, DenyList, ProxySpec, TrustConfig};
use mesh_io::changes::{Changes, Watcher};
use mesh_io::clock::WallClock;
use mesh_io::live::Live;
use mesh_link::connections::TrackedConnection;
use mesh_link::denied::{self, Authorities, DenialRole, Denials};
use mesh_link::observe::metrics::NodeMetrics;
use mesh_link::observe::problems::{LastReload, Rejection};
use mesh_link::quic::Connection;
use mesh_link::renewal::RenewalHistory;
use mesh_link::trust::{Trust, TrustChange};
use mesh_proto::denials::Scope;
use mesh_proto::grant::{Grant, Policy};
use mesh_proto::name::{AgentName, Cluster, NodeName};
use mesh_proto::principal::Principal;
use mesh_proto::wire::denials::DenialStorage;
use rustls_pki_types::CertificateDer;
use tokio_util::sync::CancellationToken;

use self::access_changes::AccessChanges;
use self::default_access::DefaultAccess;

/// The current config, and the policy and trust that follow from it.
#[derive(Debug)]
pub struct ProxySettings {
    pub name: NodeName,
    pub cluster: Cluster,
    pub(crate) trust: Arc<Trust>,
    pub last_reload: LastReload,
    pub(crate) default_access: DefaultAccess,
    /// The cluster's deny list. It keeps `config.deny` current.
    pub(crate) denials: Arc<Denials>,
    /// Cancelled when a starting proxy has the deny lists of its peers, or has waited `proxy.join_deadline` for them.
    /// Agents and clients with a certificate or a ticket wait for it, because not all arrive through a load balancer
    /// that checks `/readyz`.
    pub has_peer_denials: CancellationToken,
    pub renewals: RenewalHistory,
    /// The changes of `proxy.allow`.
    pub(crate) allow_changes: Changes,
    pub access_changes: AccessChanges,
    pub(crate) config: Arc<Live<ProxySpec>>,
    /// The last accepted config, also with the keys that wait for a restart. A follower combines it with each snapshot.
    pub(crate) written: Live<ProxySpec>,
    policy: Live<Policy>,
    /// See [`ProxySpec::grants_replacing_default`]. It is computed for each config, because any client can be refused.
    pub(crate) grants_replacing_default: Live<Vec<Grant>>,
    /// Those of the grants and the sites. Replaced before `config`, so that the watchers of `config` read the new value.
    config_digests: Live<[Digest; 2]>,
    /// Also replaced before `config`.
    pub(crate) access_rules: Live<AccessRules>,
    /// The access rules with the former entrances, as the peers receive them. `peers/history.rs` keeps it current.
    pub(crate) access_summary: Live<AccessSummary>,
    clock: WallClock,
    node_metrics: NodeMetrics,
}

impl ProxySettings {
    pub(crate) fn new(config: ProxySpec, clock: WallClock, node_metrics: NodeMetrics) -> Arc<Self> {
        node_metrics.reloaded(true, clock.unix_seconds());
        node_metrics.set_config_digest(config.config_digest());
        export_expiry(&node_metrics, &config.trust);
        let settings = Arc::new(Self {
            name: config.common.name.clone(),
            cluster: config.common.cluster.clone(),
            trust: Arc::new(Trust::new(config.trust.clone(), clock.clone())),
            last_reload: LastReload::default(),
            default_access: DefaultAccess::default(),
            denials: Denials::new(
                DenialRole::Proxy(format!("tls.deny at {}", config.common.name)),
                config.common.cluster.clone(),
                Authorities::Own(config.common.credentials.clone()),
                config.deny.clone(),
            ),
            has_peer_denials: CancellationToken::new(),
            renewals: RenewalHistory::default(),
            allow_changes: Changes::default(),
            access_changes: AccessChanges::default(),
            policy: Live::new(config.policy()),
            grants_replacing_default: Live::new(config.grants_replacing_default()),
            config_digests: Live::new(config.config_digests()),
            access_rules: Live::new(AccessRules::of(&config)),
            access_summary: Live::new(AccessSummary::default()),
            written: Live::new(config.clone()),
            config: Arc::new(Live::new(config)),
            clock,
            node_metrics,
        });
        let weak = Arc::downgrade(&settings);
        settings.denials.enforce_with(move |deny| {
            if let Some(settings) = weak.upgrade() {
                settings.set_deny_list(&deny);
            }
        });
        settings
    }

    /// The current config.
    pub fn config(&self) -> Arc<ProxySpec> {
        self.config.now()
    }

    /// The current policy.
    pub fn policy(&self) -> Arc<Policy> {
        self.policy.now()
    }

    /// The digests of the current grants and sites.
    pub(crate) fn config_digests(&self) -> [Digest; 2] {
        *self.config_digests.now()
    }

    pub(crate) fn handshake_timeout(&self) -> Duration {
        self.config().common.quic.handshake_timeout
    }

    /// Subscribes to changes of the config.
    pub fn changes(&self) -> Watcher {
        self.config.changes()
    }

    /// A number that increases with each change of the config, the policy or the trust.
    pub fn version(&self) -> u64 {
        self.config.version() + self.policy.version() + self.trust.version()
    }

    /// `loaded` is the deny list, unless only a snapshot has arrived.
    pub(crate) fn replace(&self, loaded: Option<Arc<DenyList>>, config: ProxySpec) {
        self.node_metrics
            .set_credentials(&config.common.credentials);
        let running = self.config();
        if running.grants != config.grants || running.dial_needs_grant != config.dial_needs_grant {
            let before = self.policy.replace(config.policy());
            self.default_access.record(&before, &self.policy());
        }
        // A snapshot must not undo what an embedding program has set.
        if loaded.is_some() {
            self.set_trust(config.trust.clone());
        }
        self.config_digests.replace(config.config_digests());
        self.replace_config(loaded, config);
        if running.allow != self.config().allow {
            self.allow_changes.notify();
        }
    }

    /// Replaces only the config, and keeps the cluster's denials. `loaded` is `tls.deny`, if it was read again.
    pub(crate) fn replace_config(&self, loaded: Option<Arc<DenyList>>, config: ProxySpec) {
        self.access_rules.replace(AccessRules::of(&config));
        self.grants_replacing_default
            .replace(config.grants_replacing_default());
        let authorities = Authorities::Own(config.common.credentials.clone());
        let digest = config.config_digest();
        self.denials.reload(loaded, Some(authorities), |deny| {
            self.config.replace(ProxySpec { deny, ..config });
        });
        self.node_metrics.set_config_digest(digest);
    }

    pub(crate) fn set_credentials(&self, credentials: &Arc<Credentials>) {
        self.node_metrics.set_credentials(credentials);
        self.config
            .edit(|config| config.base.common.credentials = credentials.clone());
        let authorities = Authorities::Own(credentials.clone());
        self.denials
            .reload(None, Some(authorities), |deny| self.set_deny_list(&deny));
    }

    /// See [`crate::Proxy::set_trust`].
    pub(crate) fn set_trust(&self, trust: Vec<TrustConfig>) -> TrustChange {
        export_expiry(&self.node_metrics, &trust);
        let change = self.trust.replace(trust);
        for cluster in &change.removed {
            self.node_metrics.forget_certificate(&certificate(cluster));
        }
        change
    }

    /// Applies a deny list, and nothing else.
    pub fn revoke(&self, deny: &Arc<DenyList>) {
        let before = self.config();
        self.denials
            .reload(Some(deny.clone()), None, |deny| self.set_deny_list(&deny));
        deny.log_access_since(&before.deny);
    }

    /// Only for the lists that `denials` passes.
    fn set_deny_list(&self, deny: &Arc<DenyList>) {
        // A renewal may replace the credentials meanwhile.
        self.config.edit(|config| config.deny = deny.clone());
        self.access_changes.notify();
    }

    /// Returns the directory of the saved deny lists: the state directory, even if this process cannot lock or write
    /// it. A list that is only readable still applies, and each write merges with those of other processes.
    pub(crate) fn denials_dir(&self) -> Option<PathBuf> {
        let config = self.config();
        let default = config.renewal.default_state.as_ref();
        let named = config.state_dir.as_ref();
        named.or(default.map(|default| &default.path)).cloned()
    }

    /// Whether the saved deny list could not be read, and no other node has sent its own yet.
    pub(crate) fn has_lost_denials(&self) -> bool {
        self.denials.status.now().storage == DenialStorage::Lost
    }

    /// Returns the records that an agent exchanges with this proxy. Only the signer has the whole list. If that runs in this
    /// process, an agent with its name is an ordinary one.
    pub(crate) fn denial_scope(&self, agent: &AgentName) -> Scope {
        let renewal = &self.config().renewal;
        match &renewal.signer {
            Some(signer) if signer.as_str() == agent.as_str() && renewal.serves.is_none() => {
                Scope::All
            }
            Some(_) | None => Scope::Signed,
        }
    }

    /// Stores the result of a reload of the config.
    pub fn reloaded(&self, result: Result<(), Rejection>) {
        let now = self.clock.unix_seconds();
        self.node_metrics.reloaded(result.is_ok(), now);
        self.last_reload.set(result, now);
    }

    /// Whether the deny list has every certificate of a peer, which therefore cannot return.
    pub(crate) fn denies_proxy(&self, name: &NodeName) -> bool {
        self.config().deny.includes(&DenyEntry::Identity(Identity {
            cluster: self.cluster.clone(),
            kind: Kind::Proxy,
            name: name.clone(),
        }))
    }

    /// Checks the peer of a connection against the deny list. An error is the reason.
    pub(crate) fn check_connection(&self, connection: &Connection) -> Result<(), String> {
        denied::check_connection(&self.config(), connection)
    }

    /// Like [`Self::check_connection`], for a certificate.
    pub fn check_certificate(&self, certificate: &CertificateDer<'_>) -> Result<(), String> {
        denied::check_certificate(&self.config(), certificate)
    }

    /// Like [`Self::check_connection`], for the principal of a request.
    pub(crate) fn check_principal(&self, who: &Principal) -> Result<(), String> {
        denied::check_principal(&self.config(), who)
    }

    /// See [`denied::check_with_successor`].
    pub(crate) fn check_with_successor(
        &self,
        connection: &TrackedConnection,
    ) -> Result<(), String> {
        denied::check_with_successor(&self.config(), connection)
    }

    /// Completes with the reason when a client's certificate has expired, which ends its streams to `service:kube`.
    /// Other streams outlast the expiry, but the API server would never check these again.
    pub async fn kube_access_expired(&self, not_after: Option<i64>) -> String {
        let Some(not_after) = not_after else {
            return std::future::pending().await;
        };
        Box::pin(self.clock.sleep_past(not_after)).await;
        let expired = certs::format_utc(not_after);
        format!("the certificate with which the client uses service:kube expired at {expired}")
    }
}

/// Reports the expiry of other clusters' authorities in the metrics, like that of the node's own certificate.
fn export_expiry(metrics: &NodeMetrics, trust: &[TrustConfig]) {
    for trust in trust {
        metrics.set_cert_expiry(&certificate(&trust.cluster), trust.authority.not_after());
    }
}

/// The name of another cluster's authority in the metrics.
fn certificate(cluster: &Cluster) -> String {
    format!("trust:{cluster}")
}
