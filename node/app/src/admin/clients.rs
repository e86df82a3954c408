//! The admin listeners, and the checks of their clients that have no token.
//!
//! Such a client is an operator only if it belongs to root or to the node's own account. A Unix socket ensures that with
//! its mode, and a loopback listener asks the system. Nodes also run as these accounts, and connect on behalf of users
//! who may only dial, so their connections may change nothing.

use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::serve::Listener;
use mesh_os::Feature;
use mesh_os::account::Owner;
use mesh_os::net::origin::{self, Announcement, Dialer, TcpClient, UnixClient};
use mesh_os::net::{self as os, UnixStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OnceCell, Semaphore};

/// The pause after a listener could not accept, for example for lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// Why a client without a token is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(super) enum ClientRefusal {
    #[error(
        "only root and the account of the node may use this listener: run the command with sudo, or set admin.auth and \
         send a token with --token-file"
    )]
    OtherAccount,
    #[error(
        "this listener accepts no changes that arrive through a node of the mesh: run the command on the node's host, \
         or send it to a proxy with --proxy and the right `admin`"
    )]
    ThroughNode,
    #[error(
        "this listener accepts no changes, because the system cannot tell who has connected: set admin.auth and send a \
         token with --token-file{}",
        if Feature::UnixSockets.is_supported() { ", or set admin.listen to a Unix socket" } else { "" }
    )]
    UnknownOrigin,
}

impl ClientRefusal {
    /// Describes the client for the log.
    pub(super) const fn client(self) -> &'static str {
        match self {
            Self::OtherAccount => "another account of this host",
            Self::ThroughNode => "a node of this host",
            Self::UnknownOrigin => "an unknown program of this host",
        }
    }
}

/// Runs the queries of a listener one at a time, because each can read all sockets or processes of the host.
#[derive(Debug, Clone)]
struct SystemQueries(Arc<Semaphore>);

impl SystemQueries {
    fn new() -> Self {
        Self(Arc::new(Semaphore::new(1)))
    }

    async fn run<T: Send + 'static>(
        &self,
        query: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let turn = self.0.clone().acquire_owned().await.ok()?;
        #[expect(clippy::disallowed_methods, reason = "the system's tables can be long")]
        let answer = mesh_io::tasks::spawn_blocking(move || {
            // The query continues if the client disconnects.
            let _turn = turn;
            query()
        });
        answer.await.ok()
    }
}

/// The client of one connection. A listener adds it to the requests that need [`LocalClient::check`].
#[derive(Debug, Clone)]
pub(super) struct LocalClient {
    peer: Arc<Peer>,
    queries: SystemQueries,
}

#[derive(Debug)]
enum Peer {
    Tcp(TcpClient, OnceCell<Owner>),
    Unix(UnixClient),
}

impl LocalClient {
    /// Returns the address of a TCP client.
    pub(super) fn address(&self) -> Option<SocketAddr> {
        match &*self.peer {
            Peer::Tcp(client, _) => Some(client.address()),
            Peer::Unix(_) => None,
        }
    }

    /// Checks that the client may read, or with `is_change` also change something.
    pub(super) async fn check(&self, is_change: bool) -> Result<(), ClientRefusal> {
        if let Peer::Tcp(client, owner) = &*self.peer {
            let client = *client;
            let query = async || {
                let owner = self.queries.run(move || client.owner()).await;
                owner.unwrap_or(Owner::Other)
            };
            match owner.get_or_init(query).await {
                Owner::Other => return Err(ClientRefusal::OtherAccount),
                Owner::Unknown if is_change => return Err(ClientRefusal::UnknownOrigin),
                Owner::Root | Owner::Own | Owner::Unknown => {}
            }
        }
        if !is_change {
            return Ok(());
        }
        let peer = self.peer.clone();
        let query = move || match &*peer {
            Peer::Tcp(client, _) => client.dialer(),
            Peer::Unix(client) if client.is_node() => Dialer::Node,
            Peer::Unix(_) => Dialer::Program,
        };
        match self.queries.run(query).await {
            Some(Dialer::Program) => Ok(()),
            Some(Dialer::Node) => Err(ClientRefusal::ThroughNode),
            Some(Dialer::Unknown) | None => Err(ClientRefusal::UnknownOrigin),
        }
    }
}

/// The admin listener on a TCP address.
#[derive(Debug)]
pub(super) struct AdminPort {
    // Dropped first, so that a listener that gets the port can also announce it.
    announcement: Announcement,
    listener: TcpListener,
    /// The bound address.
    pub(super) address: SocketAddr,
    queries: SystemQueries,
}

impl AdminPort {
    pub(super) fn bind(address: SocketAddr) -> io::Result<Self> {
        let (listener, announcement) = origin::listen_tcp(address)?;
        Ok(Self {
            address: listener.local_addr()?,
            listener,
            announcement,
            queries: SystemQueries::new(),
        })
    }
}

impl Listener for AdminPort {
    type Io = TcpStream;
    type Addr = LocalClient;

    async fn accept(&mut self) -> (TcpStream, LocalClient) {
        let (stream, address) = Listener::accept(&mut self.listener).await;
        let client = TcpClient::new(address, self.address, &self.announcement);
        let client = LocalClient {
            peer: Arc::new(Peer::Tcp(client, OnceCell::new())),
            queries: self.queries.clone(),
        };
        (stream, client)
    }

    fn local_addr(&self) -> io::Result<LocalClient> {
        Err(io::ErrorKind::Unsupported.into())
    }
}

/// The admin listener on a Unix socket, which only its owner and root can open. Dropping it removes its file.
#[derive(Debug)]
pub(super) struct AdminSocket {
    listener: os::UnixListener,
    _announcement: Announcement,
    path: PathBuf,
    queries: SystemQueries,
}

impl AdminSocket {
    pub(super) fn bind(path: &Path) -> io::Result<Self> {
        let (listener, announcement) = origin::listen_unix(path)?;
        Ok(Self {
            listener,
            _announcement: announcement,
            path: path.to_owned(),
            queries: SystemQueries::new(),
        })
    }
}

impl Drop for AdminSocket {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

impl Listener for AdminSocket {
    type Io = UnixStream;
    type Addr = LocalClient;

    async fn accept(&mut self) -> (UnixStream, LocalClient) {
        loop {
            if let Ok((stream, _)) = os::UnixListener::accept(&self.listener).await
                && let Ok(client) = UnixClient::new(&stream)
            {
                let client = LocalClient {
                    peer: Arc::new(Peer::Unix(client)),
                    queries: self.queries.clone(),
                };
                return (stream, client);
            }
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
    }

    fn local_addr(&self) -> io::Result<LocalClient> {
        Err(io::ErrorKind::Unsupported.into())
    }
}
