//! Sockets that behave alike on all systems.
//!
//! No socket is inherited by a program that this process starts: the standard library, socket2 and tokio create them so.

mod flow;
mod names;
pub mod origin;
mod overlap;
mod quic;
#[cfg(linux)]
mod steering;
mod tcp;
#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

use std::io;
use std::net::SocketAddr;
use std::path::Path;

use socket2::{Domain, Protocol, Socket, Type};

pub use self::flow::{Datagram, FlowSocket};
pub(crate) use self::names::is_multicast_name;
pub use self::names::lookup_host;
pub use self::quic::{QuicSocket, can_steer, route_mtu, share_port, steer};
pub use self::system::{UnixListener, UnixStream};
pub use self::tcp::{TcpStream, limit_unsent_bytes, prefer_bbr};
#[cfg(unix)]
use self::unix as system;
#[cfg(windows)]
use self::windows as system;

/// Whether an accepted connection has all options of its listener.
pub const ACCEPT_INHERITS_OPTIONS: bool = cfg!(linux);

/// Whether a connection to a closed port fails late, even on loopback. Windows repeats its SYN for two seconds.
pub const REFUSES_SLOWLY: bool = cfg!(windows);

/// Whether QUIC probes for packets above its minimum size, which needs a socket that forbids fragmentation.
pub const PROBES_MTU: bool = cfg!(unix);

/// A smaller buffer than this is no better than the system's default.
const BUFFER_BYTES_MIN: usize = 64 << 10;

/// Length of the queue of connections that a listener of [`listen_tcp`] has not accepted yet.
const BACKLOG: i32 = 128;

/// Listens on the caller's runtime, for a server with few clients.
///
/// # Errors
/// As [`bind_tcp`].
pub fn listen_tcp(address: SocketAddr) -> io::Result<tokio::net::TcpListener> {
    let socket = bind_tcp(address)?;
    socket.listen(BACKLOG)?;
    tokio::net::TcpListener::from_std(socket.into())
}

/// Binds a TCP socket that does not listen yet. Connections in TIME-WAIT do not occupy the port, but another listener
/// does. `[::]` also accepts IPv4, unless a Unix host is configured otherwise.
///
/// # Errors
/// Returns an error if the address is in use, is reserved, or does not belong to this host.
pub fn bind_tcp(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(
        Domain::for_address(address),
        Type::STREAM,
        Some(Protocol::TCP),
    )?;
    // Windows ignores TIME-WAIT anyway. There, the option would take the port from a running program. Its opposite,
    // SO_EXCLUSIVEADDRUSE, would keep a restarted node from its port until the old connections have ended.
    #[cfg(unix)]
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    bind(&socket, address)?;
    Ok(socket)
}

/// Binds a socket, unless another one has the port on all addresses. `[::]` also accepts IPv4,
/// unless a Unix host is configured otherwise.
///
/// # Errors
/// As [`bind_tcp`].
pub fn bind(socket: &Socket, address: SocketAddr) -> io::Result<()> {
    // This depends on the kernel, so `cfg(linux)` would be wrong for a portable build.
    if !cfg!(target_os = "linux") {
        overlap::check(address, socket.r#type()?)?;
    }
    #[cfg(windows)]
    if address.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    socket.bind(&address.into())
}

/// Returns the address to which a new socket must connect to reach `address`. Windows accepts neither an IPv4-mapped
/// address, nor an unspecified one for this host.
#[must_use]
pub fn destination(address: SocketAddr) -> SocketAddr {
    if cfg!(windows) {
        explicit(address)
    } else {
        address
    }
}

fn explicit(mut address: SocketAddr) -> SocketAddr {
    use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
    address.set_ip(match address.ip().to_canonical() {
        IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
        ip @ (IpAddr::V4(_) | IpAddr::V6(_)) => ip,
    });
    address
}

/// Requests buffers of `bytes` in both directions. The socket may get smaller ones.
pub fn request_buffers(socket: &Socket, bytes: usize) {
    for set in [Socket::set_recv_buffer_size, Socket::set_send_buffer_size] {
        // Linux reduces a size that is too large, but macOS rejects it.
        let mut bytes = bytes;
        while set(socket, bytes).is_err() && bytes > BUFFER_BYTES_MIN {
            bytes /= 2;
        }
    }
}

/// Listens on a Unix socket that only the current user may connect to. Replaces a socket file without a listener.
///
/// # Errors
/// Returns an error if the path is in use or cannot be created, or the system lacks [`crate::Feature::UnixSockets`].
pub fn listen_unix(path: &Path, backlog: i32) -> io::Result<UnixListener> {
    system::listen_unix(path, backlog)
}

/// Moves a Unix socket to the caller's runtime.
///
/// # Errors
/// Returns the operating system's error. The socket is closed then.
pub fn rehome_unix(stream: UnixStream) -> io::Result<UnixStream> {
    system::rehome_unix(stream)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explicit_addresses_are_neither_mapped_nor_unspecified() {
        for (address, expected) in [
            ("0.0.0.0:80", "127.0.0.1:80"),
            ("[::]:80", "[::1]:80"),
            ("[::ffff:0.0.0.0]:80", "127.0.0.1:80"),
            ("[::ffff:192.0.2.1]:80", "192.0.2.1:80"),
            ("[fe80::1%3]:80", "[fe80::1%3]:80"),
        ] {
            assert_eq!(explicit(address.parse().unwrap()).to_string(), expected);
        }
    }
}
