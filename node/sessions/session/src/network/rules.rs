//! Which addresses, names and ports of localhost lead to the agent.

use std::cmp::Reverse;
use std::fmt;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddrV4};
use std::str::FromStr;

use ipnet::IpNet;
use mesh_api::workload::names::{covers, is_localhost};
use mesh_api::workload::{Workload, WorkloadService};
use mesh_proto::target::HostName;
use serde::{Deserialize, Serialize};

use super::variables;

/// RFC 1918, RFC 6598 and RFC 4193.
pub(super) const PRIVATE_NETWORKS: [IpNet; 5] = [
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(10, 0, 0, 0)), 8),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(100, 64, 0, 0)), 10),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(172, 16, 0, 0)), 12),
    IpNet::new_assert(IpAddr::V4(Ipv4Addr::new(192, 168, 0, 0)), 16),
    IpNet::new_assert(IpAddr::V6(Ipv6Addr::new(0xfc00, 0, 0, 0, 0, 0, 0, 0)), 7),
];

/// The most names and the most ports that an agent can declare.
const DECLARED_MAX: usize = 4096;

/// A value of `--remote` or `--local`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RouteSelector {
    Network(IpNet),
    /// A name, or `*.` and a domain.
    Names(String),
    Localhost(u16),
}

impl RouteSelector {
    pub(crate) fn port(&self) -> Option<u16> {
        match self {
            Self::Localhost(port) => Some(*port),
            Self::Network(_) | Self::Names(_) => None,
        }
    }
}

impl FromStr for RouteSelector {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        const FORMS: &str = "write an address, a network, a name or a port of localhost, as in 10.1.0.0/16, *.corp.example or localhost:6379";
        if let Some(port) = ["localhost:", "127.0.0.1:", "[::1]:"]
            .iter()
            .find_map(|host| text.strip_prefix(host))
        {
            return port
                .parse()
                .ok()
                .filter(|port| *port > 0)
                .map(Self::Localhost)
                .ok_or(FORMS);
        }
        match text
            .parse::<IpAddr>()
            .map(|ip| ip.to_canonical().into())
            .or_else(|_| text.parse::<IpNet>())
        {
            Ok(network) if network.addr().is_loopback() => {
                Err("write a port of localhost, as in localhost:6379")
            }
            Ok(network) => Ok(Self::Network(network.trunc())),
            Err(_) => name_pattern(text).map(Self::Names).ok_or(FORMS),
        }
    }
}

impl fmt::Display for RouteSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Network(network) => network.fmt(f),
            Self::Names(pattern) => f.write_str(pattern),
            Self::Localhost(port) => write!(f, "localhost:{port}"),
        }
    }
}

fn name_pattern(text: &str) -> Option<String> {
    let (star, name) = text
        .strip_prefix("*.")
        .map_or(("", text), |name| ("*.", name));
    Some(format!("{star}{}", name.parse::<HostName>().ok()?))
        .filter(|pattern| !is_localhost(pattern))
}

/// The developer's exceptions.
#[derive(Debug, Clone, Default, clap::Args)]
pub struct RouteOptions {
    /// Reach this address, network, name or localhost:PORT through the agent; may be repeated. By default, these are
    /// the private addresses to which this host has no route of its own, and the names that the agent allows.
    #[arg(long, value_name = "DESTINATION", value_delimiter = ',')]
    pub remote: Vec<RouteSelector>,
    /// Reach this address, network, name or localhost:PORT from this host; may be repeated.
    #[arg(long, value_name = "DESTINATION", value_delimiter = ',')]
    pub local: Vec<RouteSelector>,
}

impl RouteOptions {
    /// Returns the options as they are written.
    pub fn words(&self) -> Vec<String> {
        let word = |(selector, is_remote)| {
            format!(
                "--{} {selector}",
                if is_remote { "remote" } else { "local" }
            )
        };
        self.all().map(word).collect()
    }

    /// Returns the selectors, the local ones first, and whether they are remote.
    fn all(&self) -> impl Iterator<Item = (&RouteSelector, bool)> {
        let local = self.local.iter().map(|selector| (selector, false));
        local.chain(self.remote.iter().map(|selector| (selector, true)))
    }
}

/// What goes where, for the developer.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RoutingInfo {
    pub remote: Vec<String>,
    /// The exceptions. All that is not remote is local too.
    pub local: Vec<String>,
    pub(crate) sidecar_ports: Vec<u16>,
    /// See [`RouteOptions::words`].
    pub options: Vec<String>,
}

/// Where the address of a name comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NameSource {
    Agent,
    /// `--remote` covers the name, and the agent resolves it only at a dial.
    Dial,
    /// The host's resolver. With `--local`, the addresses are local too.
    Host {
        is_local: bool,
    },
}

#[derive(Debug, Default)]
pub(super) struct Rules {
    /// Networks, and whether they are remote. The first one with an address decides.
    pub(super) networks: Vec<(IpNet, bool)>,
    pub(super) sidecar_ports: Vec<u16>,
    /// Those of them that lead to the pod, and not to the agent.
    pub(super) pod_ports: Vec<u16>,
    /// Without a default route, the kernel refuses an address before it is redirected.
    pub(super) lacks_ipv4: bool,
    pub(super) search_domains: Vec<String>,
    /// The networks of `--local`.
    pub(super) local_networks: Vec<IpNet>,
    /// The developer's patterns, in the same form.
    names: Vec<(String, bool)>,
    resolved_by_agent: Vec<String>,
    aliases: Vec<String>,
    options: Vec<String>,
}

impl Rules {
    /// `own_ports` are those of the developer's program.
    pub(super) fn new(
        options: &RouteOptions,
        workload: &Workload,
        host_routes: &[IpNet],
        own_ports: &[u16],
    ) -> Self {
        let mut rules = Self {
            options: options.words(),
            search_domains: workload.search_domains.clone(),
            ..Self::default()
        };
        let mut local_ports = Vec::new();
        for (selector, is_remote) in options.all() {
            match selector {
                RouteSelector::Network(network) => rules.networks.push((*network, is_remote)),
                RouteSelector::Names(pattern) => rules.names.push((pattern.clone(), is_remote)),
                RouteSelector::Localhost(port) if is_remote => rules.sidecar_ports.push(*port),
                RouteSelector::Localhost(port) => local_ports.push(*port),
            }
        }
        let local = rules.networks.iter().filter(|(_, is_remote)| !*is_remote);
        rules.local_networks = local.map(|(network, _)| *network).collect();
        // The most specific option decides, and of equal ones `--local`.
        rules
            .networks
            .sort_by_key(|(network, _)| Reverse(network.prefix_len()));
        rules
            .names
            .sort_by_key(|(pattern, _)| (pattern.starts_with('*'), Reverse(pattern.len())));
        rules
            .networks
            .extend(host_routes.iter().map(|route| (*route, false)));
        rules
            .networks
            .extend(PRIVATE_NETWORKS.map(|network| (network, true)));
        rules
            .sidecar_ports
            .extend(workload.sidecar_ports.iter().take(DECLARED_MAX));
        // With the table `*`, the port of one workload's sidecar may be the own port of another.
        let own_port = variables::own_port(&workload.variables);
        let of_pod = workload.pod_ports.iter().take(DECLARED_MAX);
        rules.pod_ports.extend(of_pod.filter(|port| {
            rules.sidecar_ports.contains(port)
                || (!own_ports.contains(port) && own_port != Some(**port))
        }));
        rules.sidecar_ports.extend(&rules.pod_ports);
        // A variable with a service's own address means that service, also on localhost.
        let named = variables::ports(&workload.variables);
        let addresses = workload
            .all_services()
            .filter_map(|service| service.address.as_deref());
        rules.sidecar_ports.extend(
            addresses
                .flat_map(variables::ports_in)
                .filter(|port| named.contains_key(port) && !own_ports.contains(port)),
        );
        rules
            .sidecar_ports
            .retain(|port| *port > 0 && !local_ports.contains(port));
        rules.sidecar_ports.sort();
        rules.sidecar_ports.dedup();
        let aliases = workload.host_aliases.keys().take(DECLARED_MAX);
        rules.aliases = aliases.filter_map(|name| name_pattern(name)).collect();
        let declared = workload.resolves.iter().take(DECLARED_MAX);
        rules.resolved_by_agent = declared
            .filter_map(|pattern| name_pattern(pattern))
            .collect();
        rules
    }

    pub(super) fn is_remote(&self, address: IpAddr) -> bool {
        let found = self
            .networks
            .iter()
            .find(|(network, _)| network.contains(&address));
        !address.is_loopback() && found.is_some_and(|(_, is_remote)| *is_remote)
    }

    /// Returns the own address of a UDP service, if that leads to the agent.
    pub(super) fn udp_address(&self, service: &WorkloadService) -> Option<SocketAddrV4> {
        let own = service.address.as_deref()?;
        let sidecar = variables::ports_in(own).find(|port| self.sidecar_ports.contains(port));
        sidecar
            .map(|port| SocketAddrV4::new(Ipv4Addr::LOCALHOST, port))
            .or_else(|| {
                let address: SocketAddrV4 = own.parse().ok()?;
                self.is_remote((*address.ip()).into()).then_some(address)
            })
    }

    pub(super) fn source_of(&self, name: &str) -> NameSource {
        match self.names.iter().find(|(pattern, _)| covers(pattern, name)) {
            Some((_, false)) => NameSource::Host { is_local: true },
            _ if self
                .resolved_by_agent
                .iter()
                .any(|pattern| covers(pattern, name)) =>
            {
                NameSource::Agent
            }
            Some((_, true)) => NameSource::Dial,
            None => NameSource::Host { is_local: false },
        }
    }

    pub(super) fn describe(&self) -> RoutingInfo {
        let side = |is_remote: bool| {
            let networks = self
                .networks
                .iter()
                .filter(move |(_, side)| *side == is_remote);
            let networks = networks
                .filter(move |(network, _)| !(is_remote && PRIVATE_NETWORKS.contains(network)));
            let names = self
                .names
                .iter()
                .filter(move |(_, side)| *side == is_remote);
            networks
                .map(|(network, _)| network.to_string())
                .chain(names.map(|(pattern, _)| pattern.clone()))
        };
        let ports = self
            .sidecar_ports
            .iter()
            .map(|port| RouteSelector::Localhost(*port).to_string());
        RoutingInfo {
            remote: side(true)
                .chain(ports)
                .chain(self.aliases.clone())
                .chain(self.resolved_by_agent.clone())
                .collect(),
            local: side(false).collect(),
            sidecar_ports: self.sidecar_ports.clone(),
            options: self.options.clone(),
        }
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    route_selector,
    ["10.1.2.3/16", "*.corp.test", "[::1]:6379"],
    |text: &str| {
        let normalize = |text: &str| text.parse::<RouteSelector>().map(|it| it.to_string());
        if let Ok(normal) = normalize(text) {
            assert_eq!(normalize(&normal), Ok(normal));
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    fn rules(remote: &str, local: &str) -> Rules {
        let parse = |list: &str| {
            list.split_whitespace()
                .map(|text| text.parse().unwrap())
                .collect()
        };
        let options = RouteOptions {
            remote: parse(remote),
            local: parse(local),
        };
        let workload = Workload {
            resolves: ["*.corp.test", "localhost", "\u{1b}[2J"]
                .map(String::from)
                .into(),
            sidecar_ports: vec![6379, 5432],
            ..Workload::default()
        };
        Rules::new(
            &options,
            &workload,
            &["10.1.0.0/16".parse().unwrap()],
            &[6379],
        )
    }

    #[test]
    fn private_addresses_without_a_route_are_remote() {
        for (remote, local, address, expected) in [
            ("", "", "10.2.0.1", true),
            ("", "", "fd00::1", true),
            ("", "", "10.1.0.1", false),
            ("", "", "198.51.100.1", false),
            ("", "", "169.254.1.1", false),
            ("10.0.0.0/8", "", "10.1.0.1", true),
            ("0.0.0.0/0", "", "127.0.0.1", false),
            ("198.51.100.1", "198.51.100.0/24", "198.51.100.1", true),
            ("10.0.0.0/8", "10.2.0.9/16", "10.2.0.1", false),
            ("10.2.0.1", "10.2.0.1", "10.2.0.1", false),
        ] {
            assert_eq!(
                rules(remote, local).is_remote(address.parse().unwrap()),
                expected,
                "{remote} {local} {address}"
            );
        }
    }

    #[test]
    fn names_and_ports_follow_the_agent_unless_an_option_names_them() {
        let rules = rules(
            "*.other.test localhost:9000 a.wiki.corp.test",
            "*.wiki.corp.test 127.0.0.1:5432",
        );
        for (name, expected) in [
            ("db.corp.test", NameSource::Agent),
            ("a.wiki.corp.test", NameSource::Agent),
            ("b.wiki.corp.test", NameSource::Host { is_local: true }),
            ("db.other.test", NameSource::Dial),
            ("localhost", NameSource::Host { is_local: false }),
        ] {
            assert_eq!(rules.source_of(name), expected, "{name}");
        }
        let info = rules.describe();
        assert_eq!(
            info.remote,
            [
                "a.wiki.corp.test",
                "*.other.test",
                "localhost:6379",
                "localhost:9000",
                "*.corp.test"
            ]
        );
        assert_eq!(info.local, ["10.1.0.0/16", "*.wiki.corp.test"]);
        for text in [
            "",
            "*",
            "localhost",
            "127.0.0.1",
            "localhost:0",
            "db:5432",
            "10.0.0.0/33",
            "10.0.0",
        ] {
            assert!(text.parse::<RouteSelector>().is_err(), "{text}");
        }
    }
}
