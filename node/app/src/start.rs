//! Starts a node of either role, with its metrics and admin listeners.

use std::path::Path;
use std::sync::Arc;

use mesh_agent::Agent;
use mesh_config::{RoleSpec, Settings};
use mesh_io::live::Live;
use mesh_io::tasks::Tasks;
use mesh_link::observe::problems;
use mesh_link::program::Error;
use parking_lot::Mutex;
use prometheus::Registry;
use tokio_util::sync::CancellationToken;

use crate::admin::{self, DrainControl, ListenerControl, MetricsServer, Node, Readiness};
use crate::bound::{BoundNode, Role};
use crate::metrics::ExportedMetrics;
use crate::reload::{ReloadHandle, RoleHandle};
use crate::{Bound, Parts, agent_assembly};

/// Starts a proxy or an agent. All its listeners are bound when this returns; an agent connects in the background.
///
/// # Errors
/// If the settings are invalid, by the rules for a config file, or the node cannot start. Nothing continues to run.
pub async fn start(settings: Settings, parts: Parts) -> Result<Bound, Error> {
    check(&settings)?;
    if parts.runtimes.shards.is_empty() {
        return Err(Error::new("Runtimes::shards is empty: pass a runtime"));
    }
    Box::pin(start_loaded(settings, parts, Registry::new(), None)).await
}

/// Checks settings that a program may have built or changed.
pub(crate) fn check(settings: &Settings) -> Result<(), Error> {
    #[cfg(not(feature = "proxy"))]
    crate::agent::check_plain(settings)?;
    settings.check().map_err(Error::new)
}

/// Like [`start`], for settings that the loader has checked. The node adds its metrics to `registry`, and also serves the
/// admin API at `default_socket` if it can.
#[cfg_attr(not(feature = "proxy"), expect(unused_variables))]
pub async fn start_loaded(
    settings: Settings,
    mut parts: Parts,
    registry: Registry,
    default_socket: Option<&Path>,
) -> Result<Bound, Error> {
    let runtime = parts.runtimes.admin.clone();
    let log = parts.log.take();
    let config_text = std::mem::take(&mut parts.config_text);
    let program_registry = parts.registry.take();

    // Binds before the role starts, so that a port in use is reported before anything runs.
    let listeners = ListenerControl::new(settings.0.common());
    let metrics = MetricsServer::bind(&listeners, &runtime).map_err(Error::new)?;
    #[cfg(feature = "proxy")]
    let api = admin::ApiServer::bind(&listeners, default_socket, &runtime).map_err(Error::new)?;

    let role = match settings.0.into_role() {
        #[cfg(feature = "proxy")]
        RoleSpec::Proxy(spec) => {
            Role::Proxy(crate::proxy::start(*spec, parts, registry.clone()).await?)
        }
        #[cfg(not(feature = "proxy"))]
        RoleSpec::Proxy(_) => return Err(crate::agent::needs_feature("a proxy")),
        RoleSpec::Agent(spec) => {
            let assembly = agent_assembly(parts, registry.clone());
            Role::Agent(Agent::from_spec(*spec, assembly, None)?)
        }
    };
    let problem_gauge = problems::gauge(&registry).map_err(Error::new)?;
    let export = |program| ExportedMetrics::register(&registry, program);
    let exported = program_registry.map(export).transpose()?;
    let node = BoundNode {
        readiness: Readiness::of(&role),
        reload: ReloadHandle {
            role: RoleHandle::of(&role),
            listeners,
            log,
            config_text: Arc::new(Live::new(config_text)),
            change_check: Arc::new(Live::new(None)),
        },
        role,
        registry,
        exported: Mutex::new(exported),
        drain: DrainControl::new(),
        changing: Mutex::default(),
        servers: Mutex::new(None),
        stop_servers: CancellationToken::new(),
        stopped: CancellationToken::new(),
    };

    let mut servers = Tasks::new("admin listener");
    if let Some(log) = node.reload.log.clone() {
        let stop = node.stop_servers.clone();
        let expiry = async move {
            stop.run_until_cancelled(log.expire_filters()).await;
        };
        servers.spawn_on(expiry, &runtime);
    }
    let observed = Node::of(&node.role);
    let configured = node.reload.listeners.clone();
    let watched = problems::watch(
        move || observed.problems(),
        problem_gauge,
        move || configured.has_any(),
    );
    let stop = node.stop_servers.clone();
    let watched = async move {
        stop.run_until_cancelled(watched).await;
    };
    servers.spawn_on(watched, &runtime);
    metrics.serve(&node, &mut servers, &runtime);
    #[cfg(feature = "proxy")]
    api.serve(&node, &mut servers, &runtime);
    *node.servers.lock() = Some(servers);
    Ok(Bound(Arc::new(node)))
}
