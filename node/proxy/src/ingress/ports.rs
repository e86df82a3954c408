//! The sockets of an ingress, one for each port. A reload passes them from removed ingresses to new ones, so that a
//! range can change while its remaining ports stay open.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream, SelectAll};
use mesh_config::ListenRange;
use mesh_io::net::{FlowSocket, Listener, Socket};
use tokio::sync::Semaphore;

use super::{IngressContext, open_files};

/// A connection, with the distance of its port from the first one.
type Accepted = (u16, io::Result<Box<dyn Socket>>);

/// The address that could not be bound, and the cause.
pub(super) type BindError = (SocketAddr, io::Error);

/// Sockets by address. Only the task of an ingress keeps them open.
#[derive(Debug, Default)]
pub(super) struct BoundPorts {
    tcp: BTreeMap<SocketAddr, Weak<dyn Listener>>,
    udp: BTreeMap<SocketAddr, Weak<UdpPort>>,
}

impl BoundPorts {
    pub(super) fn extend(&mut self, other: &Self) {
        self.tcp.extend(other.tcp.clone());
        self.udp.extend(other.udp.clone());
    }
}

/// The sockets of a new ingress.
pub(super) struct Binding<S> {
    /// With the port that the system has chosen for the port 0.
    pub(super) name: ListenRange,
    pub(super) ports: BoundPorts,
    pub(super) sockets: S,
}

/// A UDP socket of an ingress.
#[derive(Debug)]
pub(super) struct UdpPort {
    pub(super) socket: Arc<dyn FlowSocket>,
    /// One permit: the socket wakes only one task, so the next ingress waits until the previous one has stopped.
    pub(super) reader: Semaphore,
}

/// The TCP listeners of an ingress.
pub(super) enum Listeners {
    /// Separate, because a range allocates more for each connection.
    One(Arc<dyn Listener>),
    Range(SelectAll<BoxStream<'static, Accepted>>),
}

impl Listeners {
    fn new(mut all: Vec<Arc<dyn Listener>>) -> Self {
        if all.len() == 1 {
            return Self::One(all.remove(0));
        }
        let streams = (0..).zip(all).map(|(offset, listener)| {
            let accept = move |listener: Arc<dyn Listener>| async move {
                let accepted = listener.accept().await;
                Some(((offset, accepted), listener))
            };
            stream::unfold(listener, accept).boxed()
        });
        Self::Range(stream::select_all(streams))
    }

    /// Accepts the next connection of any port. Cancel safe.
    pub(super) async fn accept(&mut self) -> Accepted {
        match self {
            Self::One(listener) => (0, listener.accept().await),
            Self::Range(listeners) => listeners.select_next_some().await,
        }
    }
}

/// Binds all TCP ports of `listen` that are not `vacated`, or none.
pub(super) fn bind_tcp(
    context: &IngressContext,
    listen: ListenRange,
    vacated: &BoundPorts,
) -> Result<Binding<Listeners>, BindError> {
    let mut ports = BoundPorts::default();
    let (name, listeners) = bind_all(listen, &vacated.tcp, &mut ports.tcp, |address| {
        let listener = context.websocket.port.bind_ingress(address)?;
        Ok((listener.local_addr()?, Arc::from(listener)))
    })?;
    Ok(Binding {
        name,
        ports,
        sockets: Listeners::new(listeners),
    })
}

/// Binds all UDP ports of `listen` that are not `vacated`, or none.
pub(super) fn bind_udp(
    context: &IngressContext,
    listen: ListenRange,
    vacated: &BoundPorts,
) -> Result<Binding<Vec<Arc<UdpPort>>>, BindError> {
    let mut ports = BoundPorts::default();
    let bound = bind_all(listen, &vacated.udp, &mut ports.udp, |address| {
        let socket = context.env.network.listen_flows(address)?;
        let reader = Semaphore::new(1);
        Ok((socket.local_addr(), Arc::new(UdpPort { socket, reader })))
    });
    let (name, sockets) = bound.map_err(|(address, error)| {
        (
            address,
            io::Error::new(error.kind(), format!("UDP: {error}")),
        )
    })?;
    Ok(Binding {
        name,
        ports,
        sockets,
    })
}

fn bind_all<S: ?Sized>(
    listen: ListenRange,
    vacated: &BTreeMap<SocketAddr, Weak<S>>,
    bound: &mut BTreeMap<SocketAddr, Weak<S>>,
    bind: impl Fn(SocketAddr) -> io::Result<(SocketAddr, Arc<S>)>,
) -> Result<(ListenRange, Vec<Arc<S>>), BindError> {
    let (mut name, mut sockets) = (listen, Vec::new());
    for address in listen.addresses() {
        let (local, socket) = match vacated.get(&address).and_then(Weak::upgrade) {
            Some(socket) => (address, socket),
            None => bind(address).map_err(|error| (address, open_files::with_remedy(error)))?,
        };
        if sockets.is_empty() {
            name.first = local;
        }
        bound.insert(local, Arc::downgrade(&socket));
        sockets.push(socket);
    }
    Ok((name, sockets))
}
