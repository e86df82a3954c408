//! The intercepts and exposed ports of a session. Each has a `pool` of reverse connections at each of its agents.

mod connection;
mod kind;
mod pool;
mod spec;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use mesh_api::workload::{ReverseQuery, Workload};
use mesh_io::tasks::Tasks;
use mesh_proto::intercept::Flag;
use mesh_proto::name::{NodeName, ServiceName};
use mesh_quic::random::Random;
use procfs::process::Process;
use rand::RngExt as _;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

pub(super) use self::connection::WorkloadStream;
use self::kind::KindFields;
pub use self::kind::{InterceptKind, RequestSelection};
pub use self::spec::{InterceptInfo, InterceptSpec};
use super::agents;
use super::api::WorkloadApi;
use super::inspect::{Connect, Direction, Recorder, Route};
use super::local_port::LocalPort;
use super::network::Sides;

/// The most intercepts of a session, and the most agents of each.
const INTERCEPTS_MAX: usize = 16;
const AGENTS_MAX: usize = 64;

/// The longest wait until new intercepts are in effect. Less than the time that another verb waits for the session.
const START_TIMEOUT: Duration = Duration::from_secs(10);

/// The interval at which an intercept looks for new agents, and checks that its owner is running.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The parts of a session that its intercepts use.
pub(super) struct InterceptContext {
    pub(super) api: WorkloadApi,
    pub(super) workload: ServiceName,
    /// The agents to intercept at, if there may be others than that of `api`.
    pub(super) pattern: Option<String>,
    pub(super) flag: Flag,
    /// See [`LocalPort::namespace`].
    pub(super) namespace: Option<Sides>,
    pub(super) moved: Arc<Notify>,
    pub(super) recorder: Recorder,
    pub(super) inspector_port: u16,
    pub(super) warnings: mpsc::Sender<String>,
}

pub(super) struct SessionIntercepts {
    context: Arc<InterceptContext>,
    all: Vec<Arc<Intercept>>,
    last_serial: u32,
    /// Random, and added to the serials that agents get, because other sessions have the same flag.
    serial_offset: u32,
    tasks: Tasks,
}

impl SessionIntercepts {
    pub(super) fn new(context: InterceptContext) -> Self {
        Self {
            context: Arc::new(context),
            all: Vec::new(),
            last_serial: 0,
            serial_offset: Random::system().generator().random(),
            tasks: Tasks::new("intercept"),
        }
    }

    /// Returns the intercepts, oldest first.
    pub(super) fn list(&self) -> Vec<InterceptInfo> {
        self.all
            .iter()
            .filter(|intercept| !intercept.stop.is_cancelled())
            .map(|intercept| intercept.info())
            .collect()
    }

    /// Starts all of `specs`, or none. Each replaces an earlier intercept of the same requests.
    pub(super) async fn start(
        &mut self,
        specs: &[InterceptSpec],
        workload: &Workload,
    ) -> Result<()> {
        self.tasks.reap_ended();
        self.all.retain(|intercept| !intercept.stop.is_cancelled());
        let mut new: Vec<Arc<Intercept>> = Vec::new();
        for spec in specs {
            let intercept = self.create(spec, workload)?;
            ensure!(
                !new.iter().any(|other| intercept.replaces(other)),
                "{intercept} is given twice: leave out one"
            );
            ensure!(
                spec.owner_pid.is_none() || !self.all.iter().any(|other| intercept.replaces(other)),
                "the running session already has {intercept}: leave out the option"
            );
            new.push(Arc::new(intercept));
        }
        let mut replaced = self.all.clone();
        replaced.retain(|old| new.iter().any(|intercept| intercept.replaces(old)));
        ensure!(
            self.all.len() + new.len() - replaced.len() <= INTERCEPTS_MAX,
            "a session has at most {INTERCEPTS_MAX} intercepts: end one with --stop"
        );
        // Agents refuse a second intercept of all requests. Others remain until their replacement is in effect.
        let mut conflicting = replaced.clone();
        let takes_all = specs.iter().any(|spec| spec.kind.takes_all());
        conflicting.retain(|old| old.kind.is_exposed() || (old.kind.takes_all() && takes_all));
        stop(&conflicting).await;
        self.all.extend(new.iter().cloned());
        let outcome = self.connect(&new).await;
        stop(if outcome.is_ok() { &replaced } else { &new }).await;
        outcome
    }

    /// Ends the intercepts that have all the properties in one of `specs`.
    pub(super) async fn stop(&self, specs: &[InterceptSpec]) {
        let mut selected = self.all.clone();
        selected.retain(|intercept| specs.iter().any(|spec| intercept.has(spec)));
        stop(&selected).await;
    }

    /// Returns all further requests to the originals. Open connections continue.
    pub(super) async fn stop_all(&self) {
        stop(&self.all).await;
    }

    /// Waits at most `grace` for open connections.
    pub(super) async fn shutdown(mut self, grace: Duration) {
        self.tasks.shutdown(grace).await;
    }

    fn create(&mut self, spec: &InterceptSpec, workload: &Workload) -> Result<Intercept> {
        let context = &self.context;
        let requested = spec.service(&context.workload, workload, context.flag.user())?;
        let service = spec.resolve(&requested, workload)?;
        let port = spec.local_port(workload).with_context(|| {
            format!("{} has no service \"{service}\" with a port: check the name, or write {service}=PORT", context.api.agent)
        })?;
        // Callers would connect as the developer, and could read all recorded requests.
        ensure!(
            port != context.inspector_port,
            "port {port} is this session's inspector: choose another port, or name this one when the session starts"
        );
        self.last_serial += 1;
        let KindFields {
            header,
            path,
            all,
            copy,
            expose,
        } = spec.kind.clone().into();
        let query = ReverseQuery {
            flag: context.flag.clone(),
            serial: self.serial_offset.wrapping_add(self.last_serial),
            header,
            path,
            all,
            copy,
            expose,
            close_earlier: spec.close_earlier,
        };
        let declares_http = !workload
            .services
            .iter()
            .any(|known| known.name == service && !known.is_http);
        Ok(Intercept {
            context: context.clone(),
            uri: query.uri(if expose { &context.workload } else { &service }),
            serial: self.last_serial,
            kind: spec.kind.clone(),
            close_earlier: spec.close_earlier,
            // A tap finds requests on a port that does not declare HTTP.
            is_http: declares_http || !query.takes_connections(),
            declares_http,
            requested,
            service,
            local: LocalPort {
                port,
                namespace: context.namespace.clone(),
            },
            owner: spec
                .owner_pid
                .map(|pid| Process::new(pid.cast_signed()))
                .transpose()?,
            agents: watch::Sender::new(vec![context.api.agent.clone()]),
            pools: watch::Sender::default(),
            has_started: AtomicBool::new(false),
            stop: CancellationToken::new(),
        })
    }

    async fn connect(&mut self, new: &[Arc<Intercept>]) -> Result<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        for intercept in new {
            timeout_at(deadline, intercept.find_agents())
                .await
                .context("the proxy does not respond")??;
            let mut pools = Tasks::new("reverse connections");
            intercept.start_pools(&mut pools);
            self.tasks.spawn(intercept.clone().supervise(pools));
        }
        for intercept in new {
            intercept.started(deadline).await?;
        }
        Ok(())
    }
}

/// Completes when the agents have ended these intercepts, or have not responded in time.
async fn stop(intercepts: &[Arc<Intercept>]) {
    for intercept in intercepts {
        intercept.stop.cancel();
    }
    for intercept in intercepts {
        intercept.wait_for_pools(PoolState::is_refused).await;
    }
}

/// The state of an intercept at one agent.
#[derive(PartialEq)]
enum PoolState {
    Connecting,
    Connected { earlier: u64, is_by_taps: bool },
    Retrying(String),
    Refused(String),
}

impl PoolState {
    fn is_refused(&self) -> bool {
        matches!(self, Self::Refused(_))
    }
}

struct Intercept {
    context: Arc<InterceptContext>,
    serial: u32,
    kind: InterceptKind,
    close_earlier: bool,
    uri: String,
    /// The name as the developer has written it.
    requested: ServiceName,
    service: ServiceName,
    is_http: bool,
    declares_http: bool,
    local: LocalPort,
    owner: Option<Process>,
    /// The agents that should have a pool.
    agents: watch::Sender<Vec<NodeName>>,
    pools: watch::Sender<BTreeMap<NodeName, PoolState>>,
    /// Until then, a refusal is the error of the start, and no warning.
    has_started: AtomicBool,
    stop: CancellationToken,
}

impl Intercept {
    async fn supervise(self: Arc<Self>, mut pools: Tasks) {
        let follow_agents = async {
            loop {
                sleep(POLL_INTERVAL).await;
                // The client reports a lost proxy, and the known agents remain.
                let _ = self.find_agents().await;
                self.start_pools(&mut pools);
            }
        };
        let owner_exit = async {
            while self.owner.as_ref().is_none_or(Process::is_alive) {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = self.stop.cancelled() => {}
            () = owner_exit => self.stop.cancel(),
            () = follow_agents => {}
        }
        pools.join_all().await;
    }

    async fn find_agents(&self) -> Result<()> {
        if let Some(pattern) = &self.context.pattern
            && !self.kind.is_exposed()
        {
            let mut found = agents::matching(&self.context.api.dialer, pattern).await?;
            if found.len() > AGENTS_MAX {
                self.warn(format!(
                    "{self} covers only the first {AGENTS_MAX} agents: narrow the pattern {pattern}"
                ));
                found.truncate(AGENTS_MAX);
            }
            self.agents.send_replace(found);
        }
        Ok(())
    }

    fn start_pools(self: &Arc<Self>, tasks: &mut Tasks) {
        tasks.reap_ended();
        let agents = self.agents.borrow().clone();
        self.pools.send_modify(|pools| {
            pools.retain(|agent, state| !state.is_refused() || agents.contains(agent));
            for agent in agents {
                pools.entry(agent.clone()).or_insert_with(|| {
                    let own = &self.context.api;
                    let api = WorkloadApi::new(own.dialer.clone(), own.credentials.clone(), agent);
                    tasks.spawn(pool::run(self.clone(), api));
                    PoolState::Connecting
                });
            }
        });
    }

    /// Waits for the first response of each agent. Fails if one refuses, or none accepts.
    async fn started(&self, deadline: Instant) -> Result<()> {
        let _ = timeout_at(
            deadline,
            self.wait_for_pools(|state| *state != PoolState::Connecting),
        )
        .await;
        let is_in_effect = !self.info().agents.is_empty();
        for (agent, state) in self.pools.borrow().iter() {
            let why = match state {
                PoolState::Connected { .. } => continue,
                PoolState::Refused(why) => bail!("{why}"),
                PoolState::Retrying(why) => why.as_str(),
                PoolState::Connecting => "the agent does not respond",
            };
            ensure!(is_in_effect, "cannot start {self} at {agent}: {why}");
            self.warn(format!("cannot start {self} at {agent}: {why}; retrying"));
        }
        ensure!(
            is_in_effect,
            "no connected agent matches: see `mesh agents`"
        );
        if self.kind.takes_all() && self.is_http && !self.declares_http {
            self.warn(format!(
                "{self} gets only cleartext HTTP, which its port does not declare: for other protocols, use --all without --header, --path and --copy"
            ));
        }
        self.has_started.store(true, Ordering::Relaxed);
        Ok(())
    }

    async fn wait_for_pools(&self, condition: impl Fn(&PoolState) -> bool) {
        // `self` keeps the sender alive.
        let _ = self
            .pools
            .subscribe()
            .wait_for(|pools| pools.values().all(&condition))
            .await;
    }

    /// Records the state of a pool; `None` if it has ended without a refusal.
    fn set_state(&self, agent: &NodeName, state: Option<PoolState>) {
        if let Some(PoolState::Refused(why)) = &state
            && self.has_started.load(Ordering::Relaxed)
        {
            self.warn(format!("{self} at {agent} has ended: {why}"));
        }
        self.pools.send_modify(|pools| {
            let Some(state) = state else {
                return drop(pools.remove(agent));
            };
            pools.insert(agent.clone(), state);
            if pools.values().all(PoolState::is_refused) {
                self.stop.cancel();
            }
        });
    }

    /// Describes this intercept to the inspector.
    fn route(&self) -> Route {
        let local = self.local.clone();
        let connect: Connect = Arc::new(move || {
            let local = local.clone();
            Box::pin(async move { local.connect().await })
        });
        let direction = match &self.kind {
            InterceptKind::Exposed => Direction::Exposed,
            InterceptKind::Requests(requests) if requests.copy => Direction::Copied,
            InterceptKind::Requests(_) => Direction::Intercepted,
        };
        Route {
            direction,
            service: self.service.to_string(),
            is_http: self.is_http,
            connect,
        }
    }

    fn warn(&self, text: String) {
        // Requests must not wait for the terminal.
        let _ = self.context.warnings.try_send(text);
    }

    fn replaces(&self, other: &Self) -> bool {
        self.service == other.service && self.kind.has_same_conditions(&other.kind)
    }

    fn has(&self, spec: &InterceptSpec) -> bool {
        self.kind.has(&spec.kind)
            && spec
                .service
                .as_ref()
                .is_none_or(|service| [&self.service, &self.requested].contains(&service))
            && spec.port.is_none_or(|port| port == self.local.port)
            && (spec.owner_pid.is_none()
                || spec.owner_pid == self.owner.as_ref().map(|owner| owner.pid.cast_unsigned()))
    }

    fn info(&self) -> InterceptInfo {
        let (mut agents, mut earlier_connections) = (Vec::new(), 0);
        let mut has_taps = false;
        for (agent, state) in self.pools.borrow().iter() {
            if let PoolState::Connected {
                earlier,
                is_by_taps,
            } = state
            {
                has_taps |= is_by_taps;
                agents.push(agent.to_string());
                earlier_connections = earlier.saturating_add(earlier_connections);
            }
        }
        InterceptInfo {
            serial: self.serial,
            service: self.service.clone(),
            port: self.local.port,
            kind: self.kind.redacted(),
            agents,
            earlier_connections,
            has_taps,
            close_earlier: self.close_earlier,
        }
    }
}

impl fmt::Display for Intercept {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.kind.is_exposed() {
            "exposed service"
        } else {
            "intercept of"
        };
        write!(f, "the {kind} {}", self.service)
    }
}
