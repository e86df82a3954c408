//! The files that all nodes, or all proxies, have in common.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

use mesh_config::AdminListen;
use mesh_os::Feature;
use mesh_os::socket_dir::PATH_BYTES_MAX;
use mesh_proto::name::NodeName;
use mesh_proto::target::{IpProtocol, without_brackets};
use mesh_proto::tunnel::ProxyAddress;

use super::allow::with_additions;
use super::host::{Host, Ownership, SHARED_DIR};
use super::main_config::{MainConfig, SharingRole};
use super::plan::{Content, Plan, PlannedPort, read};
use super::{ListenerArgs, checksum};
use crate::client::admin::DEFAULT_ADMIN;
use crate::client::identity;
use crate::terminal::error::{CliError, usage};

/// The shared file for grants and sets.
pub(super) const ACCESS_FILE: &str = "access.toml";

/// The default name of a cluster's first proxy.
pub(super) const FIRST_PROXY: &str = "proxy-1";

/// Only a process with a capability may listen below this port.
pub(super) const UNPRIVILEGED_PORT_MIN: u16 = 1024;

const LOW_PORTS_DROP_IN: &str = "[Service]
AmbientCapabilities=CAP_NET_BIND_SERVICE
CapabilityBoundingSet=CAP_NET_BIND_SERVICE
PrivateUsers=no
";

/// Returns a TOML string.
pub(super) fn quoted(text: &str) -> String {
    toml::Value::from(text).to_string()
}

/// Parses HOST[:PORT]. Returns it with its port, and the address on which a proxy listens for it.
pub(super) fn public_address(text: &str, ipv6: bool) -> Result<(String, SocketAddr), CliError> {
    let invalid = || {
        usage(format!(
            "{text:?} is not the address of a host: write HOST[:PORT], as in proxy.example.com"
        ))
    };
    let addresses = identity::proxies(&[text.to_owned()]).map_err(|_| invalid())?;
    let address = addresses.concat();
    let parsed: ProxyAddress = address.parse().map_err(|_| invalid())?;
    if parsed.url().is_some() {
        return Err(invalid());
    }
    let port = parsed.port();
    let listen = if ipv6 || parsed.ip().is_some_and(|ip| ip.is_ipv6()) {
        SocketAddr::from((Ipv6Addr::UNSPECIFIED, port))
    } else {
        SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))
    };
    Ok((address, listen))
}

/// Returns the principal that `ingress` had before IPv6 was added to it, if the file at `path` has a grant for that.
///
/// That grant must stay. A proxy that has not been upgraded applies the new grants at once, but keeps its listener until
/// it restarts.
pub(super) fn ipv4_principal(path: &Path, ingress: &str) -> Option<String> {
    let former = ingress.replace("[::]", "0.0.0.0");
    let is_granted = read(path).is_ok_and(|text| text.contains(&quoted(&former)));
    (former != ingress && is_granted).then_some(former)
}

/// Returns the addresses of `--proxy`, or else those `known` from the files of this host. There is at least one.
pub(super) fn proxy_addresses(
    given: &[String],
    known: Vec<String>,
) -> Result<Vec<String>, CliError> {
    match (given, &known[..]) {
        ([], []) => Err(usage(
            "the files of this host do not have the public address of the proxies: add it, as in --proxy proxy.example.com",
        )),
        ([], _) => Ok(known),
        _ => given
            .iter()
            .map(|it| Ok(public_address(it, false)?.0))
            .collect(),
    }
}

/// Returns the host of `HOST:PORT`, or of a URL.
pub(super) fn host_of(address: &str) -> Option<String> {
    let address: http::Uri = address.parse().ok()?;
    Some(without_brackets(address.host()?).to_owned())
}

/// Adds the state directory, the unit and the main config, in which `settings` follow the join file. Call it last: the
/// main config marks a node whose files are complete.
pub(super) fn add_node(
    plan: &mut Plan,
    host: &Host,
    name: &NodeName,
    ports: &ListenerArgs,
    settings: &str,
) {
    let admin = admin_listen(host, name, ports);
    let metrics = SocketAddr::new(ports.metrics_address, ports.metrics_port);
    let text = format!(
        "# You can edit this file. `mesh config init` prints one that explains every key.\n\
         join = {join}\n{settings}\n\
         [admin]\nlisten = {admin}\n\n\
         [metrics]\nlisten = \"{metrics}\"\n",
        join = quoted(&host.join_file(name).to_string_lossy()),
        admin = quoted(&listen_text(&admin)),
    );
    let old = read(&host.config(name)).unwrap_or_default();
    let text = if is_same_proxy(&text, &old) {
        old
    } else {
        with_additions(&text, &old)
    };
    add_unit(plan, host, name);
    plan.file(host.config(name), &text, Content::Config, host.config_owner);
    let mut listeners = Vec::new();
    match admin {
        AdminListen::Tcp(address) => {
            listeners.push((address, "change --admin-port"));
            plan.own_ports.push((admin, address.port()));
        }
        AdminListen::Unix(_) => {
            // The planned port may be that of another program.
            let own = installed_address(host, name, "metrics").unwrap_or(metrics);
            plan.own_ports.extend([
                (admin, own.port()),
                (AdminListen::Tcp(DEFAULT_ADMIN), DEFAULT_ADMIN.port()),
            ]);
        }
    }
    listeners.push((metrics, "change --metrics-port or --metrics-address"));
    for (address, remedy) in listeners {
        plan.ports.push(PlannedPort {
            protocol: IpProtocol::Tcp,
            address,
            file: host.config(name),
            remedy,
        });
    }
}

/// Returns the address of the admin listener. It is a Unix socket, unless the system has none or its path is too long.
pub(super) fn admin_listen(host: &Host, name: &NodeName, ports: &ListenerArgs) -> AdminListen {
    if let Some(port) = ports.admin_port {
        return AdminListen::Tcp((Ipv4Addr::LOCALHOST, port).into());
    }
    // Repeating a command must not move the listener of a node that has the default port.
    let has_default_port = installed_address(host, name, "admin") == Some(DEFAULT_ADMIN);
    let socket = host.admin_socket(name);
    if has_default_port
        || !Feature::UnixSockets.is_supported()
        || socket.as_os_str().len() > PATH_BYTES_MAX
    {
        AdminListen::Tcp(DEFAULT_ADMIN)
    } else {
        AdminListen::Unix(socket)
    }
}

/// Returns the TCP address that a section of the installed main config has.
fn installed_address(host: &Host, name: &NodeName, section: &str) -> Option<SocketAddr> {
    let config: serde_json::Value = toml::from_str(&read(&host.config(name)).ok()?).ok()?;
    config[section]["listen"].as_str()?.parse().ok()
}

/// Returns the address as `admin.listen` and `--admin` take it.
pub(super) fn listen_text(listen: &AdminListen) -> String {
    match listen {
        AdminListen::Tcp(address) => address.to_string(),
        AdminListen::Unix(path) => format!("unix:{}", path.display()),
    }
}

/// `mesh setup source` and `follow` leave the keys in another order, which is no reason to replace the file.
fn is_same_proxy(new: &str, old: &str) -> bool {
    let values = |text| toml::from_str::<serde_json::Value>(text).unwrap_or_default();
    checksum::is_unedited(old) && values(new)["role"] == "proxy" && values(new) == values(old)
}

/// Adds the state directory of a node, and what starts it.
pub(super) fn add_unit(plan: &mut Plan, host: &Host, name: &NodeName) {
    plan.config = host.config(name);
    plan.dirs.push((host.state_dir(name), host.state_owner));
    if let Some(init) = host.init() {
        plan.dirs.push((host.config_dir.clone(), host.config_owner));
        let (path, mode, text) = init.file(name.as_str());
        if !path.exists() {
            plan.file(
                path,
                &text,
                Content::Opaque,
                Ownership {
                    mode,
                    ..Ownership::PUBLIC
                },
            );
        }
    }
    // A signer on this host connects to the node, so it starts later.
    plan.units.insert(0, host.unit(name));
    plan.starts_node = true;
}

/// Lets the unit listen on ports below 1024.
pub(super) fn add_low_ports(plan: &mut Plan, host: &Host, name: &NodeName) {
    let file = host.low_ports_file(name);
    plan.dirs.push((file.with_file_name(""), Ownership::PUBLIC));
    plan.file(file, LOW_PORTS_DROP_IN, Content::Config, Ownership::PUBLIC);
}

/// What differs between the proxies of a cluster.
pub(super) struct ProxyTemplate<'a> {
    pub(super) name: &'a NodeName,
    pub(super) listen: SocketAddr,
    pub(super) advertise: &'a str,
    pub(super) ports: &'a ListenerArgs,
    pub(super) share_acme_keys: bool,
    pub(super) role: SharingRole,
}

impl ProxyTemplate<'_> {
    /// Like [`add_node`]. The plan must already have the ports of the ingresses.
    pub(super) fn add_to(&self, plan: &mut Plan, host: &Host, denied: &str) {
        let (name, listen) = (self.name, self.listen);
        plan.own_address = Some(self.advertise.to_owned());
        plan.file(
            host.deny_list(name),
            denied,
            Content::DenyList,
            host.state_owner,
        );
        for protocol in [IpProtocol::Tcp, IpProtocol::Udp] {
            plan.ports.push(PlannedPort {
                protocol,
                address: listen,
                file: host.config(name),
                remedy: "change the port in the address of this host",
            });
        }
        let has_low_port = plan
            .ports
            .iter()
            .any(|it| it.address.port() < UNPRIVILEGED_PORT_MIN);
        let is_follower = matches!(self.role, SharingRole::Follower(_));
        // The source may add such a port at any time.
        if host.uses_systemd() && (has_low_port || is_follower) {
            add_low_ports(plan, host, name);
        }
        let mut settings = "role = \"proxy\"\n".to_owned();
        if !is_follower {
            plan.dirs.push((host.shared_dir(), host.config_owner));
            settings += "include = \"shared\"  # grants, sets, ingresses and sites belong there, for all proxies\n";
        }
        settings += &format!(
            "\n[tls]\ndeny = {deny}\n\n\
             [quic]\nlisten = \"{listen}\"\nadvertise = [{advertise}]\n\n\
             [proxy]\nstate_dir = {state}\ndial_needs_grant = true\n",
            deny = quoted(&host.deny_list(name).to_string_lossy()),
            advertise = quoted(self.advertise),
            state = quoted(&host.state_dir(name).to_string_lossy()),
        );
        settings += &self.further_keys(MainConfig::read(&host.config(name)).ok().as_ref());
        add_node(plan, host, name, self.ports, &settings);
    }

    /// An `installed` proxy keeps the keys for which the command has no option.
    fn further_keys(&self, installed: Option<&MainConfig>) -> String {
        let mut lines = String::new();
        // It has no effect, but a rollback needs it.
        if installed.is_some_and(|it| it.get("end_revoked").is_some()) {
            lines += "end_revoked = true\n";
        }
        if self.share_acme_keys {
            lines += "share_acme_keys = true\n";
        }
        match &self.role {
            SharingRole::Independent => return lines,
            SharingRole::Source => lines += &format!("serve_config = \"{SHARED_DIR}\"\n"),
            SharingRole::Follower(source) => lines += &format!("follow = \"{source}\"\n"),
        }
        for key in ["peers", "read_needs_grant"] {
            if let Some(value) = installed.and_then(|it| it.get(key)) {
                lines += &format!("{key} = {}\n", value.to_string().trim());
            }
        }
        lines
    }
}
