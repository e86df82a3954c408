//! The task that orders and renews certificates.

mod challenges;
mod on_demand;
mod orders;
mod publish;
mod sharing;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use certs::format_utc;
use mesh_config::AcmeSettings;
use mesh_proto::wire::acme::AcmeSubject;
use mesh_proxy::edge::Phase;
use rand::rngs::StdRng;
use tokio::task::JoinSet;
use tokio::time::Instant;

use self::orders::{EndedOrder, OPEN_ORDERS_MAX};
use self::publish::label;
use super::failure::AcmeFailure;
use super::files::StateFiles;
use super::https::DirectoryClient;
use super::offers::ClaimGuard;
use super::quota::Quotas;
use super::renewal::RenewalEndpoint;
use super::schedule::{self, AcmeTask, AuthorityPauses, Demand, NameState};
use super::state::{AccountFile, SiteCertificate};
use super::{AcmeContext, WantedCertificates, demand, peers};
use crate::log_target;

/// The longest time between two readings of the wall clock, which can jump, and between attempts to write a file.
const CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// The time between two queries of renewal information. After a start, those of all names are due.
const QUERY_SPACING: Duration = Duration::from_millis(100);

/// The time between two checks whether the proxy has joined its peers.
const JOIN_INTERVAL: Duration = Duration::from_millis(250);

const SITES: &str = "sites";
const ACCOUNT: &str = "account.json";
const CERTIFICATE: &str = "certificate.json";
const CHALLENGES: &str = "challenges.json";
const ORDER: &str = "order.json";
const WAIT: &str = "wait.json";

/// Runs until the proxy drains, because no challenge can be answered after that.
pub(crate) async fn run(context: Arc<AcmeContext>) {
    let _loaded = context.acme.loaded.clone().drop_guard();
    let state_dir = context.settings.config().state_dir.clone();
    let orders = async {
        let Some(state_dir) = state_dir else {
            context.acme.loaded.cancel();
            return std::future::pending::<()>().await;
        };
        let manager = OrderManager {
            context: context.clone(),
            root: state_dir.join("acme"),
            accounts: None,
            wanted: Arc::default(),
            list_again_at: None,
            names: BTreeMap::new(),
            files: StateFiles::default(),
        };
        Box::pin(manager.run()).await;
    };
    let challenges = || peers::query_all(&context, "", AcmeSubject::Challenges);
    // One task, because both the manager and `sync` change the served certificates.
    tokio::select! {
        biased;
        () = context.lifecycle.wait_for(|phase| phase == Phase::Draining) => {}
        () = Box::pin(context.acme.relay_challenges(challenges)) => {}
        () = Box::pin(demand::follow(&context)) => {}
        () = orders => {}
        () = Box::pin(peers::sync(&context)) => {}
    }
}

struct OrderManager {
    context: Arc<AcmeContext>,
    root: PathBuf,
    accounts: Option<AccountFile>,
    /// The config for which `names` were loaded.
    wanted: Arc<WantedCertificates>,
    /// Set while the stored names cannot be listed.
    list_again_at: Option<Instant>,
    names: BTreeMap<String, NameState>,
    files: StateFiles,
}

/// The state of the configured authority, until the next reload.
struct AcmeAuthority<'a> {
    settings: &'a AcmeSettings,
    /// Kept because the system's authorities are slow to read.
    client: Option<DirectoryClient>,
    renewal_endpoint: RenewalEndpoint,
    pauses: AuthorityPauses,
    orders: JoinSet<EndedOrder>,
    rng: StdRng,
    /// The earliest repetition of failed writes, which would otherwise precede each query.
    next_save: Instant,
}

impl AcmeAuthority<'_> {
    fn client(&mut self, context: &AcmeContext) -> Result<DirectoryClient, AcmeFailure> {
        let client = self.client.take();
        let client = client.map_or_else(|| DirectoryClient::new(context, self.settings), Ok)?;
        Ok(self.client.insert(client).clone())
    }
}

impl OrderManager {
    async fn run(mut self) {
        let acme = self.context.acme.clone();
        let (mut changes, mut demand) = (acme.wanted.changes(), acme.announced.changes());
        loop {
            let wanted = acme.wanted.now();
            self.load(wanted.clone()).await;
            self.publish();
            acme.loaded.cancel();
            let Some(settings) = &wanted.settings else {
                changes.changed().await;
                continue;
            };
            let mut authority = AcmeAuthority {
                settings,
                client: None,
                renewal_endpoint: RenewalEndpoint::default(),
                pauses: AuthorityPauses::new(&self.names, self.context.env.clock.unix_time()),
                orders: JoinSet::new(),
                rng: self.context.env.random.generator(),
                next_save: Instant::now(),
            };
            loop {
                let pause = self.step(&mut authority).await;
                tokio::select! {
                    biased;
                    () = changes.changed() => break,
                    Some(ended) = authority.orders.join_next() => self.complete_order(&mut authority, ended).await,
                    () = demand.changed() => {}
                    () = acme.store_requested.notified() => {}
                    () = acme.retries.requested.notified() => {}
                    () = tokio::time::sleep(pause) => {}
                }
            }
            while let Some(ended) = authority.orders.join_next().await {
                self.complete_order(&mut authority, ended).await;
            }
        }
    }

    /// Reads the files of added names, and forgets removed names. Orders and waits are read again, so that an operator
    /// can end them.
    async fn load(&mut self, wanted: Arc<WantedCertificates>) {
        let earlier = self.earlier_names(&wanted.on_demand).await;
        let digest = schedule::settings_digest(&wanted);
        let mut before = std::mem::take(&mut self.names);
        for name in wanted.names.iter().chain(&earlier) {
            let mut known = before.remove(name).unwrap_or_default();
            let is_configured = wanted.names.contains(name);
            known.demand = if is_configured {
                Demand::Configured
            } else {
                Demand::Absent
            };
            // Most names on demand are idle, and there can be thousands.
            if is_configured
                || known.order.is_some()
                || known.wait.is_some()
                || known.certificate.is_none()
            {
                known = self.read(name, known).await;
            }
            if let (Some(wait), Some(digest)) = (&mut known.wait, &digest) {
                wait.follow_settings(digest);
            }
            self.names.insert(name.clone(), known);
        }
        let metrics = &self.context.env.node_metrics;
        for name in self.wanted.names.difference(&wanted.names) {
            metrics.forget_certificate(&label(name));
        }
        if wanted.on_demand.is_empty() {
            self.context.acme.quotas.replace(Quotas::default());
        }
        self.wanted = wanted;
    }

    async fn read(&self, name: &str, mut known: NameState) -> NameState {
        let certificate = self.path(name, CERTIFICATE);
        if known.certificate.is_none()
            && let Some(file) = self.files.read(&certificate).await
        {
            match SiteCertificate::parse(file, name) {
                Ok(parsed) => known.certificate = Some(parsed),
                Err(error) => {
                    tracing::warn!(target: log_target::ACME, path = %certificate.display(), %error, "ignoring a file of ACME");
                }
            }
        }
        let challenges = self.files.read(&self.path(name, CHALLENGES)).await;
        known.challenges = challenges.unwrap_or_default();
        known.deferred_until = 0;
        known.order = self.files.read(&self.path(name, ORDER)).await;
        known.wait = self.files.read(&self.path(name, WAIT)).await;
        known
    }

    /// Runs a task if one is due. Returns the time until the next step.
    async fn step(&mut self, authority: &mut AcmeAuthority<'_>) -> Duration {
        self.store_received(&authority.settings.directory).await;
        if self.files.error.is_some() && authority.next_save <= Instant::now() {
            self.save().await;
            authority.next_save = Instant::now() + CHECK_INTERVAL / 2;
        }
        self.follow_demand(&authority.settings.directory).await;
        let now = self.context.env.clock.unix_time();
        self.accept_retries(authority, now);
        let directory = &authority.settings.directory;
        let Some((start, task, name)) =
            schedule::next(&self.names, &authority.pauses, directory, now)
        else {
            return CHECK_INTERVAL;
        };
        if start > now {
            return Duration::from_secs(start.abs_diff(now)).min(CHECK_INTERVAL);
        }
        let name = name.to_owned();
        match task {
            AcmeTask::Order if self.awaits_peers() => JOIN_INTERVAL,
            AcmeTask::Order if authority.orders.len() >= OPEN_ORDERS_MAX => CHECK_INTERVAL,
            AcmeTask::Order => {
                let demand = self.names.get(&name).map(|known| known.demand);
                let is_new = demand == Some(Demand::New);
                let claim = ClaimGuard::new(self.context.acme.clone(), &name, is_new);
                if self.take_turn(authority, &name, is_new).await {
                    self.start_order(authority, claim).await;
                }
                Duration::ZERO
            }
            AcmeTask::QueryRenewal => {
                self.query_renewal(authority, &name).await;
                QUERY_SPACING
            }
        }
    }

    /// Ends the waits of the names that an operator has requested, and ends the requests of names that need no order.
    fn accept_retries(&mut self, authority: &mut AcmeAuthority<'_>, now: i64) {
        self.context.acme.retries.retain(|name| {
            let Some(known) = self.names.get_mut(name) else {
                return false;
            };
            // The open validation may have begun before the operator's correction.
            if known.is_ordering {
                return true;
            }
            let is_needed = known.demand != Demand::Absent
                && known.needed_at(&authority.settings.directory) <= now;
            if is_needed && !known.is_requested {
                known.deferred_until = 0;
                authority.pauses = AuthorityPauses::default();
            }
            known.is_requested = is_needed;
            is_needed
        });
    }

    async fn query_renewal(&mut self, authority: &mut AcmeAuthority<'_>, name: &str) {
        let known = self.names.get_mut(name);
        let Some(SiteCertificate {
            id: Some(id),
            renewal,
            ..
        }) = known.and_then(|known| known.certificate.as_mut())
        else {
            return;
        };
        let (clock, directory) = (&self.context.env.clock, &authority.settings.directory);
        let answer = match authority.client(&self.context) {
            Ok(client) => {
                let endpoint = &mut authority.renewal_endpoint;
                endpoint
                    .query(&client, directory, id, clock.unix_time())
                    .await
            }
            Err(failure) => Err(failure),
        };
        let (now, before) = (clock.unix_time(), renewal.renew_at());
        renewal.record_answer(&answer, now, &mut authority.rng);
        authority.pauses.record_query(answer.as_ref().err(), now);
        let renew_at = format_utc(renewal.renew_at().max(now));
        if let Err(error) = answer {
            tracing::info!(target: log_target::ACME, site = %name, %error, %renew_at, "cannot get the renewal information of ACME");
        } else if renewal.renew_at() != before {
            tracing::info!(target: log_target::ACME, site = %name, %renew_at, "the ACME authority suggested a time for the renewal");
        }
    }

    /// Writes the queued files, and publishes the state even if that fails.
    async fn save(&mut self) {
        self.files.save().await;
        self.publish();
    }

    /// `name` is a valid host name, so it cannot leave the directory.
    fn path(&self, name: &str, file: &str) -> PathBuf {
        self.root.join(SITES).join(name).join(file)
    }
}
