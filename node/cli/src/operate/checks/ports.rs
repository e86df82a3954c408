//! Checks the ports that a node of the config listens on: free, in use by the node itself, or in use by another
//! program.

use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::SocketAddr;

use mesh_config::{AdminListen, ListenRange, NodeConfig, NodeSpec, WebSocketListen};
use mesh_io::net::Network as _;
use mesh_os::host::{self, ADVICE};
use mesh_proto::IpProtocol;

use super::{Finding, Health, NETWORK};

/// The owner of a socket, as far as this user can see it.
#[derive(Debug, Clone, PartialEq, Eq)]
struct SocketOwner {
    user_id: u32,
    /// Process id and name. Only root can see the processes of other users.
    process: Option<(i32, String)>,
}

impl SocketOwner {
    /// Returns whether both sockets belong to the same process, or to the same user if the processes are hidden.
    fn has_same_owner(&self, other: &Self) -> bool {
        match (&self.process, &other.process) {
            (Some((one, _)), Some((other, _))) => one == other,
            (None, None) => self.user_id == other.user_id,
            (Some(_), None) | (None, Some(_)) => false,
        }
    }
}

/// Checks each port. `is_running`: a proxy of this config answers at its `quic.listen`.
pub(super) fn check(spec: &NodeSpec<NodeConfig>, is_running: bool) -> Vec<Finding> {
    let node = &spec.base;
    let sockets = LazyCell::new(ListeningSockets::read);
    let own = match node {
        NodeConfig::Proxy(proxy) if is_running => {
            sockets.owner(IpProtocol::Udp, proxy.common.quic.listen)
        }
        NodeConfig::Proxy(_) | NodeConfig::Agent(_) => None,
    };
    let is_own = |owner: Option<&SocketOwner>| match (node, own, owner) {
        // A running agent can only be recognized by its program name.
        (NodeConfig::Agent(_), _, Some(owner)) => is_node(owner),
        (_, Some(own), Some(owner)) => owner.has_same_owner(own),
        // The system hides the owners of sockets.
        (_, _, None) => is_running,
        (NodeConfig::Proxy(_), None, Some(_)) => false,
    };
    // One finding for a range: that of its first unusable port, if it has one.
    let check_port = |key: &str, range: ListenRange| {
        let (protocol, mut has_own) = (range.protocol, false);
        for address in range.addresses() {
            let bound = match protocol {
                IpProtocol::Tcp => NETWORK.listen(address).map(drop),
                IpProtocol::Udp => NETWORK.listen_flows(address).map(drop),
            };
            match bound {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                    // The program may be the agent itself.
                    if sockets.0.is_none() && matches!(node, NodeConfig::Agent(_)) {
                        return in_use_by_unknown(key, protocol, address);
                    }
                    let owner = sockets.owner(protocol, address);
                    if !is_own(owner) {
                        return in_use(key, protocol, address, owner);
                    }
                    has_own = true;
                }
                Err(error) => return unusable(key, protocol, address, &error),
            }
        }
        let ports = format!("{} {} ({key})", name(protocol), range.without_protocol());
        match has_own {
            true => Finding::ok("port", format!("the running node has {ports}")),
            false => Finding::ok("port", format!("{ports} is free")),
        }
    };
    let mut listeners = listeners(spec);
    listeners.retain(|(_, range)| range.first.port() != 0);
    let mut findings: Vec<_> = listeners
        .iter()
        .map(|(key, range)| check_port(key, *range))
        .collect();
    if let NodeConfig::Proxy(_) = node {
        findings.extend(websocket_port(spec, &listeners, check_port));
    }
    findings
}

/// Checks the port of the WebSocket listener. `others` are the other listeners of the proxy.
fn websocket_port(
    spec: &NodeSpec<NodeConfig>,
    others: &[(String, ListenRange)],
    check_port: impl Fn(&str, ListenRange) -> Finding,
) -> Option<Finding> {
    const KEY: &str = "quic.websocket_listen";
    let listen = spec.transport.websocket_listen;
    let address = listen
        .address(spec.common().quic.listen)
        .filter(|address| address.port() != 0)?;
    let is_shared = spec
        .ingresses()
        .iter()
        .any(|ingress| ingress.listen == address && ingress.can_accept_nodes());
    let has_port = |range: ListenRange| {
        range.protocol == IpProtocol::Tcp && range.addresses().any(|other| overlap(address, other))
    };
    let mut finding = match others.iter().find(|(_, other)| has_port(*other)) {
        Some((key, _)) if is_shared => Finding::ok(
            "port",
            format!("TCP {address} ({KEY}) is shared with {key}"),
        ),
        Some((key, _)) => Finding::error(
            "port",
            format!("{key} has TCP {address} ({KEY})"),
            format!("set {KEY} to a free address or \"off\""),
        ),
        None => check_port(KEY, ListenRange::tcp(address)),
    };
    if listen == WebSocketListen::SameAsQuic && finding.state == Health::Error {
        finding.state = Health::Warning;
        finding.found += ": the proxy starts without a WebSocket listener";
    }
    Some(finding)
}

fn name(protocol: IpProtocol) -> &'static str {
    match protocol {
        IpProtocol::Tcp => "TCP",
        IpProtocol::Udp => "UDP",
    }
}

fn unusable(key: &str, protocol: IpProtocol, address: SocketAddr, error: &io::Error) -> Finding {
    Finding::error(
        "port",
        format!(
            "cannot listen on {} {address} ({key}): {error}",
            name(protocol)
        ),
        match error.kind() == io::ErrorKind::PermissionDenied {
            true => ADVICE.reserved_port.map_or_else(|| format!(
                "run this as the user of the node; ports below 1024 need privileges: choose another port in {key} or grant them"
            ), str::to_owned),
            false => format!("correct {key}: it must be an address of this host"),
        },
    )
}

fn in_use(
    key: &str,
    protocol: IpProtocol,
    address: SocketAddr,
    owner: Option<&SocketOwner>,
) -> Finding {
    let who = match owner {
        Some(SocketOwner {
            process: Some((id, name)),
            ..
        }) => format!("another program, {name} (process {id}),"),
        Some(SocketOwner { user_id, .. }) => format!("another program, run by user {user_id},"),
        None => "another program".to_owned(),
    };
    Finding::error(
        "port",
        format!("{who} has {} {address} ({key})", name(protocol)),
        format!(
            "stop it, or choose another port in {key}; {}",
            find_owner(protocol, address)
        ),
    )
}

/// Reports a port of an agent on a system that does not list the owners of sockets.
fn in_use_by_unknown(key: &str, protocol: IpProtocol, address: SocketAddr) -> Finding {
    let found = format!(
        "a program has {} {address} ({key}), as is expected while the agent runs; {}",
        name(protocol),
        find_owner(protocol, address)
    );
    Finding::ok("port", found)
}

fn find_owner(protocol: IpProtocol, address: SocketAddr) -> String {
    match protocol {
        IpProtocol::Tcp => (ADVICE.find_tcp_owner)(address.port()),
        IpProtocol::Udp => (ADVICE.find_udp_owner)(address.port()),
    }
}

/// Returns the listeners of a config except that of QUIC, each with its key.
fn listeners(spec: &NodeSpec<NodeConfig>) -> Vec<(String, ListenRange)> {
    let common = spec.common();
    let ingresses = spec.ingresses().iter().enumerate();
    let mut listeners: Vec<_> = ingresses
        .map(|(index, ingress)| (format!("ingress[{index}].listen"), ingress.bound_range()))
        .collect();
    if let NodeConfig::Agent(agent) = &spec.base {
        for (index, service) in agent.services.iter().enumerate() {
            let listen = spec.sessions.listeners.get(&service.name);
            listeners.extend(listen.map(|listen| {
                (
                    format!("service[{index}].listen"),
                    ListenRange::tcp(*listen),
                )
            }));
        }
    }
    if let Some(metrics) = &common.metrics {
        listeners.push((
            "metrics.listen".to_owned(),
            ListenRange::tcp(metrics.listen),
        ));
    }
    if let Some(AdminListen::Tcp(address)) = common.admin.as_ref().map(|admin| &admin.listen) {
        listeners.push(("admin.listen".to_owned(), ListenRange::tcp(*address)));
    }
    listeners
}

/// The listening sockets of this host by port. They are read once, because a proxy may have thousands.
struct ListeningSockets(Option<SocketsByPort>);

type SocketsByPort = BTreeMap<(IpProtocol, u16), Vec<(SocketAddr, SocketOwner)>>;

impl ListeningSockets {
    fn read() -> Self {
        Self(host::listening_sockets().map(|sockets| {
            let mut by_port = SocketsByPort::new();
            for socket in sockets {
                let protocol = match socket.is_tcp {
                    true => IpProtocol::Tcp,
                    false => IpProtocol::Udp,
                };
                let owner = SocketOwner {
                    user_id: socket.user_id,
                    process: socket.process,
                };
                by_port
                    .entry((protocol, socket.address.port()))
                    .or_default()
                    .push((socket.address, owner));
            }
            by_port
        }))
    }

    fn owner(&self, protocol: IpProtocol, address: SocketAddr) -> Option<&SocketOwner> {
        let mut same_port = self.0.as_ref()?.get(&(protocol, address.port()))?.iter();
        let (_, owner) = same_port.find(|(other, _)| overlap(*other, address))?;
        Some(owner)
    }
}

/// Returns whether a socket at one address prevents listening on the other.
fn overlap(one: SocketAddr, other: SocketAddr) -> bool {
    let is_any = one.ip().is_unspecified() || other.ip().is_unspecified();
    one.port() == other.port() && (is_any || one.ip().to_canonical() == other.ip().to_canonical())
}

/// Returns whether the process runs this program, by name. Also true if the process is hidden.
fn is_node(owner: &SocketOwner) -> bool {
    let own: BTreeSet<String> = std::env::current_exe()
        .into_iter()
        .chain(std::env::args_os().next().map(Into::into))
        .filter_map(|path| Some(path.file_name()?.to_string_lossy().into_owned()))
        .collect();
    // The kernel truncates process names.
    let is_own = |name: &str| own.iter().any(|own| own.starts_with(name));
    owner.process.as_ref().is_none_or(|(_, name)| is_own(name))
}
