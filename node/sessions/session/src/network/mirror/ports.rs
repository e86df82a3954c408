//! Reads the ports of localhost that are open on the host and in the namespace.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead as _, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use mesh_io::ports::ephemeral_ports;
use mesh_proto::target::IpProtocol;

use crate::network::Side;

/// The states in the kernel's tables of a TCP listener, and of a UDP socket that is not connected.
const LISTENING: &str = "0A";
const UNCONNECTED: &str = "07";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Port {
    pub(super) protocol: IpProtocol,
    pub(super) number: u16,
}

/// The addresses at which a port is open: 127.0.0.1, 0.0.0.0, ::1 and ::.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Binding {
    pub(super) ipv4: bool,
    pub(super) any_ipv4: bool,
    pub(super) ipv6: bool,
    pub(super) any_ipv6: bool,
}

/// `init_pid` is a process in the namespace.
pub(super) async fn read(init_pid: u32) -> io::Result<BTreeMap<(Side, Port), Binding>> {
    #[expect(
        clippy::disallowed_methods,
        reason = "reading the tables takes milliseconds"
    )]
    let reading = mesh_io::tasks::spawn_blocking(move || {
        let mut ports = BTreeMap::new();
        // The sockets of clients have such ports, and only wait for responses.
        let of_clients = ephemeral_ports();
        for (side, process) in [
            (Side::Host, "self".to_owned()),
            (Side::Namespace, init_pid.to_string()),
        ] {
            for (protocol, table) in [
                (IpProtocol::Tcp, "tcp"),
                (IpProtocol::Tcp, "tcp6"),
                (IpProtocol::Udp, "udp"),
                (IpProtocol::Udp, "udp6"),
            ] {
                for address in read_table(&format!("/proc/{process}/net/{table}"), protocol)? {
                    let port = Port {
                        protocol,
                        number: address.port(),
                    };
                    let is_of_localhost = address.ip().is_unspecified()
                        || address.ip() == Ipv4Addr::LOCALHOST
                        || address.ip() == Ipv6Addr::LOCALHOST;
                    if !is_of_localhost
                        || (protocol == IpProtocol::Udp && of_clients.contains(&port.number))
                    {
                        continue;
                    }
                    let binding: &mut Binding = ports.entry((side, port)).or_default();
                    *match (address.is_ipv4(), address.ip().is_unspecified()) {
                        (true, false) => &mut binding.ipv4,
                        (true, true) => &mut binding.any_ipv4,
                        (false, false) => &mut binding.ipv6,
                        (false, true) => &mut binding.any_ipv6,
                    } = true;
                }
            }
        }
        Ok(ports)
    });
    reading.await?
}

/// The table of TCP begins with the listeners. `procfs` would also read the thousands of closed connections that follow
/// under load.
fn read_table(path: &str, protocol: IpProtocol) -> io::Result<Vec<SocketAddr>> {
    let table = match File::open(path) {
        // The kernel has no IPv6.
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        other => other?,
    };
    let mut addresses = Vec::new();
    for line in BufReader::new(table).lines().skip(1) {
        match parse_line(
            &line?,
            if protocol == IpProtocol::Tcp {
                LISTENING
            } else {
                UNCONNECTED
            },
        ) {
            Some(address) => addresses.push(address),
            None if protocol == IpProtocol::Tcp => break,
            None => {}
        }
    }
    Ok(addresses)
}

fn parse_line(line: &str, state: &str) -> Option<SocketAddr> {
    let mut fields = line.split_whitespace();
    let (words, port) = fields
        .nth(1)?
        .split_once(':')
        .filter(|_| fields.nth(1) == Some(state))?;
    let mut octets = Vec::new();
    for start in (0..words.len()).step_by(8) {
        octets.extend(
            u32::from_str_radix(words.get(start..start + 8)?, 16)
                .ok()?
                .to_ne_bytes(),
        );
    }
    let ip = match <[u8; 4]>::try_from(octets) {
        Ok(octets) => IpAddr::from(octets),
        Err(octets) => IpAddr::from(<[u8; 16]>::try_from(octets).ok()?),
    };
    Some((ip.to_canonical(), u16::from_str_radix(port, 16).ok()?).into())
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    socket_table,
    [
        "0: 0100007F:1F90 00000000:0000 0A",
        "1: 0000000000000000FFFF00000100007F:0035 0:0 0A"
    ],
    |text: &str| {
        if let Some(address) = parse_line(text, LISTENING) {
            assert_eq!(address.ip(), address.ip().to_canonical());
            assert_eq!(parse_line(text, UNCONNECTED), None);
        }
    }
);
