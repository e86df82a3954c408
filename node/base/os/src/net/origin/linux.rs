//! Abstract socket names, and the tables of sockets and processes in `/proc`.

use std::fs::File;
use std::io::{self, BufRead as _, BufReader, ErrorKind, Write as _};
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::net::{self as unix, UnixDatagram};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use nix::errno::Errno;
use procfs::FromBufReadSI as _;
use procfs::net::{TcpNetEntries, TcpNetEntry};
use procfs::process::{FDTarget, Process};
use socket2::{SockAddr, SockRef};
use tokio::net::{TcpStream, UnixStream};

use super::{Dialer, NODE_THREAD};
use crate::account::Owner;

/// The number of searches for a socket. A search can miss an entry while other sockets close.
const SEARCHES_MAX: usize = 3;

/// The most descriptors that one search for a process reads.
const DESCRIPTORS_MAX: usize = 500_000;

/// The number of bytes from the end of a socket's path that fit into a name.
const PATH_BYTES_MAX: usize = 90;

/// Holds an abstract name. The names are protocol between the nodes of a host.
pub(super) type Name = UnixDatagram;

/// Calls `use_name` with the name of a listener. It does not allocate, because each dial to loopback calls it.
fn with_tcp_listener_name<T>(
    server: SocketAddr,
    use_name: impl FnOnce(&[u8]) -> io::Result<T>,
) -> io::Result<T> {
    let mut buffer = [0; PATH_BYTES_MAX];
    let mut rest = &mut buffer[..];
    write!(rest, "mesh/admin/{}", canonical(server))?;
    let length = PATH_BYTES_MAX - rest.len();
    use_name(&buffer[..length])
}

fn unix_listener_name(path: &Path) -> Vec<u8> {
    let path = path.as_os_str().as_bytes();
    let end = path.rchunks(PATH_BYTES_MAX).next().unwrap_or_default();
    [b"mesh/admin/", end].concat()
}

fn mark_name(client: SocketAddr, server: SocketAddr) -> Vec<u8> {
    format!("mesh/dial/{}/{}", canonical(client), canonical(server)).into()
}

fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

fn hold(name: &[u8]) -> io::Result<Name> {
    UnixDatagram::bind_addr(&unix::SocketAddr::from_abstract_name(name)?)
}

fn is_held(name: &[u8]) -> io::Result<bool> {
    // Shared, because a socket for each dial would triple the system calls.
    static PROBE: OnceLock<UnixDatagram> = OnceLock::new();
    let probe = if let Some(probe) = PROBE.get() {
        probe
    } else {
        let probe = UnixDatagram::unbound()?;
        PROBE.get_or_init(|| probe)
    };
    match probe.connect_addr(&unix::SocketAddr::from_abstract_name(name)?) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == ErrorKind::ConnectionRefused => Ok(false),
        Err(error) => Err(error),
    }
}

/// A sandbox that forbids Unix sockets must not prevent dials. A lack of resources must, because a user can cause it.
fn is_announced(name: &[u8]) -> io::Result<bool> {
    const EXHAUSTED: [Errno; 4] = [Errno::EMFILE, Errno::ENFILE, Errno::ENOBUFS, Errno::ENOMEM];
    is_held(name).or_else(|error| match error.raw_os_error().map(Errno::from_raw) {
        Some(code) if EXHAUSTED.contains(&code) => Err(error),
        _ => Ok(false),
    })
}

pub(super) fn announce_tcp(server: SocketAddr) -> Option<Name> {
    with_tcp_listener_name(server, hold).ok()
}

pub(super) fn announce_unix(path: &Path) -> Option<Name> {
    hold(&unix_listener_name(path)).ok()
}

pub(super) fn mark_tcp(stream: &TcpStream, server: SocketAddr) -> io::Result<Option<Name>> {
    if !with_tcp_listener_name(server, is_announced)? {
        return Ok(None);
    }
    match hold(&mark_name(stream.local_addr()?, server)) {
        Ok(name) => Ok(Some(name)),
        // Any account can hold names, and must not be able to prevent dials with them.
        Err(error) if error.kind() == ErrorKind::AddrInUse => Ok(None),
        Err(error) => Err(error),
    }
}

pub(super) fn mark_unix(stream: &UnixStream) -> io::Result<()> {
    // This is the path that the listener has bound, whichever links or mounts have led to it.
    let server = stream.peer_addr()?;
    match server.as_pathname() {
        // For an empty path, the kernel chooses an abstract name. Other clients have none.
        Some(path) if is_announced(&unix_listener_name(path))? => {
            SockRef::from(stream).bind(&SockAddr::unix("")?)
        }
        _ => Ok(()),
    }
}

pub(super) fn tcp_owner(client: SocketAddr, server: SocketAddr) -> Owner {
    match find_socket(client, server) {
        Ok(Some(socket)) => Owner::of(socket.uid),
        Err(error) if is_unavailable(&error) => Owner::Unknown,
        Ok(None) | Err(_) => Owner::Other,
    }
}

fn is_unavailable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::PermissionDenied
    )
}

pub(super) fn tcp_dialer(client: SocketAddr, server: SocketAddr) -> Dialer {
    // A mark ends with its connection, so its absence counts only if the socket is still open afterwards.
    match is_held(&mark_name(client, server)) {
        Ok(true) => return Dialer::Node,
        Ok(false) => {}
        Err(_) => return Dialer::Unknown,
    }
    let Ok(Some(socket)) = find_socket(client, server) else {
        return Dialer::Unknown;
    };
    if let Some(dialer) = dialer_of_visible_socket(socket.inode) {
        return dialer;
    }
    // The processes of root are invisible to a sandboxed node, and those of a container runtime to a pod. An invisible
    // process of the node's own account is most likely another node.
    let is_open =
        || matches!(find_socket(client, server), Ok(Some(now)) if now.inode == socket.inode);
    if Owner::of(socket.uid) == Owner::Root && is_open() {
        Dialer::Program
    } else {
        Dialer::Unknown
    }
}

/// Returns the client's socket, if it is open.
fn find_socket(client: SocketAddr, server: SocketAddr) -> io::Result<Option<TcpNetEntry>> {
    let client_port = format!(":{:04X} ", client.port());
    let server_port = format!(":{:04X} ", server.port());
    let mut lists_server = false;
    // A client can also connect to an IPv4 address with an IPv6 socket.
    for table in ["tcp", "tcp6"].repeat(SEARCHES_MAX) {
        let file = match File::open(format!("/proc/thread-self/net/{table}")) {
            Err(error) if is_unavailable(&error) => continue,
            file => file?,
        };
        for line in BufReader::new(file).lines() {
            let line = line?;
            if !line.contains(&server_port) {
                continue;
            }
            lists_server = true;
            if !line.contains(&client_port) {
                continue;
            }
            if let Some(entry) = parse_entry(&line)?
                && canonical(entry.local_address) == canonical(client)
                && canonical(entry.remote_address) == canonical(server)
            {
                // A closed socket of any account may be listed as root's.
                return Ok((entry.inode != 0).then_some(entry));
            }
        }
    }
    if lists_server {
        Ok(None)
    } else {
        Err(ErrorKind::NotFound.into())
    }
}

/// procfs would keep the whole table in memory, so it gets one line, after an empty header.
fn parse_entry(line: &str) -> io::Result<Option<TcpNetEntry>> {
    let text = format!("\n{line}");
    let parsed = TcpNetEntries::from_buf_read(text.as_bytes(), procfs::current_system_info());
    Ok(parsed.map_err(io::Error::other)?.0.pop())
}

pub(super) fn is_trusted_listener(server: SocketAddr, paths: &[PathBuf]) -> bool {
    let is_trusted = |uid: &u32| {
        let owns = |path: &PathBuf| path.metadata().is_ok_and(|found| found.uid() == *uid);
        Owner::of(*uid) != Owner::Other || paths.iter().any(owns)
    };
    match listener_uids(server) {
        Ok(uids) => !uids.is_empty() && uids.iter().all(is_trusted),
        Err(error) => is_unavailable(&error),
    }
}

/// Returns the owners of the listeners that may get a connection to `server`.
fn listener_uids(server: SocketAddr) -> io::Result<Vec<u32>> {
    let port = format!(":{:04X} ", server.port());
    let mut uids = Vec::new();
    for table in ["tcp", "tcp6"] {
        let file = match File::open(format!("/proc/thread-self/net/{table}")) {
            Err(error) if table == "tcp6" && is_unavailable(&error) => continue,
            file => file?,
        };
        for line in BufReader::new(file).lines() {
            let line = line?;
            if line.contains(&port)
                && let Some(entry) = parse_entry(&line)?
                && entry.remote_address.port() == 0
            {
                let ip = entry.local_address.ip().to_canonical();
                if ip.is_unspecified() || ip == server.ip() {
                    uids.push(entry.uid);
                }
            }
        }
    }
    Ok(uids)
}

/// Returns `None` if no process whose descriptors are visible has the socket.
fn dialer_of_visible_socket(inode: u64) -> Option<Dialer> {
    let Ok(processes) = procfs::process::all_processes() else {
        return Some(Dialer::Unknown);
    };
    let pids: Vec<i32> = processes.flatten().map(|process| process.pid).collect();
    let mut read = 0;
    // A command is usually among the newest processes, and the servers with many descriptors among the oldest.
    for process in pids.into_iter().rev().flat_map(Process::new) {
        for descriptor in process.fd().into_iter().flatten().flatten() {
            if matches!(descriptor.target, FDTarget::Socket(found) if found == inode) {
                return Some(dialer_of(&process));
            }
            read += 1;
            if read == DESCRIPTORS_MAX {
                return Some(Dialer::Unknown);
            }
        }
    }
    None
}

fn dialer_of(process: &Process) -> Dialer {
    // The nodes of this process mark their connections. The others are those of an embedding program.
    if process.pid.cast_unsigned() == std::process::id() {
        return Dialer::Program;
    }
    let Ok(threads) = process.tasks() else {
        return Dialer::Unknown;
    };
    // The name of the main thread is that of the program's file.
    let mut threads = threads.flatten().filter(|thread| thread.tid != process.pid);
    if threads.any(|thread| thread.stat().is_ok_and(|stat| stat.comm == NODE_THREAD)) {
        Dialer::Node
    } else {
        Dialer::Program
    }
}

#[derive(Debug)]
pub(super) struct UnixClient {
    /// The mark may be set only after the connection was accepted.
    connection: unix::UnixStream,
    pid: Option<i32>,
}

impl UnixClient {
    pub(super) fn new(stream: &UnixStream) -> io::Result<Self> {
        Ok(Self {
            connection: stream.as_fd().try_clone_to_owned()?.into(),
            pid: stream.peer_cred().ok().and_then(|client| client.pid()),
        })
    }

    pub(super) fn is_node(&self) -> bool {
        let address = self.connection.peer_addr();
        let process = self.pid.and_then(|pid| Process::new(pid).ok());
        address.is_ok_and(|address| address.as_abstract_name().is_some())
            || process.is_some_and(|process| dialer_of(&process) == Dialer::Node)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::{sleep, timeout};

    use super::super::{self as origin, TcpClient};
    use super::*;

    #[tokio::test]
    async fn a_tcp_client_is_known_only_while_it_is_open() {
        let (listener, announcement) = origin::listen_tcp(([127, 0, 0, 1], 0).into()).unwrap();
        let server = listener.local_addr().unwrap();
        let stream = TcpStream::connect(server).await.unwrap();
        let (_accepted, address) = listener.accept().await.unwrap();
        let client = TcpClient::new(address, server, &announcement);
        assert!(matches!(client.owner(), Owner::Root | Owner::Own));
        assert_eq!(client.dialer(), Dialer::Program);

        let unspecified = SocketAddr::from(([0, 0, 0, 0], server.port()));
        let mark = origin::mark_tcp(&stream, unspecified).unwrap();
        assert_eq!(client.dialer(), Dialer::Node);

        drop((stream, mark));
        // A child process of another test keeps both sockets open until its `exec`.
        let closed = async {
            while (client.owner(), client.dialer()) != (Owner::Other, Dialer::Unknown) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        let waited = timeout(Duration::from_secs(10), closed).await;
        waited.expect("the closed client is still known");
    }

    #[tokio::test]
    async fn only_connections_to_announced_sockets_are_marked() {
        let dir = tempfile::tempdir().unwrap();
        for is_announced in [true, false] {
            let path = dir.path().join(is_announced.to_string());
            let (listener, announcement) = origin::listen_unix(&path).unwrap();
            let _announcement = is_announced.then_some(announcement);
            let stream = UnixStream::connect(&path).await.unwrap();
            let client = UnixClient::new(&listener.accept().await.unwrap().0).unwrap();
            assert!(!client.is_node());
            mark_unix(&stream).unwrap();
            drop(stream);
            assert_eq!(client.is_node(), is_announced);
        }
    }
}
