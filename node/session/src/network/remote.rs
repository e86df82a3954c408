//! Accepts the connections that nftables has redirected, and dials their original destination.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use hyper::rt::Executor as _;
use mesh_core::user::DialError;
use mesh_io::forward;
use mesh_io::http::executor::TrackedExecutor;
use mesh_io::net::{self, Network as _, Socket, SystemNetwork};
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;

use super::ACCEPT_PAUSE;
use super::names::{Names, Way};
use crate::inspect::{Destination, Outgoing, OutgoingContext};

/// The most connections at one time.
const CONNECTIONS_MAX: usize = 8192;

/// The most destinations whose last result is kept. Beyond that, all are forgotten.
const DESTINATIONS_MAX: usize = 4096;

/// Only commands of the session can reach these listeners, so they check no user.
pub(super) struct RemoteConnections {
    context: OutgoingContext,
    names: Arc<Mutex<Names>>,
    destinations: Mutex<HashMap<SocketAddr, Arc<Outgoing>>>,
    permits: Semaphore,
    executor: TrackedExecutor,
}

impl RemoteConnections {
    pub(super) fn new(
        context: OutgoingContext,
        names: Arc<Mutex<Names>>,
        executor: TrackedExecutor,
    ) -> Arc<Self> {
        Arc::new(Self {
            context,
            names,
            destinations: Mutex::default(),
            permits: Semaphore::new(CONNECTIONS_MAX),
            executor,
        })
    }

    pub(super) async fn serve(self: Arc<Self>, listener: TcpListener) {
        loop {
            let Ok((stream, peer)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let address = original_destination(&stream, peer);
            let client = net::adopt(stream, peer);
            // After any failure, the program must not see an empty response that looks complete.
            client.set_reset_on_close(true);
            if let Ok(Some(address)) = address {
                self.executor.execute(self.clone().relay(client, address));
            }
        }
    }

    async fn relay(self: Arc<Self>, client: Box<dyn Socket>, address: SocketAddr) {
        let (way, permit) = (self.names.lock().way(address), self.permits.try_acquire());
        let outgoing = match way {
            Some(Way::Agent(destination)) => self.outgoing(address, destination),
            Some(Way::Host) if permit.is_ok() => {
                if let Ok(server) = SystemNetwork.connect(address).await {
                    // Both ends get a reset.
                    let _ = forward::sockets(client, server).await;
                }
                return;
            }
            Some(Way::Host) | None => return,
        };
        if permit.is_err() {
            return outgoing.refused(
                address,
                "overloaded",
                format!(
                    "{CONNECTIONS_MAX} connections of the session are open, which is the limit"
                ),
            );
        }
        let error = match outgoing.clone().relay(client).await {
            Ok(()) | Err(DialError::Local(_)) => return,
            Err(error) => error,
        };
        let is_forbidden = matches!(
            error,
            DialError::Refused {
                reason: Reason::NotAllowed,
                ..
            }
        );
        let host = match &outgoing.destination.shown {
            Target::Host { host, .. } => Some(host.to_string()),
            Target::Address(_) => Some(address.ip())
                .filter(|ip| !ip.is_loopback())
                .map(|ip| ip.to_string()),
            Target::Unix(_) | Target::Service(_) => None,
        };
        let remedy = host
            .filter(|_| is_forbidden)
            .map_or_else(String::new, |host| {
                format!(
                    "; to reach it from this host instead, start the session with --local {host}"
                )
            });
        outgoing.refused(address, error.reason(), format!("{error}{remedy}"));
    }

    fn outgoing(&self, address: SocketAddr, destination: Destination) -> Arc<Outgoing> {
        let mut all = self.destinations.lock();
        if let Some(known) = all
            .get(&address)
            .filter(|known| known.destination == destination)
        {
            return known.clone();
        }
        if all.len() == DESTINATIONS_MAX {
            all.clear();
        }
        let outgoing = Outgoing::new(self.context.clone(), destination);
        all.insert(address, outgoing.clone());
        outgoing
    }
}

fn original_destination(stream: &TcpStream, peer: SocketAddr) -> io::Result<Option<SocketAddr>> {
    let socket = SockRef::from(stream);
    let address = if peer.is_ipv4() {
        socket.original_dst_v4()
    } else {
        socket.original_dst_v6()
    };
    Ok(address?
        .as_socket()
        .map(|address| SocketAddr::new(address.ip(), address.port())))
}
