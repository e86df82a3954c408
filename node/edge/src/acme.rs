//! Certificates of sites from an ACME authority (RFC 8555), with the challenges TLS-ALPN-01 and HTTP-01.
//!
//! Each name has its own certificate, so that one name with wrong DNS records does not affect the others. Only the
//! config, the clock, operators (`retry.rs`) and agents start orders; clients cannot. Agents do so by announcing a
//! service for a site with `acme_on_demand` (`demand.rs`), within the limits of `quota.rs`.
//!
//! `manager.rs` runs the orders (`order.rs`, `account.rs`, `https.rs`, `failure.rs`) at the times that `schedule.rs` and
//! `renewal.rs` decide. `choice.rs` chooses the challenge, and `challenge.rs` answers it. `state.rs` and `files.rs` store
//! the results.
//!
//! With `proxy.share_acme_keys`, proxies take turns (`turns.rs`), answer each other's challenges (`relay.rs`), and
//! fetch (`peers.rs`) the certificates that the others offer (`offers.rs`). `interface.rs` has all that the proxy calls.

mod account;
mod challenge;
mod choice;
mod demand;
mod failure;
mod files;
mod https;
mod interface;
mod manager;
mod offers;
mod order;
mod peers;
mod quota;
mod relay;
mod renewal;
mod retry;
mod schedule;
mod state;
mod turns;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use mesh_api::admin_api::Problem;
use mesh_config::{AcmeSettings, IngressConfig, ProxySpec};
use mesh_io::live::Live;
use mesh_proto::actor::Actor;
use mesh_proto::name::NodeName;
use mesh_proxy::edge::{ClusterView, Environment, Lifecycle, ProxySettings, SiteCertificates as _};
use parking_lot::Mutex;
use rustls::sign::CertifiedKey;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

pub(crate) use self::challenge::{ALPN, Challenge, http_token};
use self::demand::OnDemandSites;
pub(crate) use self::manager::run;
use self::offers::{CertificateOffers, Claim};
use self::quota::Quotas;
use self::relay::ChallengeRound;
use self::retry::RetryRequests;
use self::state::{SiteCertificate, WaitFile};

/// The parts of the proxy that the task for certificates uses.
#[derive(Debug)]
pub(crate) struct AcmeContext {
    pub(crate) env: Arc<Environment>,
    pub(crate) settings: Arc<ProxySettings>,
    pub(crate) lifecycle: Arc<Lifecycle>,
    pub(crate) cluster: ClusterView,
    pub(crate) acme: Arc<Acme>,
}

/// The state that the ingresses of a proxy share with the task that orders certificates.
pub(crate) struct Acme {
    wanted: Live<WantedCertificates>,
    /// The names that the agents at this proxy announce for sites with `acme_on_demand`.
    announced: Live<BTreeSet<String>>,
    quotas: Live<Quotas>,
    certificates: Live<BTreeMap<String, Arc<CertifiedKey>>>,
    /// The challenges of open orders, by name. The authority may validate one while its order waits for a retry.
    challenges: Live<BTreeMap<String, Challenge>>,
    problems: Live<Vec<Problem>>,
    /// The names whose last order has failed, each with its wait and the end of the certificate that it still has.
    failed: Live<BTreeMap<String, (WaitFile, Option<i64>)>>,
    retries: RetryRequests,
    /// Cancelled when the stored certificates were read after the start.
    loaded: CancellationToken,
    claims: Mutex<BTreeMap<String, Claim>>,
    offers: Live<CertificateOffers>,
    sync_requested: Notify,
    /// Certificates that are served but not stored yet, by wanted name, each with the peer that sent it.
    received: Mutex<BTreeMap<String, (NodeName, SiteCertificate)>>,
    store_requested: Notify,
    round: Live<ChallengeRound>,
    round_requested: Notify,
}

/// Omits the private keys.
impl fmt::Debug for Acme {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Acme")
            .field("wanted", &self.wanted)
            .finish_non_exhaustive()
    }
}

#[derive(Debug, Default)]
struct WantedCertificates {
    settings: Option<AcmeSettings>,
    /// The names of the config.
    names: BTreeSet<String>,
    on_demand: OnDemandSites,
    /// `proxy.acme_names_per_week`
    names_per_week: u32,
    /// `proxy.share_acme_keys`
    is_shared: bool,
    /// Whether an ingress suggests that port 80 leads to this proxy.
    expects_http: bool,
    /// The last sequence number of each peer and epoch that was handled. A reload can add names, and so starts again.
    cursors: Mutex<BTreeMap<(NodeName, u64), u64>>,
}

impl WantedCertificates {
    /// Whether this proxy serves a certificate for `name`, if there is one.
    fn includes(&self, name: &str) -> bool {
        self.names.contains(name) || self.on_demand.covers(name)
    }

    /// Returns the directory whose certificates this proxy accepts from peers.
    fn shared_directory(&self) -> Option<&str> {
        let settings = self.settings.as_ref()?;
        self.is_shared.then_some(settings.directory.as_str())
    }
}

impl Acme {
    pub(crate) fn new() -> Self {
        Self {
            wanted: Live::new(WantedCertificates::default()),
            announced: Live::new(BTreeSet::new()),
            quotas: Live::new(Quotas::default()),
            certificates: Live::new(BTreeMap::new()),
            challenges: Live::new(BTreeMap::new()),
            problems: Live::new(Vec::new()),
            failed: Live::new(BTreeMap::new()),
            retries: RetryRequests::default(),
            loaded: CancellationToken::new(),
            claims: Mutex::default(),
            offers: Live::new(CertificateOffers::default()),
            sync_requested: Notify::new(),
            received: Mutex::default(),
            store_requested: Notify::new(),
            round: Live::new(ChallengeRound::default()),
            round_requested: Notify::new(),
        }
    }

    /// Whether this proxy orders or renews the certificate of `name`.
    fn orders(&self, name: &str) -> bool {
        self.wanted.now().names.contains(name) || self.quotas.now().admitted.contains(name)
    }

    /// Returns the expiry of the certificate that clients receive, in Unix seconds.
    fn not_after(&self, name: &str) -> Option<i64> {
        let certified = self.certificate(name)?;
        let leaf = certs::Inspection::from_der(certified.cert.first()?).ok()?;
        Some(leaf.not_after)
    }

    /// If the last order has failed or a limit delays the first one, returns the cause, and the time of the next order
    /// in Unix seconds.
    fn last_failure(&self, name: &str) -> Option<(String, Option<i64>)> {
        let quotas = self.quotas.now();
        if quotas.waiting.contains(name) {
            let why = "a limit of new names is reached, which `mesh status` explains";
            return Some((why.to_owned(), quotas.next_free(name)));
        }
        let failed = self.failed.now();
        let (wait, _) = failed.get(name)?;
        Some((wait.error.clone(), Some(wait.until)))
    }

    /// Sets the names for which certificates are ordered. Each ingress has the principal of its anonymous visitors.
    pub(crate) fn configure<'a>(
        &self,
        ingresses: impl Iterator<Item = (&'a IngressConfig, &'a Actor)>,
        config: &ProxySpec,
    ) {
        let sites = &config.sites;
        let mut wanted = WantedCertificates {
            is_shared: config.share_acme_keys,
            expects_http: config.ingresses.iter().any(choice::expects_http),
            names_per_week: config.acme_names_per_week,
            on_demand: OnDemandSites::new(sites.clone()),
            ..WantedCertificates::default()
        };
        for (ingress, anonymous) in ingresses.filter(|(ingress, _)| ingress.acme.is_some()) {
            wanted.on_demand.add_ingress(ingress, anonymous);
            wanted.settings.clone_from(&ingress.acme);
            // The settings of a program are not validated, and can have wildcards.
            let names = ingress.uncertified_names(sites).into_iter();
            wanted.names.extend(
                names
                    .filter(|name| !name.starts_with('*'))
                    .map(str::to_owned),
            );
        }
        self.wanted.replace(wanted);
    }

    /// Completes when the stored certificates are available, so that no client gets the placeholder after a restart.
    pub(crate) async fn loaded(&self) {
        self.loaded.cancelled().await;
    }
}
