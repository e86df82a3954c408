//! The ingresses of a running proxy, which follow its config.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};

use mesh_config::{IngressConfig, ListenRange, PortSpec, ProxySpec, Site};
use mesh_io::live::Live;
use mesh_io::net::BoxFuture;
use mesh_io::tasks::Tasks;
use mesh_io::throttle::Throttle;
use mesh_proto::IpProtocol;
use mesh_proto::actor::Actor;
use mesh_proto::principal::Principal;
use mesh_proto::site::SiteTable;
use parking_lot::Mutex;
use prometheus::IntGauge;
use rustls::ClientConfig;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::bandwidth::BandwidthLimit;
use super::capacity::Capacity;
use super::ports::{BindError, Binding, BoundPorts, VacatedPorts};
use super::tls_context::ServerContext;
use super::visitors::Visitors;
use super::{
    Ingress, IngressContext, IngressError, IngressSettings, ServeConnection, https, open_files,
    proxy_protocol, serve, tls, udp,
};
use crate::context::lifecycle::Phase;
use crate::context::metrics::outcomes::OutcomeCounters;
use crate::edge::Edge;
use crate::listen::websocket::port::may_conflict;

/// The number of ingresses that report the expiry of their certificate even if an earlier one has the same. Each
/// series becomes a problem and an alert.
const REPEATED_EXPIRIES_MAX: usize = 256;

/// The ingresses of a proxy, and their tasks.
#[derive(Debug)]
pub(crate) struct Ingresses {
    context: Arc<IngressContext>,
    edge: Arc<dyn Edge>,
    runtime: Handle,
    /// One task for each ingress. Removed ingresses keep theirs until their connections have ended.
    pub(crate) tasks: Tasks,
    /// In the order of the config.
    running: Vec<Arc<Ingress>>,
    /// The bound addresses of `running`.
    pub(crate) addresses: Arc<Live<Vec<ListenRange>>>,
    /// The running ingresses of the kinds `tcp` and `udp`.
    pub(crate) ports: Arc<Live<Vec<RunningPort>>>,
}

/// A `tcp` or `udp` ingress.
#[derive(Debug)]
pub(crate) struct RunningPort {
    pub(crate) label: String,
    pub(crate) spec: PortSpec,
    pub(crate) outcomes: Arc<OutcomeCounters>,
}

impl Ingresses {
    /// Creates an empty set. Ingresses will be served on `runtime`.
    pub(crate) fn new(context: IngressContext, edge: Arc<dyn Edge>, runtime: Handle) -> Self {
        let context = Arc::new(context);
        context
            .router
            .opener
            .room
            .set(Arc::<IngressContext>::downgrade(&context));
        Self {
            context,
            edge,
            addresses: Arc::new(Live::new(Vec::new())),
            ports: Arc::new(Live::new(Vec::new())),
            runtime,
            tasks: Tasks::new("ingress"),
            running: Vec::new(),
        }
    }

    /// Prepares the ingresses of `config`, and binds the new listeners. A running ingress stays if the config has one
    /// with its ports that speaks the same protocol.
    ///
    /// # Errors
    /// Returns [`IngressError`] if an ingress cannot start. The running ingresses are then unchanged.
    pub(crate) fn prepare(&self, config: &ProxySpec) -> Result<PreparedIngresses, IngressError> {
        let _entered = self.runtime.enter();
        // Several ingresses can have the port 0.
        let mut running: BTreeMap<ListenRange, VecDeque<_>> = BTreeMap::new();
        for ingress in &self.running {
            let listen = ingress.settings().config.range();
            running.entry(listen).or_default().push_back(ingress);
        }
        let ingresses = &config.ingresses;
        let same: Vec<_> = ingresses
            .iter()
            .map(|ingress| {
                let same_ports = running.get_mut(&ingress.range())?;
                let position = same_ports.iter().position(|old| {
                    let old = &old.settings().config;
                    old.speaks_like(ingress) && old.socket_ip == ingress.socket_ip
                })?;
                same_ports.remove(position)
            })
            .collect();
        // Declared before `prepared`, so that an error drops the new sockets first.
        let vacated = RefCell::new(VacatedPorts::new(
            self.context.clone(),
            self.runtime.clone(),
        ));
        let mut vacates_node_port = false;
        for removed in running.into_values().flatten() {
            vacated.borrow_mut().add(&removed.ports);
            vacates_node_port |= removed.has_node_port;
        }
        let port_count = ingresses.iter().map(|it| usize::from(it.port_count)).sum();
        let clock = &self.context.env.clock;
        let server_tls = ServerContext::new(ingresses, &config.sites, &config.common, clock)?;
        let mut at_edge = self.edge.preparer();
        let mut prepared = Vec::new();
        for (index, (ingress, same)) in ingresses.iter().zip(same).enumerate() {
            // A reload keeps the previous value of `state_dir`, and the settings of a program are not validated.
            let lacks_sharing = !config.peers.is_empty() && !config.share_acme_keys;
            if ingress.acme.is_some() && (config.state_dir.is_none() || lacks_sharing) {
                let why = match lacks_sharing {
                    true => {
                        "ACME with proxy.peers needs proxy.share_acme_keys: set it on each proxy"
                    }
                    false => "ACME needs a proxy that was started with proxy.state_dir: restart it",
                };
                return Err(IngressError::Tls {
                    address: ingress.listen,
                    why: why.into(),
                });
            }
            let entry = ConfigEntry {
                context: &self.context,
                server_tls: server_tls.as_ref(),
                index,
                port_count,
                config: ingress,
                sites: &config.sites,
                running: same,
                vacated: &vacated,
                vacates_node_port,
            };
            prepared.push(super::prepare(&entry, &mut at_edge)?);
        }
        Ok(PreparedIngresses {
            ingresses: prepared,
            vacated: Some(vacated.into_inner()),
        })
    }

    /// Replaces the ingresses with those that were prepared for `config`. Removed ones accept no further
    /// connections. This is the last step of a reload, after which all open streams check their rights.
    pub(crate) fn replace(&mut self, prepared: PreparedIngresses, config: &ProxySpec) {
        let PreparedIngresses {
            ingresses: prepared,
            vacated,
        } = prepared;
        if let Some(vacated) = vacated {
            vacated.release();
        }
        let env = &self.context.env;
        let staying: BTreeSet<_> = prepared
            .iter()
            .map(|new| Arc::as_ptr(&new.ingress))
            .collect();
        let stays = |old| staying.contains(&Arc::as_ptr(old));
        self.tasks.reap_ended();
        for ingress in self.running.iter().filter(|ingress| !stays(ingress)) {
            ingress.removed.cancel();
            env.metrics.remove_ingress(ingress.name);
            env.node_metrics
                .forget_certificate(&certificate(ingress.name));
        }
        env.metrics.set_sites(config.sites.iter());
        env.metrics.traffic.configure(
            config.sites.iter().map(|site| site.label.clone()),
            prepared.iter().map(|new| new.ingress.name),
        );
        self.running.clear();
        let mut reported = BTreeSet::new();
        for PreparedIngress { ingress, action } in prepared {
            match action {
                Action::Update(settings) => {
                    ingress.bandwidth.set(settings.config.bytes_per_second);
                    env.metrics
                        .ingress(ingress.name, settings.config.connections_max);
                    ingress.settings.replace(*settings);
                }
                Action::Start(serve) => {
                    let connections_max = ingress.settings().config.connections_max;
                    let connections = env.metrics.ingress(ingress.name, connections_max);
                    self.tasks.spawn_on(serve(connections), &self.runtime);
                }
                Action::KeepClosed => {}
            }
            let name = certificate(ingress.name);
            let certificates = &ingress.settings().config.certificates;
            let earliest = certificates
                .iter()
                .min_by_key(|certificate| certificate.lifetime.warning_start());
            let earliest = earliest.filter(|certificate| {
                let is_new =
                    reported.insert(certificate.tls.chain.first().map(|leaf| leaf.to_vec()));
                is_new || self.running.len() < REPEATED_EXPIRIES_MAX
            });
            match earliest {
                Some(certificate) => env
                    .node_metrics
                    .set_cert_lifetime(&name, certificate.lifetime),
                None => env.node_metrics.forget_certificate(&name),
            }
            self.running.push(ingress);
        }
        https::link(&self.running, &config.ingresses);
        let accepts_nodes = self.running.iter().any(|ingress| ingress.accepts_nodes());
        self.context
            .websocket
            .port
            .ingresses_replaced(accepts_nodes);
        let settings: Vec<_> = self.running.iter().map(|it| it.settings()).collect();
        let configs = settings.iter().map(|settings| &settings.config);
        let configs = configs.zip(self.running.iter().map(|it| &it.anonymous));
        self.edge.configure(&configs.collect::<Vec<_>>(), config);
        let addresses = self.running.iter().map(|ingress| ingress.name).collect();
        self.addresses.replace(addresses);
        let ports = self.running.iter().filter_map(|ingress| ingress.as_port());
        self.ports.replace(ports.collect());
        let running = self.running.iter().map(Arc::downgrade).collect();
        self.context.running.replace(running);
    }
}

/// The ingresses of a new config. Dropping them leaves the running ones as they were.
#[derive(Default)]
pub(crate) struct PreparedIngresses {
    ingresses: Vec<PreparedIngress>,
    /// Declared last, so that the new sockets are closed when it opens the previous ones again.
    vacated: Option<VacatedPorts>,
}

impl PreparedIngresses {
    pub(crate) fn accept_nodes(&self) -> bool {
        self.ingresses.iter().any(|new| new.ingress.accepts_nodes())
    }
}

/// An ingress of a new config. Applying it cannot fail.
pub struct PreparedIngress {
    ingress: Arc<Ingress>,
    action: Action,
}

enum Action {
    /// Replaces the settings of a running ingress.
    Update(Box<IngressSettings>),
    /// Creates the task of a new ingress from the gauge of its connections.
    Start(Box<dyn FnOnce(IntGauge) -> BoxFuture<'static, ()> + Send>),
    /// The proxy drains, and its next process may have bound the ports. The new ingress only supplies the rules for the
    /// open connections at its address.
    KeepClosed,
}

/// One `[[ingress]]` of a new config.
pub struct ConfigEntry<'a> {
    context: &'a Arc<IngressContext>,
    server_tls: Option<&'a Arc<ServerContext>>,
    index: usize,
    /// The number of ports of all ingresses in the config.
    port_count: usize,
    pub config: &'a IngressConfig,
    sites: &'a Arc<SiteTable<Site>>,
    /// The running ingress with the same ports and protocol.
    running: Option<&'a Arc<Ingress>>,
    /// The ports of the running ingresses that the config no longer has.
    vacated: &'a RefCell<VacatedPorts>,
    /// Whether one of those has the port for the WebSockets of nodes.
    vacates_node_port: bool,
}

impl ConfigEntry<'_> {
    /// Loads the TLS settings. For a new ingress, also binds the TCP listeners, and calls `create` for their server.
    /// `create` must start nothing, because another ingress of the config may still fail.
    ///
    /// `target_tls` becomes a part of the settings, so that a reload replaces both at once.
    pub fn prepare<S: ServeConnection>(
        &self,
        target_tls: Option<Arc<ClientConfig>>,
        create: impl FnOnce(Arc<Ingress>) -> S,
    ) -> Result<PreparedIngress, IngressError> {
        let start = |listeners, ingress: Arc<Ingress>| {
            let server = Arc::new(create(ingress.clone()));
            Action::Start(Box::new(|connections| {
                Box::pin(serve(listeners, ingress, server, connections))
            }))
        };
        self.prepare_with(S::ALPN, target_tls, VacatedPorts::bind_tcp, start)
    }

    /// Like [`Self::prepare`], for the kind `udp`.
    pub(super) fn prepare_udp(&self) -> Result<PreparedIngress, IngressError> {
        self.prepare_with(&[], None, VacatedPorts::bind_udp, |sockets, ingress| {
            Action::Start(Box::new(|flows| {
                Box::pin(udp::serve(sockets, ingress, flows))
            }))
        })
    }

    fn prepare_with<P>(
        &self,
        alpn: &'static [&'static [u8]],
        target_tls: Option<Arc<ClientConfig>>,
        bind: impl FnOnce(&mut VacatedPorts, ListenRange) -> Result<Binding<P>, BindError>,
        start: impl FnOnce(P, Arc<Ingress>) -> Action,
    ) -> Result<PreparedIngress, IngressError> {
        let address = self.config.listen;
        let previous = self.running.map(|running| running.settings.now());
        // A resumed handshake would not show a new certificate.
        let previous = previous.filter(|it| {
            let old = it.config.certificates.iter().map(|it| &it.tls);
            old.eq(self.config.certificates.iter().map(|it| &it.tls))
        });
        let previous = previous.as_ref().and_then(|it| it.tls.as_ref());
        let tls = self
            .server_tls
            .filter(|_| self.config.has_tls())
            .map(|shared| tls::Acceptor::new(self.config, alpn, shared, self.context, previous))
            .transpose();
        let mut sites = self.sites.iter().take_while(|_| self.config.serves_sites());
        let settings = IngressSettings {
            login_url: sites.find_map(|site| site.login_url.clone()),
            fronts: self.config.fronts(),
            config: self.config.clone(),
            sites: self.sites.clone(),
            tls: tls.map_err(|why| IngressError::Tls { address, why })?,
            target_tls,
        };
        if let Some(running) = self.running {
            return Ok(PreparedIngress {
                ingress: running.clone(),
                action: Action::Update(Box::new(settings)),
            });
        }
        if self.context.lifecycle.phase() == Phase::Draining {
            return Ok(PreparedIngress {
                ingress: self.create(settings, self.config.bound_range(), BoundPorts::default()),
                action: Action::KeepClosed,
            });
        }
        let bind_error = |(address, error)| IngressError::Bind {
            index: self.index,
            address,
            error,
        };
        open_files::check(self.port_count).map_err(|error| bind_error((address, error)))?;
        let Binding {
            range,
            ports,
            sockets,
        } = bind(&mut self.vacated.borrow_mut(), self.config.bound_range()).map_err(bind_error)?;
        let ingress = self.create(settings, range, ports);
        let action = start(sockets, ingress.clone());
        Ok(PreparedIngress { ingress, action })
    }

    fn create(
        &self,
        settings: IngressSettings,
        bound: ListenRange,
        ports: BoundPorts,
    ) -> Arc<Ingress> {
        let mut name = bound;
        name.first.set_ip(self.config.listen.ip());
        // The address for nodes changes only with a restart, so they follow an ingress whose address changes earlier.
        let has_node_port = self.context.websocket.port.address.is_some_and(|address| {
            name.protocol == IpProtocol::Tcp
                && ([name.first, bound.first].contains(&address)
                    || (self.vacates_node_port && may_conflict(address, name.first)))
        });
        let ingress = Arc::new(Ingress {
            context: self.context.clone(),
            settings: Live::new(settings),
            address: bound.first,
            name,
            ports,
            has_node_port,
            anonymous: Actor::from(Principal::Ingress(name.to_string()))
                .choosing_target(self.config.is_gateway()),
            https: Live::new(Weak::new()),
            removed: CancellationToken::new(),
            bandwidth: BandwidthLimit::default(),
            capacity: Capacity::default(),
            visitors: Visitors::new(),
            outcomes: Arc::default(),
            header_warnings: Mutex::new(Throttle::every(proxy_protocol::WARNING_INTERVAL)),
        });
        ingress.bandwidth.set(self.config.bytes_per_second);
        ingress
    }
}

/// The name of an ingress's certificate in the metrics.
fn certificate(ingress: ListenRange) -> String {
    format!("ingress:{ingress}")
}
