//! The names of a session, and the way back from an address to the targets that it may mean.

mod aliases;

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use mesh_api::workload::WorkloadService;
use mesh_proto::target::{HostName, Target};

use super::STAND_INS;
use super::rules::{NameSource, Rules};
use crate::inspect::Destination;
use crate::services::LocalService;

/// The most real addresses whose names are kept. Beyond that, all are forgotten.
const ADDRESSES_MAX: usize = 65_536;

/// The most names of one address that are kept, the latest ones.
const NAMES_PER_ADDRESS_MAX: usize = 4;

/// Where a redirected connection goes.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Way {
    Agent(Destination),
    /// The address belongs to a name of `--local`.
    Host,
    /// The same port of localhost in the pod.
    Pod,
}

#[derive(Debug, Clone, PartialEq, Eq)]
enum Origin {
    Agent(HostName),
    Local,
}

#[derive(Debug, Default)]
pub(super) struct Names {
    rules: Rules,
    /// The addresses of services in the session, by name.
    service_names: HashMap<String, Ipv4Addr>,
    /// The same after the last update, whose redirects may not be in effect yet.
    next_service_names: HashMap<String, Ipv4Addr>,
    /// By their address in the session, and by their own.
    services: HashMap<String, Destination>,
    /// The names of services that prefer DNS, each with the name that the agent resolves.
    long_names: HashMap<String, HostName>,
    /// The latest real addresses of remote names.
    published: HashMap<HostName, Vec<Ipv4Addr>>,
    /// The latest first.
    origins: HashMap<IpAddr, Vec<Origin>>,
    /// A stand-in is never given to another name, because programs cache it.
    stand_ins: HashMap<HostName, Ipv4Addr>,
    stand_in_names: HashMap<IpAddr, HostName>,
    /// The real addresses of a pod's host aliases.
    aliases: HashMap<HostName, Vec<IpAddr>>,
    /// The pod's own name servers.
    pub(super) servers: Vec<IpAddr>,
}

impl Names {
    pub(super) fn update(
        &mut self,
        rules: Rules,
        services: &[WorkloadService],
        local: &[LocalService],
    ) {
        self.rules = rules;
        let by_name: HashMap<_, _> = services
            .iter()
            .map(|service| (&service.name, service))
            .collect();
        (self.next_service_names, self.services) = Default::default();
        self.long_names.clear();
        for service in services.iter().filter(|service| service.prefers_dns) {
            if let Some(own) = &service.address
                && let Ok(Target::Host { host, .. }) = own.parse::<Target>()
            {
                let names = service.names.iter();
                self.long_names
                    .extend(names.map(|name| (name.to_lowercase(), host.clone())));
                self.services.insert(own.clone(), service.into());
            }
        }
        for LocalService {
            name,
            address,
            names,
            ..
        } in local
        {
            let IpAddr::V4(ip) = address.ip() else {
                continue;
            };
            self.next_service_names
                .extend(names.iter().map(|name| (name.clone(), ip)));
            // A UDP service has its own socket.
            let Some(service) = by_name.get(name) else {
                continue;
            };
            self.services.insert(address.to_string(), (*service).into());
            if let Some(own) = &service.address {
                self.services
                    .entry(own.clone())
                    .or_insert_with(|| (*service).into());
            }
        }
        self.service_names
            .retain(|name, ip| self.next_service_names.get(name) == Some(ip));
    }

    /// Lets the new services of the last update resolve.
    pub(super) fn applied(&mut self) {
        self.service_names.clone_from(&self.next_service_names);
    }

    pub(super) fn service_address(&self, name: &str) -> Option<Ipv4Addr> {
        self.service_names.get(name).copied()
    }

    /// Returns the name to resolve in place of `name`. It completes the short name of a service, also after
    /// `_service._proto.`, because some clients apply no search domain to a name with a dot.
    pub(super) fn long_name(&self, name: String) -> String {
        let source = self.source_of(&name);
        let is_local = source == NameSource::Host { is_local: true };
        let is_unlisted = source == NameSource::Host { is_local: false };
        let labels = name.split_inclusive('.').take(2);
        let labels = labels.take_while(|label| label.starts_with('_'));
        let (prefix, host) = name.split_at(labels.map(str::len).sum());
        let completed = || {
            let address = self.service_address(host).filter(|_| is_unlisted)?;
            let mut all = self.completions(host).into_iter();
            all.find(|long| self.service_address(long) == Some(address))
        };
        let declared = self.long_names.get(host).filter(|_| !is_local);
        let Some(long) = declared.map(HostName::to_string).or_else(completed) else {
            return name;
        };
        format!("{prefix}{long}")
    }

    /// Returns the remote names that the agent's search domains make of `name`.
    pub(super) fn completions(&self, name: &str) -> Vec<String> {
        let domains = self.rules.search_domains.iter();
        domains
            .map(|domain| format!("{name}.{domain}"))
            .filter(|long| self.source_of(long) == NameSource::Agent)
            .collect()
    }

    pub(super) fn source_of(&self, name: &str) -> NameSource {
        self.rules.source_of(name)
    }

    /// Returns the addresses that commands get for a remote name: its real ones that lead to the agent, or else a
    /// stand-in. Returns `None` if no stand-in is left.
    pub(super) fn publish(&mut self, name: &HostName, real: &[IpAddr]) -> Option<Vec<Ipv4Addr>> {
        // Without IPv6, which the host may lack.
        let remote = real.iter().filter_map(|address| match address {
            IpAddr::V4(ip) if !self.rules.lacks_ipv4 && self.rules.is_remote(*address) => Some(*ip),
            IpAddr::V4(_) | IpAddr::V6(_) => None,
        });
        let remote: Vec<_> = remote.collect();
        // After a failover, the name must not lead from its previous address to the new server.
        let origin = Origin::Agent(name.clone());
        if self.published.len() == ADDRESSES_MAX {
            self.published.clear();
        }
        let previous = self.published.insert(name.clone(), remote.clone());
        for address in previous.into_iter().flatten() {
            if let Some(origins) = self.origins.get_mut(&address.into()) {
                origins.retain(|other| *other != origin);
            }
        }
        for address in &remote {
            self.remember((*address).into(), origin.clone());
        }
        if !remote.is_empty() {
            return Some(remote);
        }
        Some(vec![self.stand_in(name)?])
    }

    fn stand_in(&mut self, name: &HostName) -> Option<Ipv4Addr> {
        let address = match self.stand_ins.get(name) {
            Some(address) => *address,
            None => STAND_INS.hosts().nth(self.stand_ins.len())?,
        };
        self.stand_ins.insert(name.clone(), address);
        self.stand_in_names.insert(address.into(), name.clone());
        Some(address)
    }

    /// Records an address of a name of `--local`.
    pub(super) fn keep_local(&mut self, address: IpAddr) {
        self.remember(address, Origin::Local);
    }

    fn remember(&mut self, address: IpAddr, origin: Origin) {
        if self.origins.len() == ADDRESSES_MAX && !self.origins.contains_key(&address) {
            self.origins.clear();
        }
        let origins = self.origins.entry(address).or_default();
        origins.retain(|other| *other != origin);
        origins.insert(0, origin);
        origins.truncate(NAMES_PER_ADDRESS_MAX);
    }

    /// Returns the way of a connection to `address`, or `None` if the address means nothing remote.
    pub(super) fn way(&self, address: SocketAddr) -> Option<Way> {
        let (ip, port) = (address.ip(), address.port());
        let named = |name: &HostName| Target::host(name.clone(), port).ok();
        let is_localhost = ip == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST;
        let targets = if let Some(name) = self.stand_in_names.get(&ip) {
            self.alias_targets(name, port)
                .or_else(|| Some(vec![named(name)?]))?
        } else if is_localhost && self.rules.pod_ports.contains(&port) {
            return Some(Way::Pod);
        } else if is_localhost {
            self.rules
                .sidecar_ports
                .contains(&port)
                .then(|| sidecar_targets(port))?
        } else if ip.is_loopback() {
            return self
                .services
                .get(&address.to_string())
                .cloned()
                .map(Way::Agent);
        } else {
            let origins = self.origins.get(&ip).map_or(&[][..], Vec::as_slice);
            if origins.first() == Some(&Origin::Local) {
                return Some(Way::Host);
            }
            let names = origins.iter().filter_map(|origin| match origin {
                Origin::Agent(name) => named(name),
                Origin::Local => None,
            });
            // The address is first, because a name may have others too, or have moved.
            Target::address(address).into_iter().chain(names).collect()
        };
        let is_name = |target: &&Target| matches!(target, Target::Host { .. }) && !is_localhost;
        let shown = targets.iter().find(is_name).or(targets.first())?.clone();
        let mut destination = Destination {
            label: shown.to_string(),
            address: shown.to_string(),
            shown,
            is_http: false,
            may_be_http: false,
            targets,
        };
        let mut forms = destination.targets.iter().enumerate();
        if let Some((position, service)) = forms.find_map(|(position, target)| {
            Some((position, self.services.get(&target.to_string())?))
        }) {
            // Grants usually name the service, so it precedes the form that it has.
            let mut targets = destination.targets;
            targets.splice(position..position, service.targets.clone());
            destination = Destination {
                targets,
                ..service.clone()
            };
        }
        Some(Way::Agent(destination))
    }
}

fn sidecar_targets(port: u16) -> Vec<Target> {
    let hosts = ["127.0.0.1", "localhost", "[::1]"];
    hosts
        .iter()
        .filter_map(|host| format!("{host}:{port}").parse().ok())
        .collect()
}

#[cfg(test)]
mod tests {
    use mesh_api::workload::Workload;

    use super::*;
    use crate::network::RouteOptions;

    #[test]
    fn short_names_of_services_are_completed() {
        let pod = WorkloadService {
            name: "db-db-0".parse().unwrap(),
            port: 80,
            names: vec!["db-0.db".into()],
            is_http: false,
            may_be_http: false,
            address_port: None,
            address: Some("db-0.db.shop.svc.test:80".into()),
            same_host_as: None,
            alias: None,
            prefers_dns: true,
            is_udp: false,
        };
        let local = [
            (1, "web", "web web.shop web.shop.svc.test"),
            (2, "own", "own own.shop.svc.test"),
            (3, "cache", "cache"),
        ];
        let local = local.map(|(number, name, names)| LocalService {
            name: name.parse().unwrap(),
            address: ([127, 1, 31, number], 80).into(),
            local: ([127, 0, 0, 1], 9).into(),
            names: names.split(' ').map(String::from).collect(),
            is_udp: false,
        });
        let workload = Workload {
            resolves: vec!["*.svc.test".into()],
            search_domains: vec!["shop.svc.test".into(), "svc.test".into()],
            ..Workload::default()
        };
        let options = RouteOptions {
            remote: Vec::new(),
            local: vec!["own".parse().unwrap()],
        };
        let mut names = Names::default();
        names.update(Rules::new(&options, &workload, &[], &[]), &[pod], &local);
        names.applied();
        for (name, added) in [
            ("_http._tcp.web", ".shop.svc.test"),
            ("_http._tcp.web.shop", ".svc.test"),
            ("web.shop", ".svc.test"),
            ("db-0.db", ".shop.svc.test"),
            ("_pg._tcp.db-0.db", ".shop.svc.test"),
            ("_http._tcp.web.shop.svc.test", ""),
            ("_http._tcp.own", ""),
            ("_redis._tcp.cache", ""),
            ("_http._tcp.example.org", ""),
            ("_http", ""),
        ] {
            assert_eq!(names.long_name(name.into()), format!("{name}{added}"));
        }
    }

    #[test]
    fn an_address_leads_to_itself_then_to_its_service_and_current_names() {
        let services = [
            ("db", "pg.corp.test:5432"),
            ("cache", "127.0.0.1:6379"),
            ("pool", "pool.corp.test:80"),
        ];
        let services = services.map(|(name, address)| WorkloadService {
            name: name.parse().unwrap(),
            port: 1,
            names: Vec::new(),
            is_http: false,
            may_be_http: false,
            address_port: None,
            address: Some(address.into()),
            same_host_as: None,
            alias: None,
            prefers_dns: false,
            is_udp: false,
        });
        let local = (1..).zip(&services).map(|(number, service)| LocalService {
            name: service.name.clone(),
            address: ([127, 1, 31, number], 1).into(),
            local: ([127, 0, 0, 1], 9).into(),
            names: Vec::new(),
            is_udp: false,
        });
        let workload = Workload {
            sidecar_ports: vec![6379],
            ..Workload::default()
        };
        let mut names = Names::default();
        names.update(
            Rules::new(&RouteOptions::default(), &workload, &[], &[]),
            &services,
            &local.collect::<Vec<_>>(),
        );
        for (name, real, published) in [
            ("pg.corp.test", "10.0.0.8", "10.0.0.8"),
            ("pg.corp.test", "10.0.0.5 fd00::5", "10.0.0.5"),
            ("pool.corp.test", "10.0.0.6 10.0.0.7", "10.0.0.6 10.0.0.7"),
            ("public.corp.test", "198.51.100.1", "127.2.0.1"),
            ("own.corp.test", "127.0.0.1 fd00::8", "127.2.0.2"),
            ("public.corp.test", "", "127.2.0.1"),
        ] {
            let real: Vec<_> = real
                .split_whitespace()
                .map(|ip| ip.parse().unwrap())
                .collect();
            let addresses = names.publish(&name.parse().unwrap(), &real).unwrap();
            assert_eq!(
                addresses
                    .iter()
                    .map(Ipv4Addr::to_string)
                    .collect::<Vec<_>>()
                    .join(" "),
                published
            );
        }
        names.keep_local([10, 0, 0, 9].into());
        for (address, expected) in [
            ("127.1.31.1:1", "service:db"),
            (
                "10.0.0.5:5432",
                "10.0.0.5:5432 service:db pg.corp.test:5432",
            ),
            ("10.0.0.7:80", "10.0.0.7:80 service:pool pool.corp.test:80"),
            ("10.0.0.8:80", "10.0.0.8:80"),
            ("127.2.0.1:443", "public.corp.test:443"),
            (
                "[::1]:6379",
                "service:cache 127.0.0.1:6379 localhost:6379 [::1]:6379",
            ),
            ("10.0.0.9:80", "host"),
            ("127.0.0.1:80", "none"),
            ("127.2.0.3:80", "none"),
        ] {
            let way = match names.way(address.parse().unwrap()) {
                Some(Way::Agent(to)) => to
                    .targets
                    .iter()
                    .map(Target::to_string)
                    .collect::<Vec<_>>()
                    .join(" "),
                Some(Way::Host) => "host".to_owned(),
                Some(Way::Pod) => "pod".to_owned(),
                None => "none".to_owned(),
            };
            assert_eq!(way, expected, "{address}");
        }
    }
}
