//! Health checks of the agent's services.
//!
//! Several agents can offer the same service, and proxies prefer those at which it works. An agent therefore tests each
//! service that has a `check` in its config: it probes the port, or for an HTTP check sends a `GET`.
//!
//! The agent starts [`run`] as a background task, and [`Schedule`] decides when each check is due. The names of the
//! failing services are published in [`HealthChecks`], from which the agent's connections report them to their proxies.
//! The agent waits for the [`first_results`] before it connects, so that a cold or broken service gets no clients.

mod schedule;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use http::{Request, header};
use http_body_util::Full;
use mesh_api::admin_api::Problem;
use mesh_config::{AgentSpec, HealthCheck, ServiceConfig};
use mesh_io::http::fetch;
use mesh_io::live::Live;
use mesh_io::net::Network;
use mesh_io::tasks::sleep_until;
use mesh_link::observe::problems::failing_checks;
use mesh_link::targets::{AttemptLimits, Targets};
use mesh_pool::PoolContext;
use mesh_pool::metrics::AgentMetrics;
use mesh_proto::name::ServiceName;
use mesh_proto::wire::Protocol;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use self::schedule::Schedule;
use crate::extension::ServiceErrors;
use crate::log_target;
use crate::targets::{AllowListWording, server_name};

/// The least time between two reports of changed results, each of which sends all services to each proxy.
const REPORT_INTERVAL: Duration = Duration::from_millis(500);

/// The limit for one check.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The longest wait for the first results. It allows for one check that hangs, and for its report.
const FIRST_RESULTS_MAX: Duration = TIMEOUT.saturating_add(Duration::from_secs(1));

/// The most bytes of a response body that are read.
const BODY_BYTES_MAX: usize = 64 << 10;

/// The results of the checks, and what the checks need to run.
///
/// [`run`] writes each result to `errors` at once, and copies the names to `failing` at most once in each
/// [`REPORT_INTERVAL`].
#[derive(Debug)]
pub(crate) struct HealthChecks {
    /// The errors of the services that fail their health checks.
    pub(crate) errors: Mutex<BTreeMap<ServiceName, String>>,
    /// The names in `errors`, as they were last reported to the proxies.
    pub(super) failing: Live<Vec<ServiceName>>,
    /// Cancelled once `failing` has a result for each service that the agent had at its start.
    has_results: CancellationToken,
    /// The errors of the services in this process. They check themselves, and [`run`] copies their errors to `errors`.
    built_in: Arc<ServiceErrors>,
    allow_list: AllowListWording,
    config: Arc<Live<AgentSpec>>,
    network: Arc<dyn Network>,
    /// Limits the connection attempts of the checks. The agent's dials have separate limits, so that a check never
    /// waits behind a burst of dials.
    attempts: AttemptLimits,
    metrics: AgentMetrics,
}

impl HealthChecks {
    pub(super) fn new(
        pool: &PoolContext,
        built_in: Arc<ServiceErrors>,
        allow_list: AllowListWording,
    ) -> Self {
        Self {
            errors: Mutex::default(),
            failing: Live::new(Vec::new()),
            has_results: CancellationToken::new(),
            built_in,
            allow_list,
            config: pool.config.clone(),
            network: pool.network.clone(),
            attempts: AttemptLimits::default(),
            metrics: pool.metrics.clone(),
        }
    }
}

/// Completes when each service has had its first check, or after [`FIRST_RESULTS_MAX`].
pub(crate) async fn first_results(health: &HealthChecks) {
    if !health.config.now().checks.is_empty() {
        let _ = tokio::time::timeout(FIRST_RESULTS_MAX, health.has_results.cancelled()).await;
    }
}

/// Checks the services at each interval and after each reload. Never completes.
pub(crate) async fn run(health: Arc<HealthChecks>) {
    let health = &*health;
    let mut config_changes = health.config.changes();
    let mut built_in_changes = health.built_in.changes();
    let mut schedule = Schedule::new(Instant::now());
    let mut running = FuturesUnordered::new();
    let errors = &health.errors;
    let mut next_report = Instant::now();
    let mut unchecked: BTreeSet<_> = configured_checks(health).into_keys().collect();
    loop {
        // Each round of this loop applies the current config. The inner loop runs the checks until the config or the
        // errors of the built-in services change.
        config_changes.mark_unchanged();
        let checks = configured_checks(health);
        unchecked.retain(|name| checks.contains_key(name));
        schedule.set_services(checks.keys(), Instant::now());
        {
            let built_in = health.built_in.now();
            let mut errors = errors.lock();
            // This forgets the services that have lost their check. It also removes the former errors of built-in
            // services, which the next line replaces with the current ones.
            errors.retain(|name, _| checks.contains_key(name));
            errors.extend(BTreeMap::clone(&built_in));
        }
        health.metrics.set_checks(checks.keys(), &errors.lock());

        loop {
            while let Some(name) = schedule.start_due(Instant::now()) {
                let Some((service, kind)) = checks.get(&name).cloned() else {
                    continue;
                };
                running.push(async move {
                    let result = check(health, &service, &kind).await;
                    (name, (service, kind), result)
                });
            }

            // A report is due if the failing services differ from those that were last reported.
            let has_changed = !health.failing.now().iter().eq(errors.lock().keys());
            if unchecked.is_empty() && !has_changed {
                health.has_results.cancel();
            }
            tokio::select! {
                biased;
                () = config_changes.changed() => break,
                () = built_in_changes.changed() => break,
                () = sleep_until(has_changed.then_some(next_report)) => {
                    let failing = errors.lock().keys().cloned().collect();
                    health.failing.replace(failing);
                    health.metrics.set_checks(checks.keys(), &errors.lock());
                    next_report = Instant::now() + REPORT_INTERVAL;
                }
                Some((name, checked, result)) = running.next() => {
                    // The result counts only if no reload has changed the service or its check meanwhile.
                    if checks.get(&name) == Some(&checked) {
                        schedule.finish(&name, Instant::now());
                        unchecked.remove(&name);
                        record(health, &name, result);
                    } else {
                        schedule.repeat(&name, Instant::now());
                    }
                }
                () = sleep_until(schedule.next_due()) => {}
            }
        }
    }
}

/// Returns the services of the current config that have a check.
fn configured_checks(health: &HealthChecks) -> BTreeMap<ServiceName, (ServiceConfig, HealthCheck)> {
    let config = health.config.now();
    let checks = config.services.iter().filter_map(|service| {
        let kind = config.checks.get(&service.name)?;
        Some((service.name.clone(), (service.clone(), kind.clone())))
    });
    checks.collect()
}

/// Stores a result, and logs it if the service has begun or ceased to fail.
fn record(health: &HealthChecks, service: &ServiceName, result: anyhow::Result<()>) {
    let errors = &health.errors;
    if let Err(error) = result {
        let error = format!("{error:#}");
        let previous = errors.lock().insert(service.clone(), error.clone());
        if previous.is_none() {
            tracing::warn!(target: log_target::AGENT, %service, error, "a service fails its health check; proxies prefer other agents");
        }
    } else {
        let previous = errors.lock().remove(service);
        if previous.is_some() {
            tracing::info!(target: log_target::AGENT, %service, "a service passes its health check again");
        }
    }
}

/// Returns an entry for the agent's list of problems, if any service fails its check.
pub(crate) fn problem(health: &HealthChecks) -> Option<Problem> {
    let errors = health.errors.lock();
    let failing: Vec<String> = errors
        .iter()
        .map(|(service, error)| format!("{service} ({error})"))
        .collect();
    failing_checks(
        &failing,
        "repair the service, or correct its `check`; until then, proxies prefer other agents",
    )
}

/// Checks one service within [`TIMEOUT`]. Like a dial, it connects only to addresses that `agent.allow` permits.
async fn check(
    health: &HealthChecks,
    service: &ServiceConfig,
    kind: &HealthCheck,
) -> anyhow::Result<()> {
    let until = Instant::now() + TIMEOUT;
    let late = || format!("{} did not answer within {TIMEOUT:?}", service.address);
    let config = health.config.now();
    let targets = Targets {
        network: &health.network,
        attempts: &health.attempts,
        allow: &config.allow,
        // The check connects to the service's address, so there is no service name to resolve.
        services: &[],
        workloads: &config.sessions.workloads,
        role: "the agent",
        name: &config.common.name,
        list: health.allow_list.name,
        is_own_config: health.allow_list.is_own_config,
        reveals_dns: true,
    };
    let connecting = async {
        match kind {
            HealthCheck::Http(_) => targets.connect(&service.address, until).await,
            HealthCheck::Tcp => targets.probe(&service.address, until).await,
        }
    };
    let socket = tokio::time::timeout_at(until, connecting)
        .await
        .with_context(late)?
        .map_err(|error| anyhow!(error.diagnosis))?;
    let HealthCheck::Http(http) = kind else {
        return Ok(());
    };

    let host = match (&http.host, service.address.port()) {
        (Some(host), _) => host.clone(),
        (None, Some(_)) => service.address.to_string(),
        // An address without a port is a Unix socket, which has no host name.
        (None, None) => "localhost".to_owned(),
    };
    let request = Request::get(&http.path)
        .header(header::HOST, &host)
        .header(header::USER_AGENT, "mesh-health-check")
        .header(header::ACCEPT, "*/*")
        .header(header::CONNECTION, "close")
        .body(Full::default())?;

    let exchange = async {
        if service.protocol != Protocol::Https {
            return anyhow::Ok(fetch::send(socket, request).await?);
        }
        // The certificate is not verified: the check carries no data of clients, and only the proxy's ingress knows the
        // authority of the service.
        let connector = TlsConnector::from(Arc::new(certs::unauthenticated_client_config()?));
        let tls = connector.connect(server_name(&host)?, socket);
        Ok(fetch::send(tls.await?, request).await?)
    };
    let (response, _connection) = tokio::time::timeout_at(until, exchange)
        .await
        .with_context(late)??;

    let status = response.status();
    // Unread data would reset the connection, which many servers log as an error.
    let _ = tokio::time::timeout_at(until, fetch::read_body(response, BODY_BYTES_MAX)).await;
    ensure!(
        http.accepts(status),
        "{} answered {status} for the host {host}; if it is healthy, set check_host or check_status",
        service.address
    );
    Ok(())
}
