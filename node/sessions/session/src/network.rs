//! The network of a session's namespace. The session's process owns sockets inside it, and pasta carries only the
//! traffic to the host's networks and the internet, because it turns a reset into an end of file.
//!
//! | file | contents |
//! |---|---|
//! | `rules.rs` | which addresses, names and ports are remote |
//! | `host_routes.rs` | the networks to which the host has a route of its own |
//! | `remote.rs` | accepts redirected connections, and dials their original destination |
//! | `syns.rs`, `syns/` | makes `connect` wait for the dial |
//! | `names.rs`, `name_server.rs` | the names of the session and their addresses; its DNS server |
//! | `mirror.rs`, `mirror/` | makes the ports of each localhost reachable at the other |
//! | `sides.rs` | sockets on the host and in the namespace |
//! | `variables.rs` | finds ports of localhost in variables |

mod host_routes;
mod mirror;
mod name_server;
mod names;
mod remote;
mod rules;
mod sides;
mod syns;
pub(super) mod variables;

use std::convert::Infallible;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use ipnet::Ipv4Net;
use mesh_api::workload::{Workload, WorkloadName, WorkloadService};
use mesh_io::http::executor::TrackedExecutor;
use mesh_io::tasks::Tasks;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio_util::sync::{CancellationToken, DropGuard};

use self::host_routes::RouteWatcher;
use self::mirror::Mirrors;
use self::name_server::NameServer;
use self::names::Names;
use self::remote::RemoteConnections;
pub use self::rules::RouteOptions;
use self::rules::Rules;
pub(crate) use self::rules::{RouteSelector, RoutingInfo};
pub(super) use self::sides::{Side, Sides};
use self::syns::HeldSyns;
use super::api::WorkloadApi;
use super::inspect::OutgoingContext;
use super::namespace::Namespaces;
use super::redirects::Redirects;
use super::services::LocalService;

/// The address of the session's DNS server.
pub(super) const NAME_SERVER: Ipv4Addr = Ipv4Addr::new(127, 1, 30, 53);

/// The addresses of remote names whose own addresses would not lead to the agent.
pub(super) const STAND_INS: Ipv4Net = Ipv4Net::new_assert(Ipv4Addr::new(127, 2, 0, 0), 16);

/// The interval at which listening ports and routes are checked. The kernel does not announce new listeners.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The pause after a failed accept, whose usual cause is a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(200);

pub(super) struct NetworkPlan {
    pub(super) api: WorkloadApi,
    pub(super) workload: WorkloadName,
    pub(super) outgoing: OutgoingContext,
    pub(super) options: RouteOptions,
    pub(super) sides: Sides,
}

/// The listeners of a session in its namespace. Dropping it cuts their connections.
pub(super) struct SessionNetwork {
    options: RouteOptions,
    names: Arc<Mutex<Names>>,
    sides: Sides,
    port: u16,
    ipv6_port: Option<u16>,
    /// Set if SYNs cannot be held.
    pub(super) syn_warning: Option<String>,
    refreshes: mpsc::Sender<oneshot::Sender<()>>,
    routes_changed: Arc<Notify>,
    listeners: Tasks,
    connections: TrackedExecutor,
    _cut: DropGuard,
}

impl SessionNetwork {
    pub(super) async fn start(plan: NetworkPlan, namespaces: &mut Namespaces) -> Result<Self> {
        const FAILED: &str = "cannot listen in the network namespace";
        let init_pid = namespaces.init_pid().context("namespace-init has exited")?;
        let NetworkPlan {
            api,
            workload,
            outgoing,
            options,
            sides,
        } = plan;
        let (names, cut) = (Arc::<Mutex<Names>>::default(), CancellationToken::new());
        let connections = TrackedExecutor::new(cut.clone());
        let mut listeners = Tasks::new("network of a session");
        let warnings = outgoing.warnings.clone();
        let ipv6_listener = sides
            .listen(Side::Namespace, (Ipv6Addr::LOCALHOST, 0).into())
            .await;
        let syns = hold_syns(&sides, namespaces, ipv6_listener.is_ok()).await;
        let syn_warning = syns.as_ref().err().map(|error| {
            format!(
                "connect succeeds even if a remote port is closed; load the kernel modules nft_log and nfnetlink_log, and restart the session ({error:#})"
            )
        });
        let remote = RemoteConnections::new(
            outgoing,
            (api.clone(), workload.clone()),
            names.clone(),
            connections.clone(),
            syns.ok(),
        );
        listeners.spawn(remote.clone().serve_syns());
        let listener = sides
            .listen(Side::Namespace, (Ipv4Addr::LOCALHOST, 0).into())
            .await
            .context(FAILED)?;
        let port = listener.local_addr()?.port();
        listeners.spawn(remote.clone().serve(listener));
        let mut ipv6_port = None;
        if let Ok(listener) = ipv6_listener {
            ipv6_port = Some(listener.local_addr()?.port());
            listeners.spawn(remote.serve(listener));
        }
        let server = NameServer::new(api, workload, names.clone(), warnings.clone());
        listeners.spawn(server.bind(&sides).await.context(FAILED)?);
        let own_ports = [port].into_iter().chain(ipv6_port).collect();
        let mirrors = Mirrors::new(
            sides.clone(),
            init_pid,
            own_ports,
            connections.clone(),
            warnings,
        )
        .await;
        let ((refreshes, requests), routes_changed) = (mpsc::channel(1), Arc::<Notify>::default());
        let polling = poll(mirrors, requests, routes_changed.clone());
        listeners.spawn(async { match polling.await {} });
        Ok(Self {
            options,
            names,
            sides,
            port,
            ipv6_port,
            syn_warning,
            refreshes,
            routes_changed,
            listeners,
            connections,
            _cut: cut.drop_guard(),
        })
    }

    /// Applies a workload. The caller must then apply the redirects. `own_ports` are those of the developer's program.
    pub(super) async fn update(
        &self,
        workload: &Workload,
        services: &[LocalService],
        own_ports: &[u16],
    ) -> (Redirects, RoutingInfo) {
        let mut rules = Rules::new(&self.options, workload, &host_routes::read(), own_ports);
        let outer = self.sides.outer_address(Ipv4Addr::UNSPECIFIED.into()).await;
        rules.lacks_ipv4 = outer.is_err();
        let wanted = variables::own_port(&workload.variables);
        self.sides
            .keep_free(own_ports.iter().copied().chain(wanted));
        let own_address = |service: &WorkloadService| {
            let local = services.iter().find(|local| local.name == service.name)?;
            Some((rules.udp_address(service)?, local.local))
        };
        let udp_addresses: Vec<_> = workload
            .udp_services
            .iter()
            .filter_map(own_address)
            .collect();
        let sidecars = udp_addresses
            .iter()
            .filter(|(own, _)| own.ip().is_loopback());
        self.sides
            .add_udp_sidecars(sidecars.map(|(own, _)| own.port()));
        let redirects = Redirects {
            udp_addresses,
            services: services.into(),
            networks: rules
                .networks
                .iter()
                .map(|(network, is_remote)| (network.network(), network.prefix_len(), *is_remote))
                .collect(),
            sidecar_ports: rules.sidecar_ports.clone(),
            port: self.port,
            ipv6_port: self.ipv6_port,
            holds_syns: self.syn_warning.is_none(),
        };
        let info = rules.describe();
        self.sides.add_sidecars(&rules.sidecar_ports);
        self.names
            .lock()
            .update(rules, &workload.services, services);
        self.refresh().await;
        (redirects, info)
    }

    /// Applies the name settings of a pod after [`Self::update`]. Returns lines for the hosts file.
    pub(super) fn set_pod_names(&self, workload: &Workload) -> String {
        self.names.lock().set_pod(workload)
    }

    /// Returns a test of whether an address leads to the agent.
    pub(super) fn remote_addresses(&self) -> impl Fn(std::net::IpAddr) -> bool + use<> {
        let rules = Rules::new(
            &self.options,
            &Workload::default(),
            &host_routes::read(),
            &[],
        );
        move |address| rules.is_remote(address)
    }

    /// Reports that the redirects of the last update are in effect.
    pub(super) fn applied(&self, info: &RoutingInfo) {
        self.sides.set_sidecars(&info.sidecar_ports);
        self.names.lock().applied();
    }

    /// Completes when all ports that are open now can be reached from the other side.
    pub(super) async fn refresh(&self) {
        let (done, is_done) = oneshot::channel();
        // The poller drops `done` when it has finished.
        let _ = self.refreshes.send(done).await;
        let _ = is_done.await;
    }

    /// Completes when the host's routes have changed, so that an update is due.
    pub(super) async fn routes_changed(&self) {
        self.routes_changed.notified().await;
    }

    /// Closes the listeners, and waits at most `grace` for open connections.
    pub(super) async fn shutdown(mut self, grace: Duration) {
        // The kernel may hold the last connection of a command, which the listener has not accepted yet.
        tokio::task::yield_now().await;
        self.listeners.shutdown(Duration::ZERO).await;
        let _ = tokio::time::timeout(grace, self.connections.join()).await;
    }
}

async fn hold_syns(sides: &Sides, namespaces: &mut Namespaces, has_ipv6: bool) -> Result<HeldSyns> {
    let syns = HeldSyns::open(&sides.directory, has_ipv6).await?;
    namespaces.prepare_syn_rules(has_ipv6).await?;
    Ok(syns)
}

async fn poll(
    mut mirrors: Mirrors,
    mut requests: mpsc::Receiver<oneshot::Sender<()>>,
    routes_changed: Arc<Notify>,
) -> Infallible {
    let mut routes = RouteWatcher::new();
    loop {
        let request = tokio::select! {
            Some(request) = requests.recv() => Some(request),
            () = tokio::time::sleep(POLL_INTERVAL) => None,
        };
        mirrors.refresh().await;
        drop(request);
        if routes.has_changed() {
            routes_changed.notify_one();
        }
    }
}
