//! Accepts the connections that nftables has redirected, and dials their original destination.

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::rt::Executor as _;
use mesh_api::workload::{PORT_UPGRADE, WorkloadName};
use mesh_io::forward;
use mesh_io::http::executor::TrackedExecutor;
use mesh_io::net::{self, Network as _, Socket, SystemNetwork, pipe};
use mesh_proto::refusal::Reason;
use mesh_proto::target::Target;
use mesh_user::{DialError, UserStream};
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::ACCEPT_PAUSE;
use super::names::{Names, Way};
use super::syns::{Endpoints, HeldSyns};
use crate::api::WorkloadApi;
use crate::inspect::{Destination, Outgoing, OutgoingContext};
use crate::intercept::WorkloadStream;

/// The most connections at one time.
const CONNECTIONS_MAX: usize = 8192;

/// The most destinations whose last result is kept. Beyond that, all are forgotten.
const DESTINATIONS_MAX: usize = 4096;

/// The longest wait until the agent has closed a stream whose client has given up.
const ABORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Only commands of the session can reach these listeners, so they check no user.
pub(super) struct RemoteConnections {
    context: OutgoingContext,
    workload: (WorkloadApi, WorkloadName),
    names: Arc<Mutex<Names>>,
    destinations: Mutex<HashMap<SocketAddr, Arc<Outgoing>>>,
    permits: Semaphore,
    executor: TrackedExecutor,
    /// Without it, the dial follows the accept.
    syns: Option<HeldSyns>,
}

enum DialledTarget {
    Agent(Arc<Outgoing>, Box<UserStream>),
    Host(Box<dyn Socket>),
    Pod(WorkloadStream),
}

impl RemoteConnections {
    pub(super) fn new(
        context: OutgoingContext,
        workload: (WorkloadApi, WorkloadName),
        names: Arc<Mutex<Names>>,
        executor: TrackedExecutor,
        syns: Option<HeldSyns>,
    ) -> Arc<Self> {
        Arc::new(Self {
            context,
            workload,
            names,
            destinations: Mutex::default(),
            permits: Semaphore::new(CONNECTIONS_MAX),
            executor,
            syns,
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
            let Ok(Some(destination)) = address else {
                continue;
            };
            let source = SocketAddr::new(peer.ip(), peer.port());
            let undialled = match &self.syns {
                Some(syns) => syns.deliver(
                    Endpoints {
                        source,
                        destination,
                    },
                    client,
                ),
                None => Some(client),
            };
            if let Some(client) = undialled {
                self.executor
                    .execute(self.clone().relay_accepted(client, destination));
            }
        }
    }

    pub(super) async fn serve_syns(self: Arc<Self>) {
        let Some(syns) = &self.syns else { return };
        syns.serve(|endpoints| self.executor.execute(self.clone().relay_held(endpoints)))
            .await;
    }

    async fn relay_held(self: Arc<Self>, endpoints: Endpoints) {
        let Some(syns) = &self.syns else { return };
        let Some((target, _permit)) = self.dial(endpoints.destination).await else {
            return syns.refuse(endpoints);
        };
        match syns.accept(endpoints).await {
            Some(client) => target.relay(client).await,
            None => target.abort().await,
        }
    }

    async fn relay_accepted(self: Arc<Self>, client: Box<dyn Socket>, address: SocketAddr) {
        let Some((target, _permit)) = self.dial(address).await else {
            return;
        };
        target.relay(client).await;
    }

    /// Reports a failure to the developer.
    async fn dial(&self, address: SocketAddr) -> Option<(DialledTarget, SemaphorePermit<'_>)> {
        let (way, permit) = (self.names.lock().way(address), self.permits.try_acquire());
        let destination = match way? {
            Way::Agent(destination) => destination,
            Way::Host => {
                let permit = permit.ok()?;
                let server = SystemNetwork.connect(address).await.ok()?;
                return Some((DialledTarget::Host(server), permit));
            }
            Way::Pod => {
                let permit = permit.ok()?;
                return Some((Box::pin(self.dial_pod(address.port())).await?, permit));
            }
        };
        let outgoing = self.outgoing(address, destination);
        let Ok(permit) = permit else {
            let message = format!(
                "{CONNECTIONS_MAX} connections of the session are open, which is the limit"
            );
            outgoing.refused(address, "overloaded", message);
            return None;
        };
        let dialled = outgoing.dial_ahead().await;
        let stream = dialled
            .inspect_err(|error| report(&outgoing, address, error))
            .ok()?;
        Some((DialledTarget::Agent(outgoing, Box::new(stream)), permit))
    }

    async fn dial_pod(&self, port: u16) -> Option<DialledTarget> {
        let (api, name) = &self.workload;
        let uri = format!("/v1/workloads/{name}/ports/{port}");
        let opened = WorkloadStream::upgrade(api, &uri, PORT_UPGRADE)
            .await
            .inspect_err(|error| {
                // If the queue is full, the developer has enough warnings.
                let _ = self
                    .context
                    .warnings
                    .try_send(format!("localhost:{port}: {error}"));
            });
        Some(DialledTarget::Pod(opened.ok()?.0))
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

impl DialledTarget {
    /// After an error, both ends get a reset.
    async fn relay(self, client: Box<dyn Socket>) {
        match self {
            Self::Agent(outgoing, stream) => {
                let _ = Box::pin(outgoing.relay(client, Some(*stream))).await;
            }
            Self::Pod(stream) => stream.relay(client).await,
            Self::Host(server) => {
                let _ = forward::sockets(client, server).await;
            }
        }
    }

    /// Ends the stream as a client's reset does, so that the agent does not wait for it to resume.
    async fn abort(self) {
        if let Self::Agent(_, stream) = self {
            let (client, transfer) = pipe::through(|far| stream.forward(far));
            client.set_reset_on_close(true);
            drop(client);
            let _ = tokio::time::timeout(ABORT_TIMEOUT, transfer).await;
        }
    }
}

fn report(outgoing: &Outgoing, address: SocketAddr, error: &DialError) {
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
            format!("; to reach it from this host instead, start the session with --local {host}")
        });
    outgoing.refused(address, error.reason(), format!("{error}{remedy}"));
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
