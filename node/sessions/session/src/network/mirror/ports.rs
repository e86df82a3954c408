//! Reads the ports of localhost that are open on the host and in the namespace.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::ops::RangeInclusive;
use std::path::Path;

use mesh_io::ports::ephemeral_ports;
use mesh_proto::target::IpProtocol;
use netlink_packet_core::{
    NLM_F_DUMP, NLM_F_REQUEST, NLMSG_DONE, NLMSG_ERROR, NetlinkBuffer, NetlinkMessage,
    Parseable as _,
};
use netlink_packet_sock_diag::SockDiagMessage;
use netlink_packet_sock_diag::constants::{AF_INET, AF_INET6, IPPROTO_TCP, IPPROTO_UDP};
use netlink_packet_sock_diag::inet::{
    ExtensionFlags, InetRequest, InetResponseHeader, SocketId, StateFlags,
};
use nix::libc;
use procfs::net::{TcpNetEntries, UdpState};
use procfs::process::Process;
use procfs::{FromBufReadSI as _, ProcResult};
use socket2::{Domain, Socket, Type};

use crate::namespace::sockets;
use crate::network::Side;

/// The size of the buffer for a part of a response, in bytes. netlink(7) requires at least this much.
const PART_BYTES: usize = 8 << 10;

/// The state of a TCP listener in the tables of `/proc`.
const LISTENING: &str = "0A";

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

/// The addresses of TCP listeners, and of UDP sockets that are not connected.
type OpenSockets = Vec<(IpProtocol, SocketAddr)>;

/// Reads the open ports of both sides.
pub(super) struct PortReader {
    sources: [(Side, SocketSource); 2],
    /// The UDP sockets of clients have such ports, and only wait for responses.
    of_clients: RangeInclusive<u16>,
}

impl PortReader {
    /// `directory` is that of the session, and `init_pid` a process in its namespace.
    pub(super) async fn open(directory: &Path, init_pid: u32) -> Self {
        let namespace = SocketSource {
            diagnostics: sockets::diagnostics(directory).await.ok(),
            unsupported: Vec::new(),
            pid: init_pid,
        };
        Self {
            sources: [
                (Side::Host, SocketSource::of_host()),
                (Side::Namespace, namespace),
            ],
            of_clients: ephemeral_ports(),
        }
    }

    pub(super) async fn read(&mut self) -> io::Result<BTreeMap<(Side, Port), Binding>> {
        let mut ports = BTreeMap::new();
        for (side, source) in &mut self.sources {
            for (protocol, address) in source.read().await? {
                let ip = address.ip().to_canonical();
                let number = address.port();
                let is_of_localhost =
                    ip.is_unspecified() || ip == Ipv4Addr::LOCALHOST || ip == Ipv6Addr::LOCALHOST;
                if !is_of_localhost
                    || (protocol == IpProtocol::Udp && self.of_clients.contains(&number))
                {
                    continue;
                }
                let port = Port { protocol, number };
                let binding: &mut Binding = ports.entry((*side, port)).or_default();
                *match (ip.is_ipv4(), ip.is_unspecified()) {
                    (true, false) => &mut binding.ipv4,
                    (true, true) => &mut binding.any_ipv4,
                    (false, false) => &mut binding.ipv6,
                    (false, true) => &mut binding.any_ipv6,
                } = true;
            }
        }
        Ok(ports)
    }
}

/// Lists the open sockets of one network namespace.
///
/// It uses sock_diag(7), which visits only the listeners. The tables in `/proc` take a hundred times as long, because
/// the kernel walks the connections of all namespaces. They serve only kernels without `tcp_diag` or `udp_diag`.
struct SocketSource {
    /// `None` after a failure that may have left a part of a response in the socket.
    diagnostics: Option<Socket>,
    /// The protocols whose module is missing. The kernel would try to load it for each request.
    unsupported: Vec<IpProtocol>,
    /// A process in the namespace.
    pid: u32,
}

impl SocketSource {
    fn of_host() -> Self {
        let domain = Domain::from(libc::AF_NETLINK);
        let protocol = libc::NETLINK_SOCK_DIAG.into();
        Self {
            diagnostics: Socket::new(domain, Type::RAW, Some(protocol)).ok(),
            unsupported: Vec::new(),
            pid: std::process::id(),
        }
    }

    async fn read(&mut self) -> io::Result<OpenSockets> {
        let mut open = Vec::new();
        for protocol in [IpProtocol::Tcp, IpProtocol::Udp] {
            let addresses = self.read_protocol(protocol).await?;
            open.extend(addresses.into_iter().map(|address| (protocol, address)));
        }
        Ok(open)
    }

    async fn read_protocol(&mut self, protocol: IpProtocol) -> io::Result<Vec<SocketAddr>> {
        if let Some(diagnostics) = &self.diagnostics
            && !self.unsupported.contains(&protocol)
        {
            match query(diagnostics, protocol) {
                Ok(addresses) => return Ok(addresses),
                Err(error) if error.kind() == io::ErrorKind::Unsupported => {
                    self.unsupported.push(protocol);
                }
                Err(_) => self.diagnostics = None,
            }
        }
        let pid = self.pid;
        #[expect(
            clippy::disallowed_methods,
            reason = "reading the tables takes milliseconds"
        )]
        let reading = mesh_io::tasks::spawn_blocking(move || read_tables(pid, protocol));
        reading.await?.map_err(io::Error::other)
    }
}

/// Does not block, because the kernel writes each part of a response within `send` or the previous `read`.
fn query(mut diagnostics: &Socket, protocol: IpProtocol) -> io::Result<Vec<SocketAddr>> {
    let mut addresses = Vec::new();
    let mut part = [0; PART_BYTES];
    for family in [AF_INET, AF_INET6] {
        diagnostics.send(&request(protocol, family))?;
        loop {
            let length = diagnostics.read(&mut part)?;
            if parse_part(&part[..length], |address| addresses.push(address))? {
                break;
            }
        }
    }
    Ok(addresses)
}

fn request(protocol: IpProtocol, family: u8) -> Vec<u8> {
    let (protocol, states) = match protocol {
        IpProtocol::Tcp => (IPPROTO_TCP, StateFlags::LISTEN),
        IpProtocol::Udp => (IPPROTO_UDP, StateFlags::CLOSE),
    };
    let mut message = NetlinkMessage::from(SockDiagMessage::InetRequest(InetRequest {
        family,
        protocol,
        extensions: ExtensionFlags::empty(),
        states,
        // All zeros, which match every socket of either family.
        socket_id: SocketId::new_v4(),
    }));
    message.header.flags = NLM_F_REQUEST | NLM_F_DUMP;
    message.finalize();
    let mut bytes = vec![0; message.buffer_len()];
    message.serialize(&mut bytes);
    bytes
}

/// Passes the address of each socket to `found`. Returns whether the response is complete.
fn parse_part(mut part: &[u8], mut found: impl FnMut(SocketAddr)) -> io::Result<bool> {
    loop {
        let message = NetlinkBuffer::new_checked(part).map_err(io::Error::other)?;
        if [NLMSG_DONE, NLMSG_ERROR].contains(&message.message_type()) {
            // Both begin with an error code.
            return match message.payload().first_chunk::<4>() {
                Some([0, 0, 0, 0]) | None => Ok(true),
                Some(_) => Err(io::ErrorKind::Unsupported.into()),
            };
        }
        let socket = InetResponseHeader::parse(message.payload()).map_err(io::Error::other)?;
        found(
            (
                socket.socket_id.source_address,
                socket.socket_id.source_port,
            )
                .into(),
        );
        let length = (message.length() as usize).next_multiple_of(4);
        part = part.get(length..).unwrap_or_default();
        if part.is_empty() {
            return Ok(false);
        }
    }
}

/// Ignores a missing table of IPv6, which the kernel may lack.
fn read_tables(pid: u32, protocol: IpProtocol) -> ProcResult<Vec<SocketAddr>> {
    match protocol {
        IpProtocol::Tcp => {
            let read = |table: &str| {
                let file = File::open(format!("/proc/{pid}/net/{table}"))?;
                read_listeners(BufReader::new(file))
            };
            Ok([read("tcp")?, read("tcp6").unwrap_or_default()].concat())
        }
        IpProtocol::Udp => {
            let process = Process::new(pid.cast_signed())?;
            let tables = [process.udp()?, process.udp6().unwrap_or_default()];
            let sockets = tables.into_iter().flatten();
            let unconnected = sockets.filter(|socket| socket.state == UdpState::Close);
            Ok(unconnected.map(|socket| socket.local_address).collect())
        }
    }
}

/// Reads only the start of a TCP table, which has the listeners. Under load, thousands of connections follow them.
fn read_listeners(mut table: impl BufRead) -> ProcResult<Vec<SocketAddr>> {
    let mut text = String::new();
    // procfs expects the header.
    table.read_line(&mut text)?;
    for line in table.lines() {
        let line = line?;
        if line.split_whitespace().nth(3) != Some(LISTENING) {
            break;
        }
        text.push_str(&line);
        text.push('\n');
    }
    let listeners = TcpNetEntries::from_buf_read(text.as_bytes(), procfs::current_system_info())?;
    Ok(listeners
        .0
        .iter()
        .map(|socket| socket.local_address)
        .collect())
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    socket_list,
    [
        [&b"\x58\0\0\0\x14\0"[..], &[0; 10], &[AF_INET; 72]].concat(),
        [&b"\x14\0\0\0\x03\0"[..], &[0; 14]].concat()
    ],
    |data: &[u8]| {
        let mut sockets = 0;
        let _ = parse_part(data, |_| sockets += 1);
        // The headers of netlink and of a socket.
        assert!(sockets * (16 + 72) <= data.len());
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_tables_are_read_only_for_a_protocol_without_sock_diag() {
        // No process has this id, so reading its tables fails.
        let mut source = SocketSource {
            pid: 0,
            unsupported: vec![IpProtocol::Udp],
            ..SocketSource::of_host()
        };
        let diagnostics = source.diagnostics.as_ref();
        let has_tcp_diag = diagnostics.is_some_and(|socket| query(socket, IpProtocol::Tcp).is_ok());
        assert!(source.read_protocol(IpProtocol::Udp).await.is_err());
        let listeners = source.read_protocol(IpProtocol::Tcp).await;
        assert_eq!(listeners.is_ok(), has_tcp_diag);

        source.diagnostics = None;
        source.pid = std::process::id();
        source.read().await.unwrap();
    }

    #[test]
    fn a_tcp_table_is_read_up_to_its_first_connection() {
        let line = |port: u16, state: &str| {
            format!("0: 00000000:{port:04X} 00000000:0000 {state} 0:0 00:0 0 0 0 1\n")
        };
        let entries = [line(80, LISTENING), line(81, "01"), line(82, LISTENING)];
        let table = format!("header\n{}", entries.concat());
        let listeners = read_listeners(table.as_bytes()).unwrap();
        assert_eq!(listeners, [SocketAddr::from((Ipv4Addr::UNSPECIFIED, 80))]);
    }
}
