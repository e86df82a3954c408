//! Refuses an address that overlaps with that of another socket, as Linux does.
//!
//! macOS and Windows let one program listen on `127.0.0.1:5432` while another one has `0.0.0.0:5432`, and give the local
//! clients to the first. They do refuse the same address twice, so a trial bind of the other address finds its owner.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use socket2::{Domain, Socket, Type};

/// Fails with `AddrInUse` if a socket of this kind has an address that overlaps with `address`.
pub(super) fn check(address: SocketAddr, kind: Type) -> io::Result<()> {
    check_with(address, &|other| try_bind(other, kind))
}

fn check_with(address: SocketAddr, bind: &dyn Fn(SocketAddr) -> io::Result<()>) -> io::Result<()> {
    if address.port() == 0 {
        return Ok(());
    }
    for ip in overlapping(address.ip()) {
        match bind(SocketAddr::new(*ip, address.port())) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Err(error),
            // For example, the host has no IPv6.
            Ok(()) | Err(_) => {}
        }
    }
    Ok(())
}

/// `[::]` usually accepts IPv4 too. A listener on all addresses takes no clients from a more specific one, so only
/// loopback is checked for it: there, its own clients would reach the other program.
fn overlapping(ip: IpAddr) -> &'static [IpAddr] {
    const ANY_V4: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);
    const ANY_V6: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);
    const LOOPBACK_V4: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
    const LOOPBACK_V6: IpAddr = IpAddr::V6(Ipv6Addr::LOCALHOST);
    match ip.to_canonical() {
        ANY_V4 => &[ANY_V6, LOOPBACK_V4],
        ANY_V6 => &[ANY_V4, LOOPBACK_V4, LOOPBACK_V6],
        IpAddr::V4(_) => &[ANY_V4, ANY_V6],
        IpAddr::V6(_) => &[ANY_V6],
    }
}

/// The socket never listens, so no client can connect to it.
fn try_bind(address: SocketAddr, kind: Type) -> io::Result<()> {
    let socket = Socket::new(Domain::for_address(address), kind, None)?;
    if address.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    // Otherwise connections in TIME-WAIT, and listeners on unrelated addresses, would count too.
    #[cfg(unix)]
    socket.set_reuse_address(true)?;
    socket.bind(&address.into())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, UdpSocket};

    use super::*;

    #[test]
    fn overlaps_are_found_on_a_system_that_refuses_only_equal_addresses() {
        for (held, wanted, is_refused) in [
            ("0.0.0.0:5432", "127.0.0.1:5432", true),
            ("0.0.0.0:5432", "192.0.2.1:5432", true),
            ("0.0.0.0:5432", "[::ffff:127.0.0.1]:5432", true),
            ("0.0.0.0:5432", "[::]:5432", true),
            ("[::]:5432", "127.0.0.1:5432", true),
            ("[::]:5432", "[::1]:5432", true),
            ("[::]:5432", "0.0.0.0:5432", true),
            ("127.0.0.1:5432", "0.0.0.0:5432", true),
            ("[::1]:5432", "[::]:5432", true),
            ("0.0.0.0:5432", "[::1]:5432", false),
            ("0.0.0.0:5432", "127.0.0.1:5433", false),
            ("127.0.0.2:5432", "127.0.0.1:5432", false),
            ("[::1]:5432", "127.0.0.1:5432", false),
        ] {
            let bind = |address: SocketAddr| match address {
                _ if address.to_string() == held => Err(io::ErrorKind::AddrInUse.into()),
                SocketAddr::V6(_) => Err(io::ErrorKind::Unsupported.into()),
                SocketAddr::V4(_) => Ok(()),
            };
            let result = check_with(wanted.parse().unwrap(), &bind);
            assert_eq!(result.is_err(), is_refused, "{wanted} beside {held}");
        }
    }

    #[test]
    fn a_trial_bind_finds_real_sockets() {
        let tcp = TcpListener::bind("127.0.0.1:0").unwrap();
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        for (held, kind) in [
            (tcp.local_addr(), Type::STREAM),
            (udp.local_addr(), Type::DGRAM),
        ] {
            let wanted = (Ipv4Addr::UNSPECIFIED, held.unwrap().port()).into();
            assert_eq!(
                check(wanted, kind).unwrap_err().kind(),
                io::ErrorKind::AddrInUse
            );
        }
    }
}
