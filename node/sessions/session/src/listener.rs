//! A loopback listener that accepts only the developer's own connections, because they enter the mesh with the
//! developer's identity.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::{fmt, io};

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use mesh_io::net::{BoxFuture, Listener, Network as _, Socket, SystemNetwork};
use nix::unistd::Uid;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::isolation::sudo_user;

/// The most waiting connections that are checked with one read of the kernel's table.
const BATCH_MAX: usize = 256;

/// The number of reads of the table for a connection. A read can miss an entry while other sockets close.
const READS_MAX: usize = 3;

type Accepted = io::Result<Box<dyn Socket>>;

pub(super) struct OwnerListener {
    address: SocketAddr,
    /// A stream, so that a cancelled `accept` loses no connection.
    accepted: Mutex<BoxStream<'static, Accepted>>,
}

impl OwnerListener {
    /// `rejected` is notified of each rejected connection.
    pub(super) fn bind(address: SocketAddr, rejected: Arc<Notify>) -> io::Result<Self> {
        Self::bind_redirected(address, None, rejected)
    }

    /// With `redirected`, the host's nftables table sends connections to that address here. Root is then accepted too,
    /// because containers in the host's network run as root.
    pub(super) fn bind_redirected(
        address: SocketAddr,
        redirected: Option<SocketAddr>,
        rejected: Arc<Notify>,
    ) -> io::Result<Self> {
        let listener = SystemNetwork.listen(address)?;
        let address = listener.local_addr()?;
        let accepted = stream::unfold(listener, |listener| async move {
            Some((listener.accept().await, listener))
        })
        .ready_chunks(BATCH_MAX)
        .then(move |batch| without_other_users(batch, address, redirected, rejected.clone()))
        .flat_map(stream::iter);
        Ok(Self {
            address,
            accepted: Mutex::new(accepted.boxed()),
        })
    }
}

impl Listener for OwnerListener {
    fn accept(&self) -> BoxFuture<'_, Accepted> {
        Box::pin(std::future::poll_fn(|cx| {
            let mut accepted = self.accepted.lock();
            accepted
                .poll_next_unpin(cx)
                .map(|next| next.unwrap_or_else(|| Err(io::ErrorKind::NotConnected.into())))
        }))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        Ok(self.address)
    }
}

impl fmt::Debug for OwnerListener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("OwnerListener").field(&self.address).finish()
    }
}

async fn without_other_users(
    mut batch: Vec<Accepted>,
    server: SocketAddr,
    redirected: Option<SocketAddr>,
    rejected: Arc<Notify>,
) -> Vec<Accepted> {
    // The caller pauses after each error.
    batch.dedup_by(|a, b| a.is_err() && b.is_err());
    let clients: Vec<_> = batch
        .iter()
        .flatten()
        .filter_map(|socket| socket.peer_addr())
        .collect();
    #[expect(
        clippy::disallowed_methods,
        reason = "reading the table takes milliseconds"
    )]
    let owners = mesh_io::tasks::spawn_blocking(move || {
        owners(&clients, [server, redirected.unwrap_or(server)])
    })
    .await
    .unwrap_or_default();
    batch.retain(|accepted| {
        let Ok(socket) = accepted else { return true };
        socket.set_reset_on_close(true);
        let owner = socket.peer_addr().and_then(|client| *owners.get(&client)?);
        let is_own = owner.is_some()
            && [
                Some(Uid::effective().as_raw()),
                sudo_user(),
                redirected.map(|_| 0),
            ]
            .contains(&owner);
        if !is_own {
            rejected.notify_one();
        }
        is_own
    });
    batch
}

/// Returns the user of each client of `server`; `None` if the kernel no longer knows it.
fn owners(clients: &[SocketAddr], server: [SocketAddr; 2]) -> HashMap<SocketAddr, Option<u32>> {
    let canonical =
        |address: SocketAddr| SocketAddr::new(address.ip().to_canonical(), address.port());
    let mut owners = HashMap::new();
    // Java connects to IPv4 addresses with IPv6 sockets.
    for table in [procfs::net::tcp, procfs::net::tcp6].repeat(READS_MAX) {
        if clients.iter().all(|client| owners.contains_key(client)) {
            break;
        }
        for entry in table().unwrap_or_default() {
            if server.contains(&canonical(entry.remote_address)) {
                // A closed socket of any user may be listed as root's.
                let is_known = entry.uid != 0 || entry.inode != 0;
                let owner = is_known.then_some(entry.uid);
                let client = canonical(entry.local_address);
                // Two users can connect from one port, each to one address of the server.
                let is_ambiguous = server[0] != server[1]
                    && owners.get(&client).is_some_and(|other| *other != owner);
                owners.insert(client, owner.filter(|_| !is_ambiguous));
            }
        }
    }
    owners
}
