//! Finds forwards that clients of `localhost` may miss, because another program has their port on the other loopback address.

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use mesh_proto::target::IpProtocol;
use mesh_user::spec::{ForwardRange, Local};

/// Returns at most one warning for each forward. The command must not listen yet, or it would find its own ports.
pub(super) fn warnings(forwards: &[ForwardRange]) -> Vec<String> {
    forwards
        .iter()
        .filter(|range| range.protocol() == IpProtocol::Tcp && !range.has_free_port())
        .filter_map(|range| range.specs().find_map(|spec| warning(&spec.local)))
        .collect()
}

fn warning(local: &Local) -> Option<String> {
    let Local::Tcp(own) = local else { return None };
    let other: SocketAddr = match own.ip() {
        IpAddr::V4(Ipv4Addr::LOCALHOST) => (Ipv6Addr::LOCALHOST, own.port()).into(),
        IpAddr::V6(Ipv6Addr::LOCALHOST) => (Ipv4Addr::LOCALHOST, own.port()).into(),
        IpAddr::V4(_) | IpAddr::V6(_) => return None,
    };
    let error = mesh_os::net::bind_tcp(other).err()?;
    (error.kind() == ErrorKind::AddrInUse).then(|| {
        format!("another program listens on {other}, so clients of localhost reach either that or the forward on {own}; choose another port")
    })
}
