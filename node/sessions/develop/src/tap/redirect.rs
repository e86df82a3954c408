//! Redirects the connections for a pod's ports to the tap, and connects the tap to the application.
//!
//! All state is in one nftables table, which the kernel removes with the netlink socket that created it.

mod rules;

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;

use netlink_packet_core::{NetlinkMessage, NetlinkPayload};
use netlink_packet_netfilter::NetfilterMessage;
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use socket2::{Domain, SockRef, Socket, Type};
use tokio::net::{TcpSocket, TcpStream};

/// How long a port stays redirected after [`Redirect::set_ports`].
pub(super) const PORT_TIMEOUT: Duration = Duration::from_secs(3);
/// Keeps the redirected ports within one netlink attribute.
const PORTS_MAX: usize = 1024;
/// An error repeats its request, which has 16 bytes for each port.
const REPLY_BYTES_MAX: usize = 32 * 1024;
/// In connections. The kernel lowers it to `net.core.somaxconn`.
const BACKLOG: i32 = 65_535;
/// The time limit of the first attempt to connect. Each further attempt has twice as long.
const FIRST_CONNECT_TIMEOUT: Duration = Duration::from_millis(100);
const CONNECT_ATTEMPTS: u32 = 7;
/// The buffers of a connection to the application count against the pod's memory. With the large segments of
/// loopback, the kernel would give both ends megabytes.
const RECEIVE_BUFFER_BYTES: usize = 64 << 10;
const SEGMENT_BYTES: u32 = 1448;

/// The table `inet mesh-PORT`. Dropping it breaks the connections through the tap, so drain them first.
#[derive(Debug)]
pub(super) struct Redirect {
    socket: OwnedFd,
    table: String,
}

impl Redirect {
    /// Creates the table, without ports.
    pub(super) fn new(listener_port: u16) -> io::Result<Self> {
        Self::create(listener_port).map_err(explain)
    }

    /// Redirects new connections to exactly these ports for [`PORT_TIMEOUT`], in one transaction.
    pub(super) fn set_ports(&mut self, ports: &BTreeSet<u16>) -> io::Result<()> {
        if ports.len() > PORTS_MAX {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!(
                    "cannot redirect {} ports: intercept at most {PORTS_MAX}",
                    ports.len()
                ),
            ));
        }
        self.commit(&rules::set_ports(&self.table, ports))
            .map_err(explain)
    }

    fn create(listener_port: u16) -> Result<Self, Errno> {
        let socket = rustix::net::socket_with(
            AddressFamily::NETLINK,
            SocketType::RAW,
            SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
            Some(netlink::NETFILTER),
        )?;
        let redirect = Self {
            socket,
            table: format!("mesh-{listener_port}"),
        };
        let create =
            |local_only| redirect.commit(&rules::table(&redirect.table, listener_port, local_only));
        match create(true) {
            // Some kernels lack `fib`, which only matters in a pod that routes for others.
            Err(Errno::NOENT) => create(false),
            result => result,
        }?;
        Ok(redirect)
    }

    /// Returns the first error of the transaction. The kernel runs it within `send`, and replies only with errors.
    fn commit(&self, batch: &[u8]) -> Result<(), Errno> {
        rustix::net::send(&self.socket, batch, SendFlags::empty())?;
        let mut result = Ok(());
        let mut reply = vec![0; REPLY_BYTES_MAX];
        loop {
            match rustix::net::recv(&self.socket, &mut reply[..], RecvFlags::empty()) {
                Ok((length, _)) => result = result.and(Err(error_code(&reply[..length]))),
                Err(Errno::AGAIN) => return result,
                Err(error) => return Err(error),
            }
        }
    }
}

/// Returns a non-blocking listener on a free port, for both families if the pod has IPv6.
pub(super) fn listen() -> io::Result<std::net::TcpListener> {
    let bind = |ip: IpAddr| {
        let address = SocketAddr::new(ip, 0);
        let socket = Socket::new(
            Domain::for_address(address),
            Type::STREAM.nonblocking(),
            None,
        )?;
        if ip.is_ipv6() {
            socket.set_only_v6(false)?;
        }
        socket.bind(&address.into())?;
        socket.listen(BACKLOG)?;
        io::Result::Ok(socket.into())
    };
    bind(Ipv6Addr::UNSPECIFIED.into()).or_else(|_| bind(Ipv4Addr::UNSPECIFIED.into()))
}

/// Returns the address that the client connected to, or an error if the connection was not redirected.
pub(super) fn original_destination(socket: &TcpStream) -> io::Result<SocketAddr> {
    let local = socket.local_addr()?;
    let original = match local.ip().to_canonical() {
        IpAddr::V4(_) => SockRef::from(socket).original_dst_v4(),
        IpAddr::V6(_) => SockRef::from(socket).original_dst_v6(),
    }?;
    original
        .as_socket()
        .filter(|original| is_application(*original, local.port()))
        .ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::InvalidInput,
                "the connection was not redirected: connect to the application's port at the pod's address",
            )
        })
}

/// Connects to the application, which sees an IPv4 `client` as its peer while a [`Redirect`] exists.
/// For IPv6 it sees the pod's address.
pub(super) async fn connect(client: IpAddr, destination: SocketAddr) -> io::Result<TcpStream> {
    // The kernel drops the SYN if a direct connection of the client has the translated port.
    // A new socket has another port.
    for attempt in 0..CONNECT_ATTEMPTS {
        let connecting = socket_for(client, destination)?.connect(destination);
        if let Ok(result) =
            tokio::time::timeout(FIRST_CONNECT_TIMEOUT * (1 << attempt), connecting).await
        {
            return result;
        }
    }
    Err(io::Error::new(
        io::ErrorKind::TimedOut,
        format!("the application does not accept connections at {destination}"),
    ))
}

/// Returns the port that the application sees for a socket of [`connect`], together with its client's address.
pub(super) fn translated_port(local: &SocketAddr) -> u16 {
    !local.port()
}

fn socket_for(client: IpAddr, destination: SocketAddr) -> io::Result<TcpSocket> {
    let socket = match destination {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => TcpSocket::new_v6()?,
    };
    let options = SockRef::from(&socket);
    options.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
    options.set_tcp_mss(SEGMENT_BYTES)?;
    if let (IpAddr::V4(client), true) = (client.to_canonical(), destination.is_ipv4()) {
        // The priority carries the address because it has no effect on loopback, whereas arbitrary
        // marks could match the rules of other software. The rule copies its bytes as they are in memory.
        options.set_mark(rules::MARK)?;
        options.set_priority(u32::from_ne_bytes(client.octets()))?;
    }
    Ok(socket)
}

/// The redirect precedes the kernel's check for packets that arrive with a loopback destination.
fn is_application(original: SocketAddr, listener_port: u16) -> bool {
    let ip = original.ip().to_canonical();
    original.port() != listener_port && !ip.is_loopback() && !ip.is_unspecified()
}

fn error_code(reply: &[u8]) -> Errno {
    match NetlinkMessage::<NetfilterMessage>::deserialize(reply).map(|message| message.payload) {
        Ok(NetlinkPayload::Error(error)) => {
            Errno::from_io_error(&error.to_io()).unwrap_or(Errno::PROTO)
        }
        _ => Errno::PROTO,
    }
}

fn explain(code: Errno) -> io::Error {
    let remedy = match code {
        Errno::PERM | Errno::ACCESS => "run the tap as root with the capability NET_ADMIN",
        Errno::PROTONOSUPPORT | Errno::AFNOSUPPORT => {
            "the kernel lacks nftables; use a node with the module nf_tables"
        }
        Errno::NOENT => {
            "the kernel lacks NAT for nftables; use a node with the modules nft_chain_nat, nft_nat and nft_redir"
        }
        Errno::OPNOTSUPP | Errno::INVAL => {
            "the kernel lacks nftables, its NAT or its owned tables; use a node with Linux 5.12 or later and the modules nf_tables and nft_chain_nat"
        }
        _ => "see the node's kernel log",
    };
    let error = io::Error::from(code);
    io::Error::new(
        error.kind(),
        format!("cannot redirect the pod's ports: {error}: {remedy}"),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tap_and_loopback_are_not_destinations() {
        for (original, expected) in [
            ("10.0.0.2:80", true),
            ("[fd00::2]:80", true),
            ("10.0.0.2:40000", false),
            ("127.0.0.1:80", false),
            ("127.1.2.3:80", false),
            ("0.0.0.0:80", false),
            ("[::1]:80", false),
            ("[::ffff:127.0.0.1]:80", false),
        ] {
            assert_eq!(
                is_application(original.parse().unwrap(), 40_000),
                expected,
                "{original}"
            );
        }
    }

    #[test]
    fn errors_name_the_remedy() {
        for (code, remedy) in [
            (Errno::PERM, "NET_ADMIN"),
            (Errno::PROTONOSUPPORT, "nf_tables"),
            (Errno::NOENT, "nft_redir"),
            (Errno::OPNOTSUPP, "Linux 5.12"),
        ] {
            assert!(explain(code).to_string().contains(remedy), "{code}");
        }
    }
}
