//! The known tunnel resources, and the reports about them.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use mesh_api::admin_api::{Problem, ProblemKind, StoreReport, TunnelReport, Tunnels};
use mesh_io::changes::Changes;
use mesh_io::clock::WallClock;
use mesh_link::observe::metrics::MetricsError;
use mesh_proto::name::Cluster;
use mesh_proto::tunnel::{KEY_PREFIX, Tunnel};
use mesh_store::{Change, Freshness, Revision, Store, StoreError, Update, WatchedPrefix};
use parking_lot::{Mutex, MutexGuard};
use prometheus::Registry;
use rand::rngs::StdRng;
use tokio::time::Instant;

use super::gauges::{Errors, Gauges};
use super::{INVALID, TunnelRunner, TunnelState};
use crate::context::metrics::StoreOperation;
use crate::log_target;

/// The maximum number of invalid or failing tunnels among the problems of a proxy.
const PROBLEMS_MAX: usize = 20;

/// How long a response waits until this proxy has received the relevant changes from the store.
const VIEW_WAIT_MAX: Duration = Duration::from_secs(2);

/// The state of a tunnel that the runner does not report yet.
const UNREPORTED: TunnelState = TunnelState::Connecting;

/// The tunnel resources of a proxy.
#[derive(Debug)]
pub struct Resources {
    pub(super) store: Arc<dyn Store>,
    /// The URL of the store without secrets; `None` if the application provides the store.
    store_name: Option<String>,
    /// This cluster. A tunnel to it is invalid.
    pub(super) own: Cluster,
    pub(super) clock: WallClock,
    /// Keeps the connections. Set when the proxy starts.
    runner: OnceLock<Arc<dyn TunnelRunner>>,
    view: Mutex<View>,
    /// Notified when the view has changed.
    changes: Changes,
    errors: Errors,
}

/// The known contents of the store.
#[derive(Debug)]
struct View {
    /// The last valid tunnel of each cluster, as long as a value is stored for it.
    tunnels: BTreeMap<Cluster, Tunnel>,
    /// The keys of stored values that are not valid tunnels, with the errors.
    invalid: BTreeMap<String, String>,
    /// The revision of each stored key.
    revisions: BTreeMap<String, Revision>,
    freshness: Freshness,
    /// Whether the store has responded once.
    is_known: bool,
}

impl Resources {
    /// Creates an empty view.
    ///
    /// # Errors
    /// If the registry has these metrics already.
    pub(crate) fn new(
        store: Arc<dyn Store>,
        store_name: Option<String>,
        own: Cluster,
        clock: WallClock,
        registry: &Registry,
    ) -> Result<Arc<Self>, MetricsError> {
        let resources = Arc::new(Self {
            store,
            store_name,
            own,
            clock,
            runner: OnceLock::new(),
            view: Mutex::new(View {
                tunnels: BTreeMap::new(),
                invalid: BTreeMap::new(),
                revisions: BTreeMap::new(),
                freshness: Freshness::Stale {
                    since: Instant::now(),
                    error: None,
                },
                is_known: false,
            }),
            changes: Changes::default(),
            errors: Errors::new(registry)?,
        });
        Gauges::register(registry, &resources)?;
        Ok(resources)
    }

    /// Sets the runner, which receives the tunnels once they are known.
    pub(crate) fn set_runner(&self, runner: Arc<dyn TunnelRunner>) {
        // A second runner is ignored, because the first one would keep its tunnels.
        let _ = self.runner.set(runner);
    }

    fn view(&self) -> MutexGuard<'_, View> {
        self.view.lock()
    }

    /// Closes the store, unless the application provides it.
    pub(crate) async fn close(&self) {
        if self.store_name.is_some() {
            self.store.close().await;
        }
    }

    fn store_name(&self) -> &str {
        self.store_name.as_deref().unwrap_or("of the application")
    }

    /// Watches the store until the task is dropped. While the store cannot be read, the task retries, and
    /// the resources stay as they are.
    pub(crate) async fn watch(self: Arc<Self>, randomness: StdRng) {
        let errors = self.errors.clone();
        let mut watched = WatchedPrefix::new(self.store.clone(), KEY_PREFIX, randomness)
            .on_failure(move |_| errors.count(StoreOperation::Watch));
        loop {
            let update = watched.next().await;
            self.apply_update(&update);
        }
    }

    /// Applies an update of the store, and passes changed tunnels to the runner.
    fn apply_update(&self, update: &Update) {
        let wanted = {
            let mut view = self.view();
            let first = !view.is_known && update.freshness == Freshness::UpToDate;
            view.is_known |= first;
            self.log_freshness(&view.freshness, &update.freshness);
            view.freshness = update.freshness.clone();
            let mut changed = first;
            for change in &update.changes {
                changed |= self.apply_change(&mut view, change);
            }
            changed.then(|| view.tunnels.values().cloned().collect())
        };
        if let (Some(wanted), Some(runner)) = (wanted, self.runner.get()) {
            runner.apply(wanted);
        }
        self.changes.notify();
    }

    /// Returns whether the set of tunnels has changed.
    fn apply_change(&self, view: &mut View, change: &Change) -> bool {
        let key = &change.key;
        let Some(entry) = &change.after else {
            view.revisions.remove(key);
            view.invalid.remove(key);
            let deleted = key
                .strip_prefix(KEY_PREFIX)
                .and_then(|name| name.parse::<Cluster>().ok());
            return deleted.is_some_and(|deleted| view.tunnels.remove(&deleted).is_some());
        };
        view.revisions.insert(key.clone(), entry.modified);
        match self.read(key, &entry.value, entry.modified) {
            Ok(tunnel) => {
                view.invalid.remove(key);
                let before = view
                    .tunnels
                    .insert(tunnel.cluster().clone(), tunnel.clone());
                // A renewal does not affect the connections.
                before.is_none_or(|before| !before.has_same_spec(&tunnel))
            }
            Err(why) => {
                tracing::warn!(
                    target: log_target::TUNNELS,
                    key, %why,
                    "the stored value is not a valid tunnel; an existing tunnel stays as it was"
                );
                view.invalid.insert(key.clone(), why);
                false
            }
        }
    }

    /// Decodes a stored value, and checks that it is a tunnel to another cluster.
    pub(super) fn read(
        &self,
        key: &str,
        value: &[u8],
        revision: Revision,
    ) -> Result<Tunnel, String> {
        let tunnel = Tunnel::decode(key, value, revision.0).map_err(|error| error.to_string())?;
        if *tunnel.cluster() == self.own {
            return Err("it leads to this cluster itself".to_owned());
        }
        Ok(tunnel)
    }

    fn log_freshness(&self, before: &Freshness, now: &Freshness) {
        let store = self.store_name();
        let outage = match before {
            Freshness::Stale { since, error } => error.is_some().then(|| since.elapsed()),
            Freshness::UpToDate => None,
        };
        match (now, outage) {
            (Freshness::Stale { error, .. }, _) => match error {
                Some(error) if outage.is_some() => {
                    tracing::debug!(target: log_target::TUNNELS, store, %error, "the store of tunnels fails with another error");
                }
                Some(error) => {
                    tracing::warn!(target: log_target::TUNNELS, store, %error, "the store of tunnels cannot be read: tunnels stay as they are; retrying");
                }
                None => {}
            },
            (Freshness::UpToDate, Some(outage)) => {
                tracing::info!(target: log_target::TUNNELS, store, ?outage, "the store of tunnels can be read again");
            }
            (Freshness::UpToDate, None) if before == now => {}
            (Freshness::UpToDate, None) => {
                tracing::debug!(target: log_target::TUNNELS, store, "read the store of tunnels");
            }
        }
    }

    /// Waits until the view satisfies a condition, for [`VIEW_WAIT_MAX`] at most.
    pub(super) async fn wait_for(&self, condition: impl Fn() -> bool) {
        let mut changes = self.changes.watch();
        let waited = async {
            while !condition() {
                changes.changed().await;
            }
        };
        let _ = tokio::time::timeout(VIEW_WAIT_MAX, waited).await;
    }

    /// Waits for a short time until the store has responded or failed for the first time. Until
    /// then, a proxy that has just started reports no tunnels although there may be some.
    pub async fn first_response(&self) {
        let has_responded = || {
            let view = self.view();
            let failed = matches!(view.freshness, Freshness::Stale { error: Some(_), .. });
            view.is_known || failed
        };
        self.wait_for(has_responded).await;
    }

    /// Returns whether the view includes this change of a key, or a later one.
    pub(super) fn has_seen(&self, key: &str, put: Option<Revision>, before: Revision) -> bool {
        let known = self.view().revisions.get(key).copied();
        match put {
            Some(put) => known.is_some_and(|known| known >= put),
            None => known.is_none_or(|known| known > before),
        }
    }

    /// Counts an error of the store. A conflict is not one.
    pub(super) fn failed(&self, operation: StoreOperation, error: &StoreError) {
        if !matches!(error, StoreError::Conflict { .. }) {
            self.errors.count(operation);
        }
    }

    /// Returns whether the view is up to date.
    pub(super) fn is_up_to_date(&self) -> bool {
        self.view().freshness == Freshness::UpToDate
    }

    fn states(&self) -> BTreeMap<Cluster, TunnelState> {
        let runner = self.runner.get();
        runner.map_or_else(BTreeMap::new, |runner| {
            runner.states().into_iter().collect()
        })
    }

    /// Returns the number of tunnels in each state.
    pub fn by_state(&self) -> BTreeMap<String, usize> {
        let states = self.states();
        let view = self.view();
        let mut counts = BTreeMap::from(TunnelState::NAMES.map(|name| (name.to_owned(), 0)));
        let kept = view.tunnels.keys();
        // A tunnel that stays as it was, although the stored value is invalid now, counts only as invalid.
        for cluster in kept.filter(|cluster| !view.invalid.contains_key(&Tunnel::key(cluster))) {
            let state = states.get(cluster).unwrap_or(&UNREPORTED);
            *counts.entry(state.as_str().to_owned()).or_default() += 1;
        }
        counts.insert(INVALID.to_owned(), view.invalid.len());
        counts
    }

    /// Returns the state of the store.
    pub fn store_report(&self) -> StoreReport {
        let view = self.view();
        let (stale_seconds, error) = match &view.freshness {
            Freshness::UpToDate => (None, None),
            Freshness::Stale { since, error } => (
                Some(since.elapsed().as_secs_f64()),
                error.as_ref().map(ToString::to_string),
            ),
        };
        StoreReport {
            url: self.store_name().to_owned(),
            up_to_date: stale_seconds.is_none(),
            stale_seconds,
            error,
        }
    }

    /// Returns the state of the store and of all tunnels.
    pub fn report(&self) -> Tunnels {
        let states = self.states();
        let store = self.store_report();
        let now_ms = self.clock.unix_millis();
        let view = self.view();
        let mut tunnels: Vec<TunnelReport> = view
            .tunnels
            .values()
            .map(|tunnel| {
                let state = states.get(tunnel.cluster()).unwrap_or(&UNREPORTED);
                tunnel_report(tunnel, state, now_ms)
            })
            .collect();
        let valid = tunnels.len();
        for (key, why) in &view.invalid {
            let cluster = key.strip_prefix(KEY_PREFIX).unwrap_or(key);
            let found =
                tunnels[..valid].binary_search_by(|kept| kept.cluster.as_str().cmp(cluster));
            match found.ok().and_then(|position| tunnels.get_mut(position)) {
                // The tunnel stays as it was.
                Some(kept) => {
                    kept.state = INVALID.to_owned();
                    kept.why = Some(why.clone());
                }
                None => tunnels.push(TunnelReport {
                    cluster: cluster.to_owned(),
                    state: INVALID.to_owned(),
                    why: Some(why.clone()),
                    revision: view.revisions.get(key).map_or(0, |revision| revision.0),
                    ..TunnelReport::default()
                }),
            }
        }
        tunnels.sort_by(|a, b| a.cluster.cmp(&b.cluster));
        Tunnels { store, tunnels }
    }

    /// Returns problems that an operator should know.
    pub fn problems(&self) -> Vec<Problem> {
        let Tunnels { store, tunnels } = self.report();
        let mut problems = Vec::new();
        if let Some(error) = &store.error {
            let since = Duration::from_secs(store.stale_seconds.unwrap_or_default() as u64);
            problems.push(Problem::new(
                ProblemKind::Store,
                format!(
                    "the store of tunnels {} cannot be read for {}: {error}",
                    store.url,
                    humantime::format_duration(since)
                ),
                "tunnels stay as they are meanwhile; check that the store runs and can be reached from here",
            ));
        }
        let faulty = tunnels.iter().filter_map(|tunnel| {
            let (what, remedy) = match (tunnel.state.as_str(), &tunnel.why) {
                (INVALID, Some(why)) => (
                    format!("the stored tunnel to {} is invalid: {}", tunnel.cluster, why.replace('\n', "; ")),
                    format!("replace it with `mesh tunnel upsert {}`, or remove it with `mesh tunnel del`", tunnel.cluster),
                ),
                ("failing", Some(why)) => (
                    format!("the tunnel to {} fails: {why}", tunnel.cluster),
                    "`mesh tunnel ls` shows its addresses".to_owned(),
                ),
                _ => return None,
            };
            Some(Problem::new(
                ProblemKind::Tunnels,
                what,
                remedy,
            ))
        });
        problems.extend(faulty.take(PROBLEMS_MAX));
        problems
    }
}

fn tunnel_report(tunnel: &Tunnel, state: &TunnelState, now_ms: u64) -> TunnelReport {
    let (connected, wanted, why, since) = match state {
        TunnelState::Connecting => (None, None, None, None),
        TunnelState::Connected {
            connections,
            wanted,
        } => (Some(*connections), Some(*wanted), None, None),
        TunnelState::Failing { why, since } => (None, None, Some(why.clone()), Some(*since)),
    };
    let age = Duration::from_millis(now_ms.saturating_sub(tunnel.created_ms()));
    TunnelReport {
        cluster: tunnel.cluster().to_string(),
        addresses: tunnel.addresses().iter().map(ToString::to_string).collect(),
        connections: tunnel.connections(),
        labels: tunnel.labels().clone(),
        state: state.as_str().to_owned(),
        connected,
        wanted,
        why,
        failing_seconds: since.map(|since| since.elapsed().as_secs_f64()),
        age_seconds: age.as_secs_f64(),
        left_seconds: tunnel.time_left(now_ms).map(|left| left.as_secs_f64()),
        revision: tunnel.revision(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic)]

    use mesh_store::{Clock, RedbStore};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn early_requests_wait_for_the_first_response_of_the_store() {
        let dir = tempfile::tempdir().unwrap();
        let store = RedbStore::open(&dir.path().join("store"), Clock::system()).await;
        let own = "a.example.com".parse().unwrap();
        let (clock, registry) = (WallClock::system(), Registry::new());
        let resources =
            Resources::new(Arc::new(store.unwrap()), None, own, clock, &registry).unwrap();
        let since = Instant::now();
        resources.first_response().await;
        assert!(since.elapsed() >= VIEW_WAIT_MAX, "the wait is bounded");

        let error = Some(StoreError::Compacted);
        for freshness in [Freshness::Stale { since, error }, Freshness::UpToDate] {
            resources.view().freshness = Freshness::Stale { since, error: None };
            let updated = async {
                tokio::time::sleep(VIEW_WAIT_MAX / 2).await;
                resources.apply_update(&Update {
                    changes: Vec::new(),
                    freshness,
                });
            };
            let since = Instant::now();
            tokio::join!(resources.first_response(), updated);
            assert!(since.elapsed() < VIEW_WAIT_MAX);
        }
    }
}
