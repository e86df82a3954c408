//! The addresses that count as one client for limits.

use std::net::{IpAddr, Ipv6Addr};

/// Returns the address itself, or for IPv6 its /64, because a host can use all addresses of that network.
pub fn source_of(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
        address @ IpAddr::V4(_) => address,
    }
}
