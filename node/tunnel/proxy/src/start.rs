//! Starts a proxy from a config.
//!
//! | file | contents |
//! |---|---|
//! | `tasks.rs` | spawns the tasks |
//! | `reload.rs` | applies a new config, also during a drain |
//! | `follow.rs` | applies the snapshots of a follower's source |
//! | `renewal.rs` | renews the proxy's certificate, and runs the signer of an embedding program |
//! | `epoch.rs` | stores the epoch |

mod epoch;
mod follow;
pub(crate) mod reload;
mod renewal;
mod tasks;

use std::net::SocketAddr;
use std::sync::Arc;

use mesh_config::{ProxyConfig, ProxySpec};
use mesh_io::changes::Changes;
use mesh_io::clock::WallClock;
use mesh_io::live::Live;
use mesh_io::net::Network;
use mesh_io::tasks::Tasks;
use mesh_link::denied;
use mesh_link::flow::NodePorts;
use mesh_link::hooks::{Authorizations, Hooks, Rounds};
use mesh_link::observe::metrics::{MetricsError, NodeMetrics, shards};
use mesh_link::quic::endpoint::EndpointError;
use mesh_link::quic::state_dir::{StateDir, StateError};
use mesh_link::renewal::LocalSigner;
use mesh_link::targets::AttemptLimits;
use mesh_proto::wire::{Profile, ProfileError};
use mesh_quic::keys::EndpointKeys;
use mesh_quic::random::Random;
use mesh_store::{Store, StoreError};
use parking_lot::Mutex;
use prometheus::Registry;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::clients::administer::AdminApi;
use crate::clients::users::UserServer;
use crate::context::environment::Environment;
use crate::context::lifecycle::Lifecycle;
use crate::context::metrics::ProxyMetrics;
use crate::context::settings::ProxySettings;
use crate::directory::AgentDirectory;
use crate::directory::absent::AbsentAgents;
use crate::directory::absent::file::AgentsFile;
use crate::directory::agent_connection::AgentConnections;
use crate::directory::members::SharedMembership;
use crate::directory::peer_links::PeerLinks;
use crate::edge::{ClusterView, CreateEdge, EdgeContext, EdgeDialer};
use crate::health::isolation::IsolationMonitor;
use crate::ingress::visitors::Visitors;
use crate::ingress::{self, IngressContext, Ingresses, PreparedIngresses, Shards};
use crate::listen::admission::Admission;
use crate::listen::websocket::WebSocketServer;
use crate::listen::{listen, server_config};
use crate::log_target;
use crate::node::{ProxyNode, ProxyTasks};
use crate::peers::commands::Commands;
use crate::peers::history::History;
use crate::peers::reads::PeerReader;
use crate::peers::snapshots::{self, Snapshots};
use crate::report::{DiscoveryError, ProxyReporter};
use crate::router::Router;
use crate::tunnels::{Resources, Tunnels};

/// A proxy could not start. Nothing keeps running.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The QUIC endpoint could not be created.
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    /// The state directory could not be used.
    #[error("{0}; {remedy}", remedy = .0.remedy())]
    State(#[from] StateError),
    /// An ingress could not listen.
    #[error(transparent)]
    Ingress(#[from] ingress::IngressError),
    /// The profile of the proxy is too large for gossip.
    #[error("quic.advertise and quic.peer_advertise are more than gossip can carry: {0}")]
    Profile(#[from] ProfileError),
    /// The store of tunnel resources could not be opened.
    #[error("store.url: {0}")]
    Store(#[from] StoreError),
    /// The metrics could not be registered.
    #[error("cannot register metrics: {0}; does the registry hold another node's?")]
    Metrics(#[from] MetricsError),
}

/// The parts from which a proxy is created, besides its config. `mesh-app` creates this from the public `Parts`,
/// which documents the fields, and adds the edge and the signer.
#[derive(Debug)]
pub struct ProxyAssembly {
    pub network: Arc<dyn Network>,
    pub registry: Registry,
    pub random: Random,
    pub clock: WallClock,
    pub hooks: Hooks,
    pub store: Option<Arc<dyn Store>>,
    pub shards: Vec<Handle>,
    pub edge: CreateEdge,
    /// Set if the embedding program holds the key of the authority.
    pub signer: Option<Arc<dyn LocalSigner>>,
}

impl ProxyNode {
    pub(crate) async fn start(
        mut config: ProxySpec,
        parts: ProxyAssembly,
    ) -> Result<Self, StartError> {
        let mut rng = parts.random.generator();
        let mut state_dir = match &config.state_dir {
            Some(path) => Some(StateDir::open(path, &mut rng)?),
            None => epoch::open_default(&config, &mut rng),
        };
        let state_path = state_dir.as_ref().map(|dir| dir.path().to_owned());
        let stored = state_dir.as_ref().and_then(StateDir::last_epoch);
        let epoch = mesh_proto::epoch::at_start(stored, parts.clock.unix_seconds());
        let state_problem = Arc::new(Live::new(None));
        if let Some(state_dir) = &mut state_dir {
            epoch::store(state_dir, epoch, &state_problem);
        }
        let keys = match &state_dir {
            Some(state_dir) => state_dir.keys().clone(),
            None => EndpointKeys::random(&mut rng),
        };

        let saved = snapshots::open_saved(&mut config, parts.clock.unix_time());
        let env = Arc::new(environment(&config, &parts)?);
        let resources = resources(&config, &parts).await?;
        let settings = ProxySettings::new(config, env.clock.clone(), env.node_metrics.clone());
        let denial_file = settings
            .denials_dir()
            .map(|dir| dir.join(denied::FILE_NAME));
        settings.denials.load(denial_file.as_deref());
        let config = settings.config();
        // A source dials its followers, so it waits for them as for the proxies of `proxy.peers`.
        let has_followers = config.serve_config.is_some()
            && saved
                .as_ref()
                .is_some_and(|saved| !saved.followers.is_empty());
        // Former peers may dial a proxy that names none, and have denials that it has missed.
        let history = Arc::new(History::open(state_path.as_deref()));
        let waits_for_peers =
            !config.peers.is_empty() || has_followers || !history.peers().is_empty();
        if !waits_for_peers {
            settings.has_peer_denials.cancel();
        }
        let lifecycle = Arc::new(Lifecycle::new(!waits_for_peers));
        let connections = AgentConnections::new(env.metrics.clone(), env.node_metrics.clone());
        let absent = AbsentAgents::new(config.expected_agents.clone(), env.clock.clone());
        let directory = Arc::new(AgentDirectory::new(connections, epoch, absent));
        let agents_file = state_path
            .as_ref()
            .map(|dir| AgentsFile::open(dir, settings.name.clone(), directory.clone()));
        let seed = u64::from_be_bytes(env.random.bytes());
        let membership = Arc::new(SharedMembership::new(profile(&config, epoch), seed)?);
        let connected_peers = env.metrics.mesh.connected_peers.clone();
        let links = Arc::new(PeerLinks::new(settings.name.clone(), connected_peers));
        let snapshots = Snapshots::new(
            saved,
            env.clone(),
            settings.clone(),
            lifecycle.clone(),
            links.clone(),
            history.clone(),
        );
        let router = Arc::new(Router::new(
            env.clone(),
            settings.clone(),
            lifecycle.clone(),
            directory.clone(),
            membership.clone(),
            links.clone(),
        ));

        let server = server_config(
            &env.endpoint_parts(&config.common, &keys),
            &settings,
            &directory,
        )?;
        let (quic_addr, endpoints) = listen(&env, &settings, &keys, &server, &parts.shards)?;
        membership.update_own(|own| {
            own.addresses = advertised(&config.common.quic.advertise, quic_addr);
        })?;
        let first = parts
            .shards
            .first()
            .cloned()
            .unwrap_or_else(Handle::current);
        let admission = Arc::new(Admission::new(
            &config.common.quic,
            config.has_default_identity_limit,
        ));
        let (websocket, from_ingress) = WebSocketServer::new(
            env.clone(),
            settings.clone(),
            lifecycle.clone(),
            admission.clone(),
            &server,
            quic_addr,
        )?;
        let dialer = EdgeDialer(router.clone());
        let edge = (parts.edge)(EdgeContext {
            env: env.clone(),
            settings: settings.clone(),
            lifecycle: lifecycle.clone(),
            cluster: ClusterView {
                env: env.clone(),
                directory: directory.clone(),
                links: links.clone(),
            },
            dialer: dialer.clone(),
        });
        let context = IngressContext {
            running: Live::new(Vec::new()),
            forwarded: Visitors::new(),
            udp_ports: NodePorts::new(env.node_metrics.flows.clone()),
            certificates: edge.certificates(),
            dialer,
            websocket: websocket.clone(),
            env: env.clone(),
            settings: settings.clone(),
            lifecycle: lifecycle.clone(),
            router: router.clone(),
            shards: Arc::new(Shards::new(if parts.shards.is_empty() {
                vec![first.clone()]
            } else {
                parts.shards.clone()
            })),
        };
        let mut ingresses = Ingresses::new(context, edge.clone(), first.clone());
        // All ingresses are bound before any is served, so that a port in use leaves nothing running.
        let (prepared, config) = match ingresses.prepare(&config) {
            Err(error) if config.follow.is_some() && snapshots.copy().is_some() => {
                snapshots.reject_saved(error.to_string());
                let mut without_ingresses = ProxySpec::clone(&config);
                without_ingresses.base.ingresses.clear();
                settings.replace(None, without_ingresses);
                (PreparedIngresses::default(), settings.config())
            }
            prepared => (prepared?, config),
        };
        // All listeners and tasks except the acceptors run on the first shard.
        let _entered = first.enter();
        if !prepared.accept_nodes() {
            websocket.bind()?;
        }
        ingresses.replace(prepared, &config);

        let isolation = IsolationMonitor {
            settings: settings.clone(),
            membership: membership.clone(),
            links: links.clone(),
            history: history.clone(),
            connections: directory.connections.clone(),
            is_isolated: watch::Sender::new(true),
        };
        let users = Arc::default();
        let mut proxy = Self {
            commands: Arc::new(Commands {
                env: env.clone(),
                settings: settings.clone(),
                lifecycle: lifecycle.clone(),
                directory: directory.clone(),
                membership: membership.clone(),
                links: links.clone(),
            }),
            users: Arc::new(UserServer {
                settings: settings.clone(),
                lifecycle: lifecycle.clone(),
                router: router.clone(),
                node_metrics: env.node_metrics.clone(),
                admin_api: AdminApi::new(),
                clock: env.clock.clone(),
                is_isolated: isolation.is_isolated.subscribe(),
                connections: Arc::clone(&users),
            }),
            reporter: ProxyReporter {
                env: env.clone(),
                settings: settings.clone(),
                lifecycle: lifecycle.clone(),
                directory: directory.clone(),
                membership: membership.clone(),
                links: links.clone(),
                router: router.clone(),
                state_problem: state_problem.clone(),
                users,
                peer_reader: Arc::new(PeerReader::new(
                    env.clone(),
                    settings.clone(),
                    membership.clone(),
                    links.clone(),
                    history.clone(),
                )),
                comparison: Arc::default(),
                history,
                snapshots: Arc::new(snapshots),
                imbalance: Arc::new(Live::new(None)),
                sites: Arc::new(Live::new(Vec::new())),
                ports: Arc::new(Live::new(Vec::new())),
                discovery_state: Arc::new(Live::new(Err(DiscoveryError::Starting))),
                has_agents_file: agents_file.as_ref().is_some_and(|file| file.was_read),
                tunnels: resources,
                certificates: edge.certificates(),
                edge,
                ingress_addrs: ingresses.addresses.clone(),
            },
            env,
            settings,
            lifecycle,
            directory,
            membership,
            router,
            quic_addr,
            keys,
            ingresses: Arc::new(ingresses.into()),
            drain: Mutex::default(),
            agents_file,
            endpoints: Arc::new(endpoints.into()),
            websocket: websocket.clone(),
            tunnels: Arc::new(Tunnels::new()),
            tasks: Mutex::new(None),
        };
        let mut tasks = ProxyTasks {
            connections: Tasks::new("quic listener"),
            background: Tasks::new("background work of a proxy"),
            tunnels: Tasks::new("tunnels"),
        };
        // Before the acceptors, so that no renewal can arrive earlier.
        if let Some(signer) = &parts.signer {
            proxy.spawn_signer(&mut tasks.background, signer.clone());
        }
        let acceptor =
            proxy.spawn_acceptors(&mut tasks.connections, &links, admission, &parts.shards);
        let peers = acceptor.peers.clone();
        tasks
            .connections
            .spawn(websocket.run(acceptor, from_ingress, parts.shards.clone()));
        proxy.spawn_monitors(&mut tasks.background, links.clone(), isolation, state_path);
        proxy.spawn_agent_records(&mut tasks.background);
        proxy.spawn_snapshots(&mut tasks.background, links);
        proxy.spawn_tunnels(&mut tasks, &parts.shards)?;
        proxy.spawn_mesh(&mut tasks.background, peers);
        proxy.spawn_edge(&mut tasks.background);
        proxy.spawn_renewal(&mut tasks.background);
        proxy.spawn_program_tasks(&mut tasks.background);
        if let Some(state_dir) = state_dir {
            let starts = proxy.membership.starts();
            let cut = proxy.lifecycle.cut.clone();
            let store = epoch::store_changes(state_dir, starts, state_problem, cut);
            tasks.background.spawn(store);
        }
        *proxy.tasks.get_mut() = Some(tasks);
        tracing::info!(
            target: log_target::PROXY,
            proxy = %proxy.settings.name, cluster = %proxy.settings.cluster,
            group = %config.group, generation = %config.generation, epoch,
            quic = %quic_addr, shards = parts.shards.len(), "proxy started"
        );
        Ok(proxy)
    }
}

/// Registers the metrics, and combines them with the other `parts`.
fn environment(config: &ProxyConfig, parts: &ProxyAssembly) -> Result<Environment, MetricsError> {
    let node_metrics = NodeMetrics::new(&parts.registry)?;
    node_metrics.identify(&parts.registry, &config.common.credentials)?;
    shards::register(&parts.registry, &parts.shards)?;
    Ok(Environment {
        network: parts.network.clone(),
        clock: parts.clock.clone(),
        random: parts.random.clone(),
        attempts: AttemptLimits::default(),
        hooks: parts.hooks.clone(),
        authorizations: Authorizations::new(&parts.hooks),
        rounds: Rounds::default(),
        admission_changes: Changes::default(),
        metrics: Arc::new(ProxyMetrics::new(&parts.registry, &config.common.quic)?),
        node_metrics,
    })
}

/// The first profile of this proxy. Its addresses follow when the endpoints are bound.
fn profile(config: &ProxyConfig, epoch: u64) -> Profile {
    Profile {
        name: config.common.name.clone(),
        epoch,
        revision: 0,
        group: config.group.clone(),
        generation: config.generation,
        addresses: Vec::new(),
        peer_addresses: config.common.quic.peer_advertise.iter().cloned().collect(),
        draining: false,
        ext: Vec::new(),
    }
}

/// Opens the store of tunnel resources, if one is configured.
async fn resources(
    config: &ProxyConfig,
    parts: &ProxyAssembly,
) -> Result<Option<Arc<Resources>>, StartError> {
    let (store, store_name) = match (&parts.store, &config.store) {
        (Some(store), _) => (store.clone(), None),
        (None, Some(url)) => {
            let store = mesh_store::open(url, parts.clock.for_store()).await?;
            (store, Some(url.to_string()))
        }
        (None, None) => return Ok(None),
    };
    let resources = Resources::new(
        store,
        store_name,
        config.common.cluster.clone(),
        parts.clock.clone(),
        &parts.registry,
    )?;
    Ok(Some(resources))
}

/// The addresses that this proxy advertises to agents: the configured ones, or the bound address if it is not a
/// wildcard.
pub(super) fn advertised(configured: &[String], bound: SocketAddr) -> Vec<String> {
    if configured.is_empty() && !bound.ip().is_unspecified() {
        return vec![bound.to_string()];
    }
    configured.to_vec()
}
