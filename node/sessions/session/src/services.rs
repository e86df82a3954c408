//! Gives each service of a workload an address, names, and a local listener that forwards to it.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use mesh_api::workload::{Workload, WorkloadService, is_host_name};
use mesh_io::net::Listener as _;
use mesh_proto::name::ServiceName;
use mesh_proto::target::Target;
use mesh_user::Request;
use mesh_user::forward::{ConnectionRelay, Forwarder};
use mesh_user::spec::Local;
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;

use super::hosts::{ORIGIN_COMMENT, OtherEntries};
use super::inspect::{Outgoing, OutgoingContext};
use super::isolation::Mode;
use super::listener::OwnerListener;
use super::network::Sides;
use super::udp_ports::UdpPorts;

/// The most connections to one service at one time.
const CONNECTIONS_MAX: usize = 1024;

/// A service, as the commands of a session reach it. A UDP service has a further entry for the address of each TCP
/// service with which it shares a name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalService {
    pub name: ServiceName,
    /// The address that its names resolve to, with its usual port.
    pub address: SocketAddr,
    /// The listener, which the developer's programs outside the session can use too, unless it is of UDP.
    pub local: SocketAddr,
    pub names: Vec<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_udp: bool,
}

/// The services of a session.
pub(super) struct LocalServices {
    context: OutgoingContext,
    mode: Mode,
    pub(super) reserved_ports: Vec<u16>,
    /// Notified when a listener has rejected a connection.
    pub(super) rejected: Arc<Notify>,
    /// An address is never given to another service, because programs cache it.
    addresses: BTreeMap<ServiceName, Ipv4Addr>,
    /// The listener and its forwarder for each service and port.
    forwarders: BTreeMap<(ServiceName, u16), (SocketAddr, Forwarder)>,
    udp_ports: UdpPorts,
}

impl LocalServices {
    pub(super) fn new(
        context: OutgoingContext,
        mode: Mode,
        sides: Sides,
        reserved_ports: Vec<u16>,
    ) -> Self {
        let rejected = Arc::<Notify>::default();
        Self {
            udp_ports: UdpPorts::new(context.clone(), mode, sides, rejected.clone()),
            context,
            mode,
            reserved_ports,
            rejected,
            addresses: BTreeMap::new(),
            forwarders: BTreeMap::new(),
        }
    }

    /// Opens and closes listeners to match a workload. Returns the services, and warnings.
    pub(super) async fn update(
        &mut self,
        workload: &Workload,
        hosts: OtherEntries,
    ) -> Result<(Vec<LocalService>, Vec<String>)> {
        let OtherEntries {
            mut in_use,
            of_other_origins,
        } = hosts;
        let is_listed =
            |service: &&WorkloadService| !(service.prefers_dns && self.mode == Mode::Namespace);
        let wanted: Vec<_> = workload.services.iter().filter(is_listed).collect();
        let all = wanted.iter().copied().chain(&workload.udp_services);
        let mut names = all.flat_map(|service| &service.names);
        if let Some(name) = names.find(|name| of_other_origins.contains(*name)) {
            bail!(
                "the name {name} leads into a session with another agent or identity: close or leave that one first"
            );
        }
        let keys: BTreeSet<_> = wanted
            .iter()
            .map(|service| (service.name.clone(), service.port))
            .collect();
        self.forwarders.retain(|key, _| keys.contains(key));
        let taken: BTreeSet<Ipv4Addr> = in_use
            .iter()
            .filter_map(|word| word.parse().ok())
            .chain(self.addresses.values().copied())
            .collect();
        let mut free = addresses().filter(|address| !taken.contains(address));
        let (mut services, mut warnings) = (Vec::new(), Vec::new());
        for service in wanted {
            let name = service.name.clone();
            let (address, local) = match self.listen(service, &mut free) {
                Ok(addresses) => addresses,
                Err(error) => {
                    warnings.push(format!(
                        "service {name} has no name in this session: {error:#}"
                    ));
                    continue;
                }
            };
            let names = claim(&name, host_names(service), &mut in_use, &mut warnings);
            services.push(LocalService {
                name,
                address,
                local,
                names,
                is_udp: false,
            });
        }
        let of_tcp: BTreeMap<_, _> = services
            .iter()
            .flat_map(|tcp| {
                tcp.names
                    .iter()
                    .map(|name| (name.clone(), tcp.address.ip()))
            })
            .collect();
        let mut used = BTreeSet::new();
        for service in &workload.udp_services {
            let name = &service.name;
            let (shared, own): (Vec<_>, Vec<_>) =
                host_names(service).partition(|name| of_tcp.contains_key(name));
            let ip = match self.address(service, &mut free) {
                Ok(ip) => ip,
                Err(error) => {
                    warnings.push(format!(
                        "service {name} has no name in this session: {error:#}"
                    ));
                    continue;
                }
            };
            let own = claim(name, own.into_iter(), &mut in_use, &mut warnings);
            let mut by_ip = BTreeMap::from([(ip.into(), own)]);
            for name in shared {
                by_ip.entry(of_tcp[&name]).or_default().push(name);
            }
            for (ip, names) in by_ip {
                let address = SocketAddr::new(ip, service.port);
                match self.listen_udp(service, address, &mut used).await {
                    Ok(local) => services.push(LocalService {
                        name: name.clone(),
                        address,
                        local,
                        names,
                        is_udp: true,
                    }),
                    Err(error) => warnings.push(format!(
                        "service {name} cannot be reached at {address} in this session: {error:#}"
                    )),
                }
            }
        }
        self.udp_ports.retain(|address| used.contains(address));
        Ok((services, warnings))
    }

    fn address(
        &mut self,
        service: &WorkloadService,
        free: &mut impl Iterator<Item = Ipv4Addr>,
    ) -> Result<Ipv4Addr> {
        let ip = self
            .addresses
            .get(service.host())
            .copied()
            .or_else(|| free.next())
            .context("no address is left; restart the session")?;
        self.addresses.insert(service.host().clone(), ip);
        Ok(ip)
    }

    /// Returns the address of the socket for `address`, and adds `address` to those that are `used`.
    async fn listen_udp(
        &mut self,
        service: &WorkloadService,
        address: SocketAddr,
        used: &mut BTreeSet<SocketAddr>,
    ) -> Result<SocketAddr> {
        let port = address.port();
        if self.mode == Mode::Container && self.reserved_ports.contains(&port) {
            bail!("your program needs port {port}");
        }
        if !used.insert(address) {
            bail!(
                "another UDP service has that address and port: remove the alias of one at the agent"
            );
        }
        match self.udp_ports.open(address, service).await {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                bail!("your program needs port {port}")
            }
            other => other.context("cannot listen"),
        }
    }

    /// Returns the address of a service, and that of its listener.
    fn listen(
        &mut self,
        service: &WorkloadService,
        free: &mut impl Iterator<Item = Ipv4Addr>,
    ) -> Result<(SocketAddr, SocketAddr)> {
        let (name, port) = (&service.name, service.port);
        let address = SocketAddr::from((self.address(service, free)?, port));
        if let Some((local, _)) = self.forwarders.get(&(name.clone(), port)) {
            return Ok((address, *local));
        }
        let bound = match self.mode {
            Mode::Namespace => {
                OwnerListener::bind((Ipv4Addr::LOCALHOST, 0).into(), self.rejected.clone())
            }
            Mode::Host => OwnerListener::bind_redirected(
                (Ipv4Addr::LOCALHOST, 0).into(),
                Some(address),
                self.rejected.clone(),
            ),
            Mode::Container if self.reserved_ports.contains(&port) => {
                Err(ErrorKind::AddrInUse.into())
            }
            Mode::Container => OwnerListener::bind(address, self.rejected.clone()),
        };
        let listener = match bound {
            Err(error) if error.kind() == ErrorKind::AddrInUse => {
                bail!("your program needs port {port}")
            }
            other => other.context("cannot listen")?,
        };
        let local = listener.local_addr()?;
        let request = Request {
            agent: self.context.agent.clone(),
            target: Target::Service(name.clone()),
        };
        let outgoing = Outgoing::new(self.context.clone(), service.into());
        let relay: ConnectionRelay =
            Arc::new(move |client| Box::pin(outgoing.clone().relay(client, None)));
        let bound = vec![((Box::new(listener) as _, Local::Tcp(local)), request)];
        let forwarder = Forwarder::with_listeners(
            self.context.dialer.clone(),
            bound,
            CONNECTIONS_MAX,
            Some(relay),
        );
        self.forwarders
            .insert((name.clone(), port), (local, forwarder));
        Ok((address, local))
    }

    /// Closes the listeners, and waits at most `grace` for open connections.
    pub(super) async fn shutdown(self, grace: std::time::Duration) {
        let forwarders = self
            .forwarders
            .into_values()
            .map(|(_, forwarder)| forwarder);
        let forwarders = forwarders.chain(self.udp_ports.into_forwarders());
        futures_util::future::join_all(forwarders.map(|forwarder| forwarder.shutdown(grace))).await;
    }
}

/// Gives the hosts that have a UDP service an address in the session: their real ones lead to the agent only for TCP.
pub(super) fn avoid_dns_for_udp(workload: &mut Workload) {
    let hosts: BTreeSet<_> = workload
        .udp_services
        .iter()
        .map(WorkloadService::host)
        .collect();
    for service in &mut workload.services {
        service.prefers_dns &= !hosts.contains(service.host());
    }
}

fn host_names(service: &WorkloadService) -> impl Iterator<Item = String> {
    let valid = service.names.iter().filter(|name| is_host_name(name));
    valid.map(|name| name.to_lowercase())
}

/// Returns those of `names` that were not in use, and warns of the others.
fn claim(
    service: &ServiceName,
    names: impl Iterator<Item = String>,
    in_use: &mut BTreeSet<String>,
    warnings: &mut Vec<String>,
) -> Vec<String> {
    let (names, known): (Vec<_>, Vec<_>) = names.partition(|name| in_use.insert(name.clone()));
    if !known.is_empty() {
        warnings.push(format!(
            "service {service} does not get names that /etc/hosts already has: {}",
            known.join(", ")
        ));
    }
    names
}

/// Returns the lines for a hosts file. Each has one name, because musl limits the length of lines.
pub(super) fn hosts_entries(services: &[LocalService], origin: &str) -> String {
    let mut entries = String::new();
    let mut listed = BTreeSet::new();
    for service in services {
        let ip = service.address.ip();
        for name in service.names.iter().filter(|name| listed.insert(*name)) {
            // The C library does not ignore a final dot, with which pods avoid their search domains.
            let absolute = name.contains(".svc.").then_some(".");
            let ends = [""].into_iter().chain(absolute);
            entries.extend(ends.map(|end| format!("{ip} {name}{end}{ORIGIN_COMMENT}{origin}\n")));
        }
        if service.names.is_empty() {
            // Keeps other sessions from using the address.
            entries += &format!("{ip} {}.invalid\n", service.name);
        }
    }
    entries
}

fn addresses() -> impl Iterator<Item = Ipv4Addr> {
    (31..=255).flat_map(|third| (1..=254).map(move |fourth| Ipv4Addr::new(127, 1, third, fourth)))
}
