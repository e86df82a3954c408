//! The networks to which the host has a route other than the default: its subnets, and those of a VPN.

use std::fs;
use std::io::{self, ErrorKind, Read as _};
use std::net::{Ipv4Addr, Ipv6Addr};

use ipnet::IpNet;
use nix::libc;
use rustix::net::netlink::SocketAddrNetlink;
use socket2::{Domain, Socket, Type};

use super::rules::PRIVATE_NETWORKS;

/// VPNs that replace the default route use two routes of this length.
const DEFAULT_PREFIX_MAX: u8 = 1;

/// The flag of IPv6 routes that lead nowhere (`RTF_REJECT`).
const REJECTS: u32 = 0x200;

/// The groups of rtnetlink(7) that announce changes. The kernel removes the IPv4 routes of a link or an address silently.
const GROUPS: libc::c_int = libc::RTMGRP_LINK
    | libc::RTMGRP_IPV4_IFADDR
    | libc::RTMGRP_IPV4_ROUTE
    | libc::RTMGRP_IPV6_ROUTE;

/// The most notifications that one check discards.
const NOTIFICATIONS_MAX: usize = 1024;

/// Detects changes of the routes. It reads them only after a notification of the kernel.
pub(super) struct RouteWatcher {
    /// Without it, each check reads the routes.
    notifications: Option<Socket>,
    /// A notification can precede its change, so the next check reads the routes too.
    was_notified: bool,
    routes: Vec<IpNet>,
}

impl RouteWatcher {
    pub(super) fn new() -> Self {
        Self {
            notifications: subscribe().ok(),
            was_notified: true,
            routes: read(),
        }
    }

    /// Returns whether the routes have changed since the last call.
    pub(super) fn has_changed(&mut self) -> bool {
        let is_notified = self.notifications.as_ref().is_none_or(take_notifications);
        let was_notified = std::mem::replace(&mut self.was_notified, is_notified);
        if !is_notified && !was_notified {
            return false;
        }
        let old = std::mem::replace(&mut self.routes, read());
        old != self.routes
    }
}

fn subscribe() -> io::Result<Socket> {
    let domain = Domain::from(libc::AF_NETLINK);
    let socket = Socket::new(domain, Type::RAW, Some(libc::NETLINK_ROUTE.into()))?;
    socket.set_nonblocking(true)?;
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, GROUPS.cast_unsigned()))?;
    Ok(socket)
}

/// Returns whether there were any. An error counts as one, because it reports that some were lost.
fn take_notifications(mut socket: &Socket) -> bool {
    let results = std::iter::repeat_with(|| socket.read(&mut [0]).map_err(|error| error.kind()));
    let taken = results.take_while(|result| *result != Err(ErrorKind::WouldBlock));
    taken.take(NOTIFICATIONS_MAX).count() > 0
}

/// Returns the routes of all tables that concern private addresses, sorted and merged.
pub(super) fn read() -> Vec<IpNet> {
    // `/proc/net/route` has only the main table, but WireGuard and Tailscale use others.
    let [ipv4, ipv6] = ["fib_trie", "ipv6_route"]
        .map(|name| fs::read_to_string(format!("/proc/net/{name}")).unwrap_or_default());
    parse(&ipv4, &ipv6)
}

fn parse(ipv4: &str, ipv6: &str) -> Vec<IpNet> {
    let mut leaf: Option<Ipv4Addr> = None;
    let ipv4 =
        ipv4.lines().filter_map(
            |line| match line.split_whitespace().collect::<Vec<_>>()[..] {
                ["|--", address] => {
                    leaf = address.parse().ok();
                    None
                }
                [length, _, "UNICAST" | "LOCAL", ..] => {
                    IpNet::new(leaf?.into(), length.strip_prefix('/')?.parse().ok()?).ok()
                }
                _ => None,
            },
        );
    let ipv6 = ipv6.lines().filter_map(|line| {
        let [address, length, .., flags, _] = line.split_whitespace().collect::<Vec<_>>()[..]
        else {
            return None;
        };
        let address = Ipv6Addr::from(u128::from_str_radix(address, 16).ok()?);
        let network = IpNet::new(address.into(), u8::from_str_radix(length, 16).ok()?).ok();
        network.filter(|_| u32::from_str_radix(flags, 16).is_ok_and(|flags| flags & REJECTS == 0))
    });
    let is_relevant = |route: &IpNet| {
        route.prefix_len() > DEFAULT_PREFIX_MAX
            && PRIVATE_NETWORKS
                .iter()
                .any(|private| private.contains(route) || route.contains(private))
    };
    IpNet::aggregate(&ipv4.chain(ipv6).filter(is_relevant).collect())
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    route_table,
    [
        "|-- 10.1.0.0\n/16 link UNICAST\n",
        "fd000000000000000000000000000000 40 00000001 eth0\n"
    ],
    |text: &str| {
        assert!(
            parse(text, text)
                .iter()
                .all(|route| *route == route.trunc())
        );
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_routes_of_all_tables_are_found() {
        let ipv4 = "Id 52:\n |-- 100.100.100.100\n /32 link UNICAST\nMain:\n +-- 0.0.0.0/0 3 0 5\n |-- 0.0.0.0\n /1 universe UNICAST\n \
            /0 universe UNICAST\n |-- 10.9.0.0\n /16 universe BLACKHOLE\n |-- 192.168.1.0\n /24 link UNICAST\n |-- 192.168.1.5\n \
            /32 host LOCAL\n |-- 198.51.100.0\n /24 link UNICAST\n";
        let route = |network: &str, flags: &str| {
            format!("{network:0<32} 30 0 00 0 00000100 00000001 00000000 {flags} wg0\n")
        };
        let ipv6 = [
            route("fd7a", "00000001"),
            route("fd7b", "00200200"),
            route("2001", "00000001"),
        ]
        .concat();
        let found: Vec<_> = parse(ipv4, &ipv6).iter().map(IpNet::to_string).collect();
        assert_eq!(found, ["100.100.100.100/32", "192.168.1.0/24", "fd7a::/48"]);
    }
}
