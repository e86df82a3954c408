//! Finds out where a connection from this host comes from: from which account, and whether a node has opened it.
//!
//! A node dials on behalf of remote users, so its account proves nothing about them. Processes of other accounts and
//! sandboxes are invisible, so nodes declare their connections with abstract Unix socket names. Like loopback addresses,
//! these belong to a network namespace, and they disappear with their process.
//!
//! 1. An admin listener holds an [`Announcement`] from before it listens.
//! 2. A node that has connected to an announced listener marks the connection, before it sends anything.
//! 3. The listener looks for the mark. It also looks at the client's process if it can, which finds nodes that set none.
//!
//! Only Linux supports this. The methods of [`TcpClient`] and [`UnixClient`] block.

#[cfg_attr(linux, path = "origin/linux.rs")]
#[cfg_attr(not(linux), path = "origin/portable.rs")]
mod system;

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use tokio::net::{TcpListener, TcpStream};

use super::{BACKLOG, UnixListener, UnixStream};
use crate::account::Owner;

/// The name of a thread that every node process has, and by which others recognize it.
pub const NODE_THREAD: &str = "admin";

/// Who has opened a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Dialer {
    /// A program that is not a node.
    Program,
    /// A node of the mesh.
    Node,
    /// The system cannot tell.
    Unknown,
}

/// Makes nodes mark their connections to a listener, until it is dropped.
#[derive(Debug)]
pub struct Announcement(Option<system::Name>);

/// Marks a TCP connection as that of a node. Drop it only after the connection.
#[derive(Debug)]
pub struct Mark {
    _name: system::Name,
}

/// Like [`super::listen_tcp`], and announces the listener if the system can.
///
/// # Errors
/// As [`super::bind_tcp`].
pub fn listen_tcp(address: SocketAddr) -> io::Result<(TcpListener, Announcement)> {
    let socket = super::bind_tcp(address)?;
    let bound = socket.local_addr()?.as_socket();
    let announcement = Announcement(bound.and_then(system::announce_tcp));
    socket.listen(BACKLOG)?;
    Ok((TcpListener::from_std(socket.into())?, announcement))
}

/// Like [`super::listen_unix`], and announces the listener if the system can.
///
/// # Errors
/// As [`super::listen_unix`].
pub fn listen_unix(path: &Path) -> io::Result<(UnixListener, Announcement)> {
    let announcement = Announcement(system::announce_unix(path));
    Ok((super::listen_unix(path, BACKLOG)?, announcement))
}

/// Marks a node's new connection to `server`, if that is an announced listener. This costs one system call for other
/// loopback addresses, and none for the rest.
///
/// # Errors
/// If the system lacks the resources. The connection must not be used then.
pub fn mark_tcp(stream: &TcpStream, server: SocketAddr) -> io::Result<Option<Mark>> {
    let server = super::explicit(server);
    if !server.ip().is_loopback() {
        return Ok(None);
    }
    Ok(system::mark_tcp(stream, server)?.map(|name| Mark { _name: name }))
}

/// Like [`mark_tcp`]. The mark is a part of the connection.
///
/// # Errors
/// As [`mark_tcp`].
pub fn mark_unix(stream: &UnixStream) -> io::Result<()> {
    system::mark_unix(stream)
}

/// Returns whether the listener at `server` belongs to root, this account or the owner of one of `paths`. Any account can
/// listen at a free port. Returns true if the system cannot tell. Blocks.
#[must_use]
pub fn is_trusted_listener(server: SocketAddr, paths: &[PathBuf]) -> bool {
    system::is_trusted_listener(server, paths)
}

/// The other end of a connection to a loopback listener.
#[derive(Debug, Clone, Copy)]
pub struct TcpClient {
    address: SocketAddr,
    server: SocketAddr,
    is_announced: bool,
}

impl TcpClient {
    /// Describes the connection from `address` that the listener at `server` has accepted.
    #[must_use]
    pub fn new(address: SocketAddr, server: SocketAddr, announcement: &Announcement) -> Self {
        Self {
            address,
            server,
            is_announced: announcement.0.is_some(),
        }
    }

    /// Returns the client's address.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Returns the owner of the client's socket. A socket that is closed or cannot be found counts as
    /// [`Owner::Other`], because a client can cause both.
    ///
    /// The time grows with the number of the host's sockets, but the memory does not.
    #[must_use]
    pub fn owner(&self) -> Owner {
        system::tcp_owner(self.address, self.server)
    }

    /// Returns who has opened the connection. Call it only after the client has sent something.
    #[must_use]
    pub fn dialer(&self) -> Dialer {
        if !self.is_announced {
            return Dialer::Unknown;
        }
        system::tcp_dialer(self.address, self.server)
    }
}

/// The other end of a connection to a Unix socket. It keeps the connection open.
#[derive(Debug)]
pub struct UnixClient(system::UnixClient);

impl UnixClient {
    /// Describes an accepted connection.
    ///
    /// # Errors
    /// If the process has no free descriptor.
    pub fn new(stream: &UnixStream) -> io::Result<Self> {
        system::UnixClient::new(stream).map(Self)
    }

    /// Returns whether a node is known to have opened the connection. Call it only after the client has sent something.
    #[must_use]
    pub fn is_node(&self) -> bool {
        self.0.is_node()
    }
}
