//! Starts an agent and its tasks, and shuts them down in order.

use std::sync::Arc;
use std::time::Duration;

use mesh_config::AgentSpec;
use mesh_io::clock::WallClock;
use mesh_io::net::Network;
use mesh_io::tasks::Tasks;
use mesh_link::connect::CLOSE_GRACE;
use mesh_link::hooks::Hooks;
use mesh_link::instance;
use mesh_link::observe::metrics::{MetricsError, NodeMetrics, shards};
use mesh_link::program::Error;
use mesh_link::quic::stall::StallBudget;
use mesh_link::quic::state_dir::keep_owner;
use mesh_pool::leave::Leave;
use mesh_pool::metrics::AgentMetrics;
use mesh_pool::{PoolContext, PoolParts};
use mesh_proto::drain::Drain;
use mesh_quic::keys::EndpointKeys;
use mesh_quic::random::Random;
use parking_lot::Mutex;
use prometheus::Registry;
use tokio::runtime::Handle;
use tokio::time::Instant;

use crate::context::AgentContext;
use crate::extension::{Extensions, SoleService};
use crate::identity::{denials, renewal};
use crate::log_target;
use crate::serve::embedded::Listeners;
use crate::serve::health;
use crate::serve::service_listener::ServiceListeners;

/// The parts from which an agent is created, besides its config. `mesh-app` creates this from the public `Parts`,
/// which documents the fields, and adds the signer and developer sessions.
#[derive(Debug)]
pub struct AgentAssembly {
    pub network: Arc<dyn Network>,
    pub registry: Registry,
    pub random: Random,
    pub clock: WallClock,
    pub hooks: Hooks,
    pub shards: Vec<Handle>,
    pub listeners: Listeners,
    /// Adds the extensions. The agent calls it once, before it starts any task.
    pub extend: fn(&Arc<PoolContext>, &mut Extensions),
}

/// The tasks of an agent. Dropping them cuts all streams immediately.
///
/// # Shutdown
///
/// All of it happens within `drain_deadline`:
///
/// 1. The agent sends `Leaving` to each proxy, and still accepts dials. Proxies dial it only if no other process of
///    its name is connected, so a restart that waits for a long connection does not refuse new users meanwhile.
/// 2. When no stream is open, and at the latest one second before the deadline, it sends `Leaving` again, refuses further
///    dials, and ends its UDP flows. To reach that moment under load, it holds new dials for up to a second at a time.
/// 3. A connection closes when its proxy has answered `Released` and no stream is left. At the deadline, the remaining
///    streams are cut and counted.
#[derive(Debug)]
pub(crate) struct RunningAgent {
    pub(crate) context: Arc<AgentContext>,
    /// Overrides the config's deadline.
    pub(crate) drain_deadline: Option<Duration>,
    pool_task: Tasks,
    listeners: ServiceListeners,
    background: Tasks,
}

impl RunningAgent {
    /// With `sole_service`, the agent refuses all other targets. After an error, nothing continues to run.
    pub(crate) fn start(
        config: AgentSpec,
        parts: AgentAssembly,
        sole_service: Option<Arc<dyn SoleService>>,
    ) -> Result<Self, Error> {
        let register = || {
            let node_metrics = NodeMetrics::new(&parts.registry)?;
            node_metrics.identify(&parts.registry, &config.common.credentials)?;
            shards::register(&parts.registry, &parts.shards)?;
            Ok::<_, MetricsError>((node_metrics, AgentMetrics::new(&parts.registry)?))
        };
        let (node_metrics, metrics) = register().map_err(Error::new)?;
        node_metrics.reloaded(true, parts.clock.unix_seconds());
        let quic = &config.common.quic;
        let pool_parts = PoolParts {
            network: parts.network,
            hooks: parts.hooks,
            instance: sole_service
                .as_ref()
                .and_then(|sole| sole.instance())
                .unwrap_or_else(|| instance::of_this_process(parts.random.bytes())),
            keys: EndpointKeys::random(&mut parts.random.generator()),
            random: parts.random,
            clock: parts.clock,
            budget: StallBudget::new(
                quic.stream_window_bytes,
                quic.buffer_bytes_max,
                node_metrics.cut_as_stalled.clone(),
            ),
            node_metrics,
            metrics,
            shards: parts.shards.clone(),
        };
        let (context, extension_tasks) = AgentContext::new(
            pool_parts,
            config,
            parts.extend,
            parts.listeners,
            sole_service,
        );
        let early_listeners = context.serve.embedded.names();
        for name in &early_listeners {
            let checked = context.serve.check_listener(name, early_listeners.len());
            checked.inspect_err(|_| context.serve.embedded.close())?;
        }
        let first = parts
            .shards
            .first()
            .cloned()
            .unwrap_or_else(Handle::current);
        let mut background = Tasks::new("background work of an agent");
        background.spawn_on(context.pool.budget.clone().enforce(), &first);
        background.spawn_on(denials::persist(context.identity.clone()), &first);
        let owner = keep_owner(context.pool.config.clone(), |config| {
            (&config.renewal, &config.common.credentials)
        });
        background.spawn_on(owner, &first);
        let renewals = context.renewals.clone();
        background.spawn_on(renewal::run(context.identity.clone(), renewals), &first);
        background.spawn_on(health::run(context.serve.health.clone()), &first);
        let address_check = mesh_pool::address_check::run(context.pool.clone(), context.config());
        background.spawn_on(address_check, &first);
        if context.pool.authorizations.has_authorizer() {
            background.spawn_on(context.clone().reauthorize_on_request(), &first);
        }
        for task in extension_tasks {
            background.spawn_on(task, &first);
        }
        let listeners = ServiceListeners::start(&context.serve, &first);
        background.spawn_on(
            context.pool.remembered.clone().persist(context.config()),
            &first,
        );
        let mut pool_task = Tasks::new("connection pool");
        let maintain = mesh_pool::run(context.pool.clone(), context.serve.clone(), parts.shards);
        let checks = context.serve.health.clone();
        let mut leaving = context.pool.leaving.subscribe();
        let maintain = async move {
            tokio::select! {
                biased;
                () = health::first_results(&checks) => {}
                _ = leaving.wait_for(Option::is_some) => {}
            }
            Box::pin(maintain).await;
        };
        pool_task.spawn_on(maintain, &first);
        tracing::info!(
            target: log_target::AGENT,
            agent = %context.pool.name, cluster = %context.pool.cluster,
            proxies = context.config().proxies.join(","), "agent started"
        );
        for service in &context.serve.services {
            service.on_started();
        }
        Ok(Self {
            context,
            drain_deadline: None,
            pool_task,
            listeners,
            background,
        })
    }

    /// Leaves in order: notifies the proxies, waits for streams until `drain_deadline`, and cuts the others.
    ///
    /// The agent accepts dials while it waits for any stream, but at most until one second
    /// before the deadline. Proxies only dial it if no other process of its name is connected. All tasks have ended
    /// when this returns. Returns the number of streams that were cut.
    pub(crate) async fn shutdown(mut self) -> u64 {
        let pool = &self.context.pool;
        let deadline = self
            .drain_deadline
            .unwrap_or(self.context.config().common.drain_deadline);
        let since = *self.context.leaving_since.get_or_init(Instant::now);
        let until = since + deadline;
        tracing::info!(target: log_target::AGENT, ?deadline, "leaving");
        let until_unix = pool.clock.unix_seconds() + deadline.as_secs();
        pool.node_metrics.set_draining(until_unix);
        let leave = Leave {
            until: Some(until),
            accepts_dials: true,
        };
        pool.leaving.send_replace(Some(leave));
        let close_idle = || {
            for connection in pool.connections.all() {
                connection.close_idle_streams();
            }
        };
        // If another process can take the dials, the proxies send none here.
        let has_substitute = || false;
        let gate = &pool.gate;
        let drain = Mutex::new(Drain::agent(deadline));
        gate.run(&drain, since, has_substitute, close_idle).await;
        pool.leaving.send_replace(Some(Leave::at_once(until)));
        gate.release();
        let in_time = tokio::time::timeout_at(until, self.pool_task.join_all())
            .await
            .is_ok();
        let mut streams_cut = if in_time {
            0
        } else {
            u64::try_from(pool.node_metrics.streams_open()).unwrap_or(0)
        };
        streams_cut += self.listeners.drain(until).await;
        if streams_cut > 0 {
            pool.node_metrics.set_drain_deadline_passed();
            pool.node_metrics.cut_at_drain_deadline.inc_by(streams_cut);
            tracing::warn!(
                target: log_target::AGENT,
                streams_cut,
                "the drain deadline has passed: streams that were still open are cut; raise agent.drain_deadline to give them more time"
            );
        }
        pool.cut.cancel();
        self.pool_task.shutdown(CLOSE_GRACE * 2).await;
        if let Some(interceptor) = &self.context.serve.interceptor {
            interceptor.join().await;
        }
        self.context.serve.resumable.join().await;
        self.background.shutdown(Duration::ZERO).await;
        tracing::info!(target: log_target::AGENT, streams_cut, "left");
        streams_cut
    }
}

impl Drop for RunningAgent {
    fn drop(&mut self) {
        self.context.pool.cut.cancel();
        self.context.serve.embedded.close();
    }
}
