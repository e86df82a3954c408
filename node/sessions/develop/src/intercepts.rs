//! The registry of an agent's intercepts and exposed ports. The workload API and the taps use it, and it uses neither.
//!
//! | file | subject |
//! |---|---|
//! | `reverse_connection_pool.rs` | one intercept, and its idle connections |
//! | `reverse_connection.rs` | one connection from a session |
//! | `split.rs` | sends each request to the original or to a session |

mod reverse_connection;
mod reverse_connection_pool;
pub(crate) mod split;

use std::collections::BTreeMap;
use std::sync::Arc;

use http::Request;
use mesh_api::admin_api::{InterceptActivityFields, InterceptReport};
use mesh_io::changes::{Changes, Watcher};
use mesh_io::clock::WallClock;
use mesh_io::http::request_target;
use mesh_pool::metrics::AgentMetrics;
use mesh_proto::actor::UserAttributes;
use mesh_proto::intercept::{EndReason, InterceptRule, InterceptState, InterceptTable, OpenError};
use mesh_proto::name::ServiceName;
use mesh_proto::time::Time;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

pub(super) use self::reverse_connection::ReverseConnection;
pub(crate) use self::reverse_connection_pool::{ConnectError, Intercept};

/// The greatest difference between two serials that count as those of one session.
const SERIAL_DISTANCE_MAX: u32 = 4096;

type Table = InterceptTable<Arc<Intercept>>;

/// All intercepts of an agent.
#[derive(Debug)]
pub(crate) struct Intercepts {
    table: Mutex<Table>,
    /// Each connection that is copied unparsed holds a clone of the value of its service.
    unsplit: Mutex<BTreeMap<ServiceName, Arc<()>>>,
    changes: Changes,
    started: Instant,
    pub(super) clock: WallClock,
    pub(super) metrics: AgentMetrics,
}

/// Counts a connection whose requests no intercept can get.
#[derive(Debug)]
pub(crate) struct UnsplitGuard {
    _count: Arc<()>,
}

impl Intercepts {
    pub(crate) fn new(clock: WallClock, metrics: AgentMetrics) -> Arc<Self> {
        Arc::new(Self {
            table: Mutex::default(),
            unsplit: Mutex::default(),
            changes: Changes::default(),
            started: Instant::now(),
            clock,
            metrics,
        })
    }

    /// Returns a watcher of the starts and ends of intercepts.
    pub(crate) fn changes(&self) -> Watcher {
        self.changes.watch()
    }

    /// Returns whether `service` has an intercept, in any state.
    pub(crate) fn is_intercepted(&self, service: &ServiceName) -> bool {
        self.find(|rule| !rule.expose && rule.service == *service)
            .is_some()
    }

    /// Returns the intercept that gets a request.
    pub(crate) fn select<B>(
        &self,
        service: &ServiceName,
        request: &Request<B>,
    ) -> Option<Arc<Intercept>> {
        select_request(&self.lock(), service, request)
    }

    /// Returns the intercept that gets the connections of a service that is not HTTP.
    pub(crate) fn select_tcp(&self, service: &ServiceName) -> Option<Arc<Intercept>> {
        self.lock().select(service, "", &[]).cloned()
    }

    /// Returns the exposed port with this name.
    pub(crate) fn exposed(&self, service: &ServiceName) -> Option<Arc<Intercept>> {
        self.find(|rule| rule.expose && rule.service == *service)
    }

    /// Returns the names of all exposed ports.
    pub(crate) fn exposed_names(&self) -> Vec<ServiceName> {
        let exposed = self
            .all()
            .into_iter()
            .filter(|intercept| intercept.rule.expose);
        exposed
            .map(|intercept| intercept.rule.service.clone())
            .collect()
    }

    /// Counts a connection to `service` until the guard is dropped.
    pub(crate) fn unsplit(&self, service: &ServiceName) -> UnsplitGuard {
        let mut counts = self.unsplit.lock();
        counts.retain(|_, count| Arc::strong_count(count) > 1);
        UnsplitGuard {
            _count: counts.entry(service.clone()).or_default().clone(),
        }
    }

    pub(super) fn unsplit_count(&self, service: &ServiceName) -> usize {
        let counts = self.unsplit.lock();
        counts
            .get(service)
            .map_or(0, |count| Arc::strong_count(count) - 1)
    }

    /// Returns all intercepts with their activity.
    pub(crate) fn reports(&self) -> Vec<InterceptReport> {
        let (table, now) = (self.lock(), self.now());
        let reports = table.iter().map(|entry| {
            let [developer, original, refused] = entry.value.counts();
            let activity = InterceptActivityFields {
                state: entry.state(now).as_str().into(),
                connections: entry.connections as u64,
                developer,
                original,
                refused,
            }
            .build();
            let mut report = entry.value.report();
            report.activity = Some(activity);
            report
        });
        reports.collect()
    }

    /// Ends an intercept on behalf of the operator. Returns whether it existed.
    pub(crate) fn end_by_id(&self, id: u64) -> bool {
        self.update(|table, _| {
            let found = table.get(id).map(|entry| entry.value.clone());
            found
                .inspect(|intercept| table.end(&intercept.rule, EndReason::Operator))
                .is_some()
        })
    }

    pub(super) fn get(&self, id: u64) -> Option<Arc<Intercept>> {
        self.lock().get(id).map(|entry| entry.value.clone())
    }

    pub(super) fn all(&self) -> Vec<Arc<Intercept>> {
        self.lock()
            .iter()
            .map(|entry| entry.value.clone())
            .collect()
    }

    /// Registers a reverse connection for a permitted rule. `port` is that of the service.
    pub(super) fn open(
        self: &Arc<Self>,
        rule: &InterceptRule,
        attributes: &UserAttributes,
        port: u16,
    ) -> Result<ReverseConnection, OpenError<Arc<Intercept>>> {
        let mut is_new = false;
        let intercept = self.update(|table, now| {
            table.open(now, rule, |id| {
                is_new = true;
                Arc::new(Intercept::new(self, id, rule.clone(), attributes.clone()))
            })
        })?;
        let earlier = std::mem::replace(&mut *intercept.attributes.lock(), attributes.clone());
        if earlier != *attributes {
            self.changes.notify();
        }
        if is_new {
            self.metrics.intercepts.add(i64::from(!rule.expose));
            let report = intercept.report();
            tracing::info!(
                target: "audit", who = %report.who, action = %action(rule.expose), flag = %rule.flag,
                service = %rule.service, id = report.id, requests = report.describe(), "started"
            );
            self.changes.notify();
        }
        Ok(ReverseConnection::new(self.clone(), intercept, port))
    }

    pub(crate) fn is_active(&self, id: u64) -> bool {
        self.lock()
            .get(id)
            .is_some_and(|entry| entry.state(self.now()) == InterceptState::Active)
    }

    /// Skips the affected intercepts after a request has waited in vain.
    pub(super) fn missed(&self, is_affected: impl Fn(&InterceptRule) -> bool) {
        for skipped in self.update(|table, now| table.missed(now, is_affected)) {
            skipped.skips.notify();
        }
    }

    /// Changes the table, and then closes the intercepts that have ended.
    pub(super) fn update<T>(&self, change: impl FnOnce(&mut Table, Time) -> T) -> T {
        let mut table = self.lock();
        let result = change(&mut table, self.now());
        let ended: Vec<_> = std::iter::from_fn(|| table.poll_ended()).collect();
        drop(table);
        for (intercept, reason) in ended {
            let _ = intercept.end_reason.set(reason);
            intercept.ended.cancel();
            let (rule, [developer, original, refused]) = (&intercept.rule, intercept.counts());
            self.metrics.intercepts.sub(i64::from(!rule.expose));
            tracing::info!(
                target: "audit", who = %intercept.report().who, action = %action(rule.expose), flag = %rule.flag,
                service = %rule.service, id = intercept.id, why = %reason.as_str(), developer, original, refused, "ended"
            );
            self.changes.notify();
        }
        result
    }

    fn find(&self, is_wanted: impl Fn(&InterceptRule) -> bool) -> Option<Arc<Intercept>> {
        self.lock()
            .iter()
            .find(|entry| is_wanted(&entry.value.rule))
            .map(|entry| entry.value.clone())
    }

    fn now(&self) -> Time {
        Time::since_start(self.started.elapsed())
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.table.lock()
    }
}

/// Returns the value of the intercept that gets a request.
pub(super) fn select_request<T: Clone, B>(
    table: &InterceptTable<T>,
    service: &ServiceName,
    request: &Request<B>,
) -> Option<T> {
    let uri = request.uri();
    // In HTTP/2, the authority replaces the header `Host`.
    let host = uri
        .authority()
        .map(|authority| ("host", authority.as_str().as_bytes()));
    let headers: Vec<_> = request
        .headers()
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_bytes()))
        .chain(host)
        .collect();
    let path = request_target::readable(uri.path());
    table.select(service, &path, &headers).cloned()
}

/// Sessions share their user's flag, but each counts its serials from a random number.
fn is_same_session(one: &InterceptRule, other: &InterceptRule) -> bool {
    one.flag == other.flag && one.serial.abs_diff(other.serial) <= SERIAL_DISTANCE_MAX
}

/// Returns the action in the audit log.
pub(super) fn action(is_expose: bool) -> &'static str {
    if is_expose { "expose" } else { "intercept" }
}
