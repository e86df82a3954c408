//! The methods with which a scenario controls the network.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use super::balancer::{Balancer, Balancing};
use super::datagram::Firewall;
use super::dns::Answer;
use super::link::Link;
use super::nat::{Nat, NatConfig};
use super::network::SimNet;
use super::state::{BalancerId, HostId, NatId};
use super::trace::{Action, Record, Transport};

/// Returns an address by its number. Hosts, NATs and balancers have separate networks.
fn numbered_address(base: [u8; 4], number: usize) -> IpAddr {
    let base = u32::from(Ipv4Addr::from(base));
    let number = u32::try_from(number + 1).unwrap_or(1);
    Ipv4Addr::from(base + number).into()
}

impl SimNet {
    /// Adds a host with a public IPv4 and a public IPv6 address.
    #[must_use]
    pub fn add_host(&self, name: &str) -> HostId {
        self.with(|state| {
            let number = state.hosts.len();
            let low = u16::try_from(number + 1).unwrap_or(u16::MAX);
            let v6 = Ipv6Addr::new(0xfd00, 0, 0, 0, 0, 0, 0, low);
            let addresses = vec![numbered_address([10, 0, 0, 0], number), v6.into()];
            state.add_host(name, addresses, None)
        })
    }

    /// Adds a host with an IPv4 address that only hosts behind the same NAT can reach.
    #[must_use]
    pub fn add_host_behind(&self, name: &str, nat: NatId) -> HostId {
        self.with(|state| {
            let address = numbered_address([172, 16, 0, 0], state.hosts.len());
            state.add_host(name, vec![address], Some(nat))
        })
    }

    /// Adds a NAT with a new public address.
    #[must_use]
    pub fn add_nat(&self, config: NatConfig) -> NatId {
        self.with(|state| {
            let public = numbered_address([198, 18, 0, 0], state.nats.len());
            state.add_nat(Nat::new(config, public), public)
        })
    }

    /// Adds a load balancer without backends. `port` is that of its virtual address.
    #[must_use]
    pub fn add_balancer(&self, port: u16, policy: Balancing) -> BalancerId {
        self.with(|state| {
            let id = BalancerId(state.balancers.len());
            let address = SocketAddr::new(numbered_address([198, 19, 0, 0], id.0), port);
            let seed = state.seed;
            state.balancers.push(Balancer::new(address, policy, seed));
            id
        })
    }

    /// Returns the name of a host.
    #[must_use]
    pub fn name(&self, host: impl Into<HostId>) -> String {
        self.with(|state| state.host(host.into()).name.clone())
    }

    /// Returns the IPv4 address of a host.
    #[must_use]
    pub fn ip(&self, host: impl Into<HostId>) -> IpAddr {
        self.ips(host)
            .first()
            .copied()
            .unwrap_or(Ipv4Addr::UNSPECIFIED.into())
    }

    /// Returns all addresses of a host.
    #[must_use]
    pub fn ips(&self, host: impl Into<HostId>) -> Vec<IpAddr> {
        self.with(|state| state.host(host.into()).addresses.clone())
    }

    // ---- links

    /// Sets the properties of all links that have none of their own.
    pub fn set_default_link(&self, link: Link) {
        self.with(|state| state.default_link = link);
    }

    /// Sets the properties of the link in one direction.
    pub fn set_link(&self, from: impl Into<HostId>, to: impl Into<HostId>, link: Link) {
        self.with(|state| state.links.insert((from.into(), to.into()), link));
    }

    /// Sets the properties of the links in both directions.
    pub fn set_path(&self, a: impl Into<HostId>, b: impl Into<HostId>, link: Link) {
        let (a, b) = (a.into(), b.into());
        self.set_link(a, b, link.clone());
        self.set_link(b, a, link);
    }

    /// Lets the packets of `host` wait in the same queues as those of `owner`.
    pub fn share_lines(&self, host: impl Into<HostId>, owner: impl Into<HostId>) {
        self.with(|state| state.line_owners.insert(host.into(), owner.into()));
    }

    /// Cuts both directions. Datagrams in transit are lost.
    pub fn cut(&self, a: impl Into<HostId>, b: impl Into<HostId>) {
        let (a, b) = (a.into(), b.into());
        self.with(|state| state.cuts.extend([(a, b), (b, a)]));
    }

    /// Cuts one direction.
    pub fn cut_one_way(&self, from: impl Into<HostId>, to: impl Into<HostId>) {
        self.with(|state| state.cuts.insert((from.into(), to.into())));
    }

    /// Restores both directions.
    pub fn heal(&self, a: impl Into<HostId>, b: impl Into<HostId>) {
        let (a, b) = (a.into(), b.into());
        self.with(|state| {
            state.cuts.remove(&(a, b));
            state.cuts.remove(&(b, a));
        });
    }

    /// Cuts or restores the links between a host and all others.
    pub fn set_isolated(&self, host: impl Into<HostId>, isolated: bool) {
        self.with(|state| state.host(host.into()).isolated = isolated);
    }

    /// Restores all links that were cut.
    pub fn heal_all(&self) {
        self.with(|state| {
            state.cuts.clear();
            for host in &mut state.hosts {
                host.isolated = false;
            }
        });
    }

    /// Drops UDP in both directions until [`SimNet::allow_udp`], as a firewall does. TCP is not affected.
    pub fn drop_udp(&self, a: impl Into<HostId>, b: impl Into<HostId>) {
        let (a, b) = (a.into(), b.into());
        self.with(|state| state.udp_drops.extend([(a, b), (b, a)]));
    }

    /// Drops the packets of each UDP port of a host after it has carried `bytes`, as some firewalls do.
    pub fn cut_udp_flows(&self, host: impl Into<HostId>, bytes: usize) {
        self.narrow_udp_flows(host, bytes, 0);
    }

    /// Like [`SimNet::cut_udp_flows`], but packets of up to `small_bytes_max` still pass.
    pub fn narrow_udp_flows(&self, host: impl Into<HostId>, bytes: usize, small_bytes_max: usize) {
        let firewall = Firewall {
            flow_bytes_max: bytes,
            small_bytes_max,
        };
        self.with(|state| state.firewalls.insert(host.into(), firewall));
    }

    /// Reverts [`SimNet::drop_udp`].
    pub fn allow_udp(&self, a: impl Into<HostId>, b: impl Into<HostId>) {
        let (a, b) = (a.into(), b.into());
        self.with(|state| {
            state.udp_drops.remove(&(a, b));
            state.udp_drops.remove(&(b, a));
        });
    }

    /// Resets both sides of the TCP connections from `client` to `server`. Segments in transit are lost.
    pub fn reset_tcp(&self, client: impl Into<HostId>, server: impl Into<HostId>) {
        self.with(|state| state.reset_tcp((client.into(), server.into())));
    }

    /// Drops all further segments of the open TCP connections from `client` to `server`, as a firewall does that has
    /// lost its state. New connections work.
    pub fn silence_tcp(&self, client: impl Into<HostId>, server: impl Into<HostId>) {
        self.with(|state| state.silence_tcp((client.into(), server.into()), true));
    }

    /// Like [`Self::silence_tcp`], but the segments of `server` still arrive.
    pub fn silence_tcp_upwards(&self, client: impl Into<HostId>, server: impl Into<HostId>) {
        self.with(|state| state.silence_tcp((client.into(), server.into()), false));
    }

    // ---- hosts

    /// Kills a host. Its sockets disappear without notifying their peers, and packets to it are lost.
    pub fn kill(&self, host: impl Into<HostId>) {
        self.with(|state| state.kill(host.into()));
    }

    /// Restarts a killed host, without sockets. [`SimNet::network`] returns its new network interface.
    pub fn revive(&self, host: impl Into<HostId>) {
        self.with(|state| state.host(host.into()).up = true);
    }

    /// Freezes a host. It sends no packets, and receives those that arrive when it is resumed.
    pub fn freeze(&self, host: impl Into<HostId>) {
        self.with(|state| state.host(host.into()).frozen = true);
    }

    /// Resumes a frozen host.
    pub fn thaw(&self, host: impl Into<HostId>) {
        self.with(|state| state.thaw(host.into()));
    }

    // ---- NATs and balancers

    /// Removes all mappings of a NAT. The next outgoing packets get new ports, and packets to the old ports are lost.
    pub fn flush_nat(&self, nat: NatId) {
        self.with(|state| state.nats[nat.0].flush());
    }

    /// Changes the port of each mapping of a NAT.
    pub fn rebind_nat(&self, nat: NatId) {
        self.with(|state| {
            let now = state.now();
            state.nats[nat.0].rebind(now);
        });
    }

    /// Returns the number of open mappings of a NAT.
    #[must_use]
    pub fn nat_mappings(&self, nat: NatId) -> usize {
        self.with(|state| {
            let now = state.now();
            state.nats[nat.0].len(now)
        })
    }

    /// Returns the virtual address of a balancer.
    #[must_use]
    pub fn balancer_address(&self, balancer: BalancerId) -> SocketAddr {
        self.with(|state| state.balancers[balancer.0].address)
    }

    /// Adds a backend to a balancer.
    pub fn add_backend(&self, balancer: BalancerId, backend: SocketAddr) {
        self.with(|state| state.balancers[balancer.0].add(backend));
    }

    /// Removes a backend from a balancer. Its flows move to other backends.
    pub fn remove_backend(&self, balancer: BalancerId, backend: SocketAddr) {
        self.with(|state| state.balancers[balancer.0].remove(backend));
    }

    /// Sets the health of a backend. An unhealthy one keeps its flows, but gets no new ones.
    pub fn set_healthy(&self, balancer: BalancerId, backend: SocketAddr, healthy: bool) {
        self.with(|state| state.balancers[balancer.0].set_healthy(backend, healthy));
    }

    /// Returns the client and the backend of each flow of a balancer, including idle ones. Two connection attempts from
    /// the same socket are one flow.
    #[must_use]
    pub fn balancer_flows(&self, balancer: BalancerId) -> Vec<(SocketAddr, SocketAddr)> {
        self.with(|state| state.balancers[balancer.0].flows())
    }

    // ---- names

    /// Sets the resolver's answer for a name.
    pub fn set_name(&self, name: &str, answer: Answer) {
        self.with(|state| state.names.set(name, answer));
    }

    /// Returns the number of queries for a name.
    #[must_use]
    pub fn questions(&self, name: &str) -> usize {
        self.with(|state| state.names.questions(name))
    }

    // ---- trace

    /// Returns a hash of the time, addresses, size and result of each packet so far.
    #[must_use]
    pub fn trace_hash(&self) -> u64 {
        self.with(|state| state.trace.hash())
    }

    /// Returns the number of packets with this result.
    #[must_use]
    pub fn count(&self, transport: Transport, action: Action) -> u64 {
        self.with(|state| state.trace.count(transport, action))
    }

    /// Returns the number of packets for each result.
    #[must_use]
    pub fn counts(&self) -> BTreeMap<(Transport, Action), u64> {
        self.with(|state| state.trace.counts())
    }

    /// Returns the size of all datagrams that links have carried from and to a host, including headers.
    #[must_use]
    pub fn udp_bytes(&self, host: impl Into<HostId>) -> usize {
        self.with(|state| state.host(host.into()).udp_bytes)
    }

    /// Returns the records of the last packets.
    #[must_use]
    pub fn recent(&self) -> Vec<Record> {
        self.with(|state| state.trace.recent())
    }
}
