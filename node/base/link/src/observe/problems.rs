//! Problems that both roles find in the same way, and the metric that counts the problems of a node.
//!
//! Each role lists its current problems in one place, its `Observer`. `mesh status`, the page, `mesh_problems`
//! and the alerts all follow from that list.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::time::Duration;

use certs::format_utc;
use mesh_api::admin_api::{Problem, ProblemKind};
use mesh_api::expiry::Lifetime;
use mesh_config::ConfigErrors;
use mesh_io::disk;
use mesh_io::live::Live;
use mesh_io::message::list_first;
use mesh_io::throttle::Throttle;
use mesh_quic::stall::StallBudget;
use prometheus::{IntGaugeVec, Registry};
use tokio::time::Instant;

use super::metrics::catalog::PROBLEMS;
use crate::log_target;
use crate::observe::metrics::{MetricsError, gauge_value};

/// How often the problems of a node with a metrics or admin listener are counted.
const INTERVAL: Duration = Duration::from_secs(5);

/// The same for a node without one. There may be thousands of those in one process, and only the log reports
/// their problems.
const INTERVAL_WITHOUT_LISTENER: Duration = Duration::from_secs(3600);

/// How long until a problem that lasts is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(24 * 3600);

/// Problems that [`watch`] logs. No other code does, because they are caused by time or by another node, and not by an
/// event in this node.
const LOGGED: [ProblemKind; 3] = [
    ProblemKind::Certificates,
    ProblemKind::AgentCertificates,
    ProblemKind::Generation,
];

/// How long a dropped line of the log is a problem.
const DROPPED_LINE_AGE_MAX: Duration = Duration::from_secs(300);

/// Errors of a rejected config that its problem names.
const ERRORS_MAX: usize = 3;

/// Keys or files that one problem names.
const NAMES_MAX: usize = 10;

/// Why a config that was read again was rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Rejection {
    kind: ProblemKind,
    reason: String,
    /// The node has started with this config, so there is no previous one.
    is_at_start: bool,
}

impl Rejection {
    /// For a config that has errors.
    pub fn from_errors(errors: &ConfigErrors) -> Self {
        let deny_list_errors: Vec<String> = errors
            .iter()
            .filter(|error| error.key == "tls.deny")
            .map(ToString::to_string)
            .collect();
        if deny_list_errors.is_empty() {
            let all: Vec<String> = errors.iter().map(ToString::to_string).collect();
            Self::new(ProblemKind::Config, &all)
        } else {
            Self::new(ProblemKind::DenyList, &deny_list_errors)
        }
    }

    /// For the errors despite which an agent has started.
    pub fn at_start(errors: &ConfigErrors) -> Self {
        let all: Vec<String> = errors.iter().map(ToString::to_string).collect();
        Self {
            is_at_start: true,
            ..Self::new(ProblemKind::Config, &all)
        }
    }

    /// For a valid config that the running node cannot use.
    pub fn from_message(reason: String) -> Self {
        Self::new(ProblemKind::Config, &[reason])
    }

    fn new(kind: ProblemKind, errors: &[String]) -> Self {
        let mut reason = errors[..errors.len().min(ERRORS_MAX)].join("; ");
        if let more @ 1.. = errors.len().saturating_sub(ERRORS_MAX) {
            reason += &format!("; and {more} more");
        }
        Self {
            kind,
            reason,
            is_at_start: false,
        }
    }

    pub fn reason(&self) -> &str {
        &self.reason
    }

    /// Whether `tls.deny` could not be read.
    pub fn concerns_deny_list(&self) -> bool {
        self.kind == ProblemKind::DenyList
    }

    fn problem(&self, since: u64) -> Problem {
        let since = format_utc(i64::try_from(since).unwrap_or(i64::MAX));
        let reason = &self.reason;
        let (what, remedy) = if self.concerns_deny_list() {
            (
                format!(
                    "the list of denied identities was rejected at {since}, and the previous one stays in force: {reason}"
                ),
                "correct the file that tls.deny names: until then, identities that were added to it are not denied unless their lines can be read",
            )
        } else if self.is_at_start {
            (
                format!("the agent started at {since} despite errors of its config: {reason}"),
                "correct them (`mesh config check` lists all errors): until then, the agent rejects each reload",
            )
        } else {
            (
                format!(
                    "the config was rejected at {since}, and the previous one stays in force: {reason}"
                ),
                "correct it (`mesh config check` lists all errors): \
                 until then, only new entries of tls.deny and removals from tokens_file and client_ca take effect, \
                 and the node may not start again",
            )
        };
        Problem::new(self.kind, what, remedy)
    }
}

/// The result of the last reload of the config.
#[derive(Debug)]
pub struct LastReload {
    rejection: Live<Option<(u64, Rejection)>>,
    /// The keys of the last valid config that take effect at the next start.
    needs_restart: Live<Vec<String>>,
    /// The files that were still being written.
    unsettled: Live<Vec<String>>,
    /// For each key whose new address cannot be bound, the error.
    closed_listeners: Live<BTreeMap<&'static str, String>>,
}

impl Default for LastReload {
    /// The state after a start: no config was rejected.
    fn default() -> Self {
        Self {
            rejection: Live::new(None),
            needs_restart: Live::new(Vec::new()),
            unsettled: Live::new(Vec::new()),
            closed_listeners: Live::new(BTreeMap::new()),
        }
    }
}

impl LastReload {
    /// Stores the result of a reload at `now`, in Unix seconds. While reloads fail, the time of the first failure is
    /// kept.
    pub fn set(&self, result: Result<(), Rejection>, now: u64) {
        let before = self.rejection.now();
        let since = before.as_ref().as_ref().map_or(now, |(since, _)| *since);
        self.rejection
            .replace(result.err().map(|reason| (since, reason)));
    }

    pub fn set_needs_restart(&self, keys: Vec<String>) {
        self.needs_restart.replace(keys);
    }

    pub fn needs_restart(&self) -> bool {
        !self.needs_restart.now().is_empty()
    }

    /// The first keys that wait for a restart.
    pub fn first_restart_keys(&self) -> Vec<String> {
        self.needs_restart
            .now()
            .iter()
            .take(NAMES_MAX)
            .cloned()
            .collect()
    }

    pub fn set_unsettled(&self, files: Vec<String>) {
        self.unsettled.replace(files);
    }

    /// Stores why the listener of `key` has not followed a reload, or that it has.
    pub fn set_listener_error(&self, key: &'static str, error: Option<&str>) {
        self.closed_listeners.edit(|errors| {
            match error {
                Some(error) => errors.insert(key, error.to_owned()),
                None => errors.remove(key),
            };
        });
    }

    /// The reasons why the node does not run with the config in its files, or cannot use its files.
    pub fn problems(&self) -> Vec<Problem> {
        let rejected = self.rejection.now();
        let rejected = rejected.as_ref().as_ref();
        let rejected = rejected.map(|(since, rejection)| rejection.problem(*since));
        let restart = listed(&self.needs_restart.now()).map(|keys| {
            Problem::new(
                ProblemKind::RestartPending,
                format!("changes of the config are not in force before a restart: {keys}"),
                "restart the node, or undo these changes",
            )
        });
        let delayed = reload_delayed(&self.unsettled.now());
        let errors = self.closed_listeners.now();
        let errors: Vec<_> = errors.values().collect();
        let closed = listed(&errors).map(|errors| {
            Problem::new(
                ProblemKind::Config,
                format!("a listener is closed, and the next start would fail: {errors}"),
                "free the address, or change the key",
            )
        });
        [overdue_files(), rejected, closed, delayed, restart]
            .into_iter()
            .flatten()
            .collect()
    }
}

fn overdue_files() -> Option<Problem> {
    let files = disk::overdue();
    let files: Vec<_> = files.iter().map(|file| file.display()).collect();
    Some(Problem::new(
        ProblemKind::FileOverdue,
        format!(
            "these files have not responded for {:?}, or keep responding slowly: {}",
            disk::OVERDUE,
            listed(&files)?
        ),
        "repair their disk or mount: until then, the node may neither save them nor apply their changes",
    ))
}

/// Returns the problem if there are `files` whose writer has not finished.
pub fn reload_delayed(files: &[String]) -> Option<Problem> {
    Some(Problem::new(
        ProblemKind::ReloadDelayed,
        format!(
            "changes may not be in force, because these files are still being written: {}",
            listed(files)?
        ),
        "let the writer finish, or end it (`fuser -v FILE` names it); if there is none, run `touch FILE`",
    ))
}

/// Returns the problem if there are `services` that fail their health checks.
pub fn failing_checks(services: &[String], remedy: &str) -> Option<Problem> {
    let names = listed(services)?;
    let what = match services.len() {
        1 => format!("a service fails its health check: {names}"),
        count => format!("{count} services fail their health checks: {names}"),
    };
    Some(Problem::new(ProblemKind::HealthChecks, what, remedy))
}

/// Lists the items that a problem names; `None` if there are none.
pub fn listed(items: &[impl Display]) -> Option<String> {
    (!items.is_empty()).then(|| list_first(items, NAMES_MAX))
}

/// Returns a problem for each certificate that has expired or expires soon. The keys of `lifetimes` are the
/// names in `mesh_cert_expiry_timestamp_seconds`.
pub fn expiring_certificates(lifetimes: &BTreeMap<String, Lifetime>, now: i64) -> Vec<Problem> {
    let problem = |(name, lifetime): (&String, &Lifetime)| {
        let expires = lifetime.warning(now)?;
        let (kind, owner) = name.split_once(':').unwrap_or((name, ""));
        let (subject, remedy) = match kind {
            "node" => (
                "the certificate of this node".to_owned(),
                "check the signer, if the cluster has one, or issue it again and replace its files: the running node uses the new one at once",
            ),
            "saved" => (
                "the renewed certificate is not saved durably, and the one in this node's files"
                    .to_owned(),
                "give the node a writable, persistent state_dir, or replace the files: it cannot restart with an expired certificate",
            ),
            "authority" => (
                "the authority of this cluster".to_owned(),
                "create a new authority and issue all certificates again: no node can connect afterwards",
            ),
            "acme" => (
                format!("the certificate of the site {owner}"),
                "see the warnings about ACME in the log",
            ),
            "trust" => (
                format!("the authority of the trusted cluster {owner}"),
                "get the new ca.pem of that cluster, and replace the file in its [[trust]]",
            ),
            _ => (
                format!("the certificate of the {kind} {owner}"),
                "get a new one and replace its files: the running node uses it at once",
            ),
        };
        Some(Problem::new(
            ProblemKind::Certificates,
            format!("{subject} {expires}"),
            remedy,
        ))
    };
    lifetimes.iter().filter_map(problem).collect()
}

/// Returns the problem if `budget` has reset streams recently.
pub fn slow_readers(budget: &StallBudget) -> Option<Problem> {
    let resets = budget.recent_resets()?;
    let (limit, client) = (resets.limit, resets.client);
    let streams = match resets.streams {
        1 => "1 stream was".to_owned(),
        count => format!("{count} streams were"),
    };
    Some(Problem::new(
        ProblemKind::SlowReaders,
        format!(
            "{streams} reset because slow readers reached their share of {limit}; {client} held the most"
        ),
        format!("find that client in the access log; if such readers are normal, raise {limit}"),
    ))
}

/// Returns the problem if this process has dropped lines of its log recently.
pub fn dropped_log_lines() -> Option<Problem> {
    (mesh_log::last_drop()?.elapsed() < DROPPED_LINE_AGE_MAX).then(|| {
        Problem::new(
            ProblemKind::LogDropped,
            "lines of the log were dropped in the last five minutes".into(),
            "check the free space and the permissions of log.file, or the program that reads standard error",
        )
    })
}

/// Registers `mesh_problems`, with a series for each kind.
pub fn gauge(registry: &Registry) -> Result<IntGaugeVec, MetricsError> {
    PROBLEMS.register(registry)
}

/// Counts the problems that `list` returns in `gauge`, and logs those that nothing else logs. Never completes.
pub async fn watch(
    list: impl Fn() -> Vec<Problem>,
    gauge: IntGaugeVec,
    has_listener: impl Fn() -> bool,
) {
    let mut throttles = throttles(Instant::now());
    loop {
        let problems = list();
        for kind in ProblemKind::with_series() {
            let count = problems.iter().filter(|problem| problem.is(kind));
            gauge
                .with_label_values(&[kind.as_str()])
                .set(gauge_value(count.count()));
        }
        for problem in due(&problems, &mut throttles, Instant::now()) {
            tracing::warn!(target: log_target::PROBLEMS, remedy = problem.remedy.to_string(), "{}", problem.what);
        }
        let interval = if has_listener() {
            INTERVAL
        } else {
            INTERVAL_WITHOUT_LISTENER
        };
        tokio::time::sleep(interval).await;
    }
}

/// Returns a throttle for each kind in [`LOGGED`].
fn throttles(start: Instant) -> Vec<(ProblemKind, Throttle)> {
    let throttle = |kind| {
        let mut throttle = Throttle::every(LOG_INTERVAL);
        // The config check at the start has already logged warnings about certificates.
        if kind == ProblemKind::Certificates {
            throttle.record((), start);
        }
        (kind, throttle)
    };
    LOGGED.map(throttle).into()
}

/// Returns the problems to log at `now`.
fn due<'p>(
    problems: &'p [Problem],
    throttles: &mut [(ProblemKind, Throttle)],
    now: Instant,
) -> Vec<&'p Problem> {
    let mut due = Vec::new();
    for (kind, throttle) in throttles {
        let matching = || problems.iter().filter(|problem| problem.is(*kind));
        if matching().next().is_some() && throttle.record((), now).is_some() {
            due.extend(matching());
        }
    }
    due
}

#[cfg(test)]
mod tests {
    use mesh_api::admin_api::ProblemKind;

    use super::*;

    const DAY: i64 = 24 * 3600;

    #[test]
    fn certificates_are_problems_when_they_expire_soon() {
        let now = 1_800_000_000;
        let expiries = |expiries: &[(&str, i64)]| -> BTreeMap<String, Lifetime> {
            let until = |not_after| Lifetime {
                not_before: None,
                not_after,
            };
            let absolute =
                |(name, days): &(&str, i64)| ((*name).to_owned(), until(now + days * DAY));
            expiries.iter().map(absolute).collect()
        };
        let far = [
            ("authority", 400),
            ("node", 14),
            ("trust:b.example.com", 90),
        ];
        assert_eq!(expiring_certificates(&expiries(&far), now), []);
        let near = [
            ("authority", 13),
            ("ingress:0.0.0.0:443", 0),
            ("node", -1),
            ("trust:b.example.com", 3),
        ];
        let found = expiring_certificates(&expiries(&near), now);
        let descriptions: Vec<&str> = found.iter().map(|problem| problem.what.as_str()).collect();
        assert_eq!(
            descriptions,
            [
                "the authority of this cluster expires in 13 days, at 2027-01-28T08:00:00Z",
                "the certificate of the ingress 0.0.0.0:443 expires in 0 days, at 2027-01-15T08:00:00Z",
                "the certificate of this node expired at 2027-01-14T08:00:00Z",
                "the authority of the trusted cluster b.example.com expires in 3 days, at 2027-01-18T08:00:00Z",
            ]
        );
    }

    #[test]
    fn a_rejection_lasts_from_its_first_failure_until_a_success() {
        let reload = LastReload::default();
        assert_eq!(reload.problems(), []);
        let rejected = |reason: &str| Err(Rejection::from_message(reason.to_owned()));
        reload.set(rejected("first"), 1_800_000_000);
        reload.set(rejected("second"), 1_800_000_060);
        let what = reload.problems().pop().map(|problem| problem.what);
        assert_eq!(
            what.as_deref(),
            Some(
                "the config was rejected at 2027-01-15T08:00:00Z, and the previous one stays in force: second"
            )
        );
        reload.set(Ok(()), 1_800_000_120);
        assert_eq!(reload.problems(), []);
        reload.set(rejected("third"), 1_800_000_180);
        let what = reload.problems().pop().map(|problem| problem.what);
        assert!(what.is_some_and(|what| what.contains("2027-01-15T08:03:00Z")));
    }

    #[test]
    fn a_restart_stays_pending_after_a_rejection() {
        let reload = LastReload::default();
        reload.set_needs_restart((0..12).map(|index| format!("k{index}")).collect());
        reload.set(Err(Rejection::from_message("typo".into())), 0);
        let problems = reload.problems();
        assert!(problems[0].is(ProblemKind::Config));
        assert!(problems[1].what.ends_with("k8, k9 and 2 more"));
    }

    #[tokio::test(start_paused = true)]
    async fn a_dropped_line_is_a_problem_for_five_minutes() {
        assert_eq!(dropped_log_lines(), None);
        mesh_log::count_dropped_lines(1);
        tokio::time::advance(Duration::from_secs(299)).await;
        assert!(dropped_log_lines().is_some_and(|problem| problem.is(ProblemKind::LogDropped)));
        tokio::time::advance(Duration::from_secs(1)).await;
        assert_eq!(dropped_log_lines(), None);
    }

    #[test]
    fn long_lists_of_errors_are_truncated() {
        let errors = ["a", "b", "c", "d", "e"].map(str::to_owned);
        let reason = |count: usize| Rejection::new(ProblemKind::Config, &errors[..count]).reason;
        assert_eq!(
            [reason(1), reason(3), reason(5)],
            ["a", "a; b; c", "a; b; c; and 2 more"]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_lasting_problem_is_logged_once_a_day() {
        let problem = |kind| Problem::new(kind, String::new(), String::new());
        let problems = [
            problem(ProblemKind::Generation),
            problem(ProblemKind::Peers),
            problem(ProblemKind::Certificates),
            problem(ProblemKind::Certificates),
        ];
        let start = Instant::now();
        let mut throttles = throttles(start);
        let mut kinds = |after: Duration| -> Vec<ProblemKind> {
            let due = due(&problems, &mut throttles, start + after);
            due.iter().map(|problem| problem.kind).collect()
        };
        assert_eq!(kinds(INTERVAL), [ProblemKind::Generation]);
        assert_eq!(kinds(INTERVAL * 2), []);
        assert_eq!(kinds(LOG_INTERVAL), [ProblemKind::Certificates; 2]);
        assert_eq!(kinds(LOG_INTERVAL + INTERVAL), [ProblemKind::Generation]);
    }
}
