//! The `hostAliases` of a pod. The agent dials their addresses and never their names, which its DNS may give to other hosts.

use std::net::{IpAddr, SocketAddr};

use mesh_api::workload::Workload;
use mesh_api::workload::names::is_localhost;
use mesh_proto::target::{HostName, Target};

use super::{NameSource, Names};

/// The most aliases, and the most addresses of one.
const ALIASES_MAX: usize = 1024;
const ALIAS_ADDRESSES_MAX: usize = 8;

/// The most name servers of a pod, as in Kubernetes.
const SERVERS_MAX: usize = 3;

impl Names {
    /// Applies the aliases and name servers of a pod after [`Self::update`]. Returns lines for the hosts file.
    pub(in crate::network) fn set_pod(&mut self, workload: &Workload) -> String {
        self.servers = Vec::from_iter(workload.name_servers.iter().copied().take(SERVERS_MAX));
        self.aliases.clear();
        let mut entries = String::new();
        for (name, real) in workload.host_aliases.iter().take(ALIASES_MAX) {
            let Ok(name) = name.parse::<HostName>() else {
                continue;
            };
            let is_local = self.source_of(name.as_str()) == NameSource::Host { is_local: true };
            if is_local || is_localhost(name.as_str()) {
                continue;
            }
            let real = Vec::from_iter(real.iter().copied().take(ALIAS_ADDRESSES_MAX));
            let mut published = real.clone();
            published.retain(|address| self.is_usable(*address));
            if published.is_empty() {
                published.extend(self.stand_in(&name).map(IpAddr::V4));
            }
            for address in published {
                entries += &format!("{address} {name}\n");
            }
            self.aliases.insert(name, real);
        }
        entries
    }

    /// Returns `None` if `name` is no alias.
    pub(super) fn alias_targets(&self, name: &HostName, port: u16) -> Option<Vec<Target>> {
        let target = |ip: &IpAddr| Target::address(SocketAddr::new(*ip, port)).ok();
        Some(self.aliases.get(name)?.iter().filter_map(target).collect())
    }

    /// Whether commands get the real address. A manifest must not lead them into the developer's own network.
    fn is_usable(&self, address: IpAddr) -> bool {
        let rules = &self.rules;
        address.is_loopback()
            || rules.local_networks.iter().any(|it| it.contains(&address))
            || (address.is_ipv4() && !rules.lacks_ipv4 && rules.is_remote(address))
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Rules, Way};
    use super::*;
    use crate::network::RouteOptions;

    #[test]
    fn aliases_lead_to_their_addresses_at_the_agent() {
        let aliases = [
            ("db.test", "10.0.0.9"),
            ("lan.test", "192.168.1.1"),
            ("localhost", "10.0.0.9"),
            ("mine.test", "10.0.0.9"),
            ("self.test", "127.0.0.1"),
            ("two\nlines", "10.0.0.9"),
            ("vpn.test", "10.7.0.1"),
        ];
        let aliases =
            aliases.map(|(name, ip)| (name.to_owned(), vec![ip.parse::<IpAddr>().unwrap()]));
        let workload = Workload {
            host_aliases: aliases.into(),
            ..Workload::default()
        };
        let options = RouteOptions {
            remote: Vec::new(),
            local: vec!["mine.test".parse().unwrap(), "10.7.0.1".parse().unwrap()],
        };
        let rules = Rules::new(
            &options,
            &workload,
            &["192.168.1.0/24".parse().unwrap()],
            &[],
        );
        let mut names = Names::default();
        names.update(rules, &[], &[]);
        assert_eq!(
            names.set_pod(&workload),
            "10.0.0.9 db.test\n127.2.0.1 lan.test\n127.0.0.1 self.test\n10.7.0.1 vpn.test\n"
        );
        for (address, target) in [
            ("10.0.0.9:80", "10.0.0.9:80"),
            ("127.2.0.1:80", "192.168.1.1:80"),
        ] {
            let Some(Way::Agent(destination)) = names.way(address.parse().unwrap()) else {
                panic!("{address} does not lead to the agent");
            };
            assert_eq!(destination.targets, [target.parse::<Target>().unwrap()]);
        }
    }
}
