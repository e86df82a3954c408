//! The sockets of an ingress, one for each port.
//!
//! A reload passes them from removed ingresses to new ones, so that a range or a kind can change while the ports stay
//! open. If only the IP address of a port changes, the system may refuse the new socket while the old one is open. The
//! reload then closes the old one itself, and opens it again if the config is rejected: see [`VacatedPorts`].

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};
use std::{fmt, io};

use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream, SelectAll};
use futures_util::task::AtomicWaker;
use mesh_config::ListenRange;
use mesh_io::net::{FlowSocket, Socket, UdpPath};
use parking_lot::{Mutex, RwLock};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;

use super::{IngressContext, open_files};
use crate::listen::websocket::port::may_conflict;
use crate::log_target;

/// A connection, with the distance of its port from the first one.
type Accepted = (u16, io::Result<Box<dyn Socket>>);

/// The address that could not be bound, and the cause.
pub(super) type BindError = (SocketAddr, io::Error);

type Ports<S> = Vec<Arc<Port<S>>>;

/// A stream, so that a reload can close the listener while an accept waits.
type TcpSocket = Mutex<BoxStream<'static, io::Result<Box<dyn Socket>>>>;
type UdpSocket = Arc<dyn FlowSocket>;

pub(super) type TcpPort = Port<TcpSocket>;
pub(super) type UdpPort = Port<UdpSocket>;

/// Binds a socket, and returns its address too.
type Bind<S> = fn(&IngressContext, SocketAddr) -> io::Result<(SocketAddr, S)>;

/// A socket of an ingress, which a reload can close while the task of the ingress uses it.
pub(super) struct Port<S> {
    address: SocketAddr,
    socket: RwLock<Option<S>>,
    /// One permit: the socket wakes only one task, so the next ingress waits until the previous one has stopped.
    pub(super) reader: Semaphore,
    /// Wakes that task when the socket is replaced.
    replaced: AtomicWaker,
}

impl<S> Port<S> {
    fn set(&self, socket: Option<S>) {
        *self.socket.write() = socket;
        self.replaced.wake();
    }

    /// Polls the socket, and waits while it is closed.
    fn poll<T>(
        &self,
        cx: &mut Context<'_>,
        poll: impl FnOnce(&S, &mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        let socket = self.socket.read();
        let polled = socket.as_ref().map_or(Poll::Pending, |open| poll(open, cx));
        if polled.is_pending() {
            self.replaced.register(cx.waker());
        }
        polled
    }
}

impl<S> fmt::Debug for Port<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Port").field(&self.address).finish()
    }
}

impl TcpPort {
    async fn accept(&self) -> io::Result<Box<dyn Socket>> {
        let _reader = self.reader.acquire().await;
        let next = poll_fn(|cx| self.poll(cx, |socket, cx| socket.lock().poll_next_unpin(cx)));
        next.await.ok_or(io::ErrorKind::NotConnected)?
    }
}

impl FlowSocket for UdpPort {
    fn poll_recv(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Bytes, UdpPath)>> {
        self.poll(cx, |socket, cx| socket.poll_recv(cx))
    }

    fn send(&self, packet: &[u8], path: Option<&UdpPath>) -> io::Result<()> {
        match &*self.socket.read() {
            Some(socket) => socket.send(packet, path),
            None => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    fn local_addr(&self) -> SocketAddr {
        self.address
    }
}

/// The sockets of an ingress. Only its task keeps them open.
#[derive(Debug, Default)]
pub(super) struct BoundPorts {
    tcp: Vec<Weak<TcpPort>>,
    udp: Vec<Weak<UdpPort>>,
}

/// The sockets of the ingresses that a new config no longer has.
///
/// Dropping it opens those again that it has closed, so drop the sockets of the new ingresses first. Once the config is
/// applied, call [`Self::release`] instead.
pub(super) struct VacatedPorts {
    context: Arc<IngressContext>,
    runtime: Handle,
    tcp: Vacated<TcpSocket>,
    udp: Vacated<UdpSocket>,
}

impl VacatedPorts {
    pub(super) fn new(context: Arc<IngressContext>, runtime: Handle) -> Self {
        Self {
            context,
            runtime,
            tcp: Vacated::new(listen_tcp),
            udp: Vacated::new(listen_udp),
        }
    }

    pub(super) fn add(&mut self, ports: &BoundPorts) {
        self.tcp.add(&ports.tcp);
        self.udp.add(&ports.udp);
    }

    /// Leaves the closed sockets closed.
    pub(super) fn release(mut self) {
        self.tcp.closed.clear();
        self.udp.closed.clear();
    }

    /// Takes over or binds all TCP ports of `listen`, or none.
    pub(super) fn bind_tcp(
        &mut self,
        listen: ListenRange,
    ) -> Result<Binding<Listeners>, BindError> {
        let (range, listeners) = self.tcp.bind_all(&self.context, listen)?;
        let ports = BoundPorts {
            tcp: listeners.iter().map(Arc::downgrade).collect(),
            udp: Vec::new(),
        };
        Ok(Binding {
            range,
            ports,
            sockets: Listeners::new(listeners),
        })
    }

    /// Takes over or binds all UDP ports of `listen`, or none.
    pub(super) fn bind_udp(
        &mut self,
        listen: ListenRange,
    ) -> Result<Binding<Vec<Arc<UdpPort>>>, BindError> {
        let bound = self.udp.bind_all(&self.context, listen);
        let (range, sockets) = bound.map_err(|(address, error)| {
            (
                address,
                io::Error::new(error.kind(), format!("UDP: {error}")),
            )
        })?;
        let ports = BoundPorts {
            tcp: Vec::new(),
            udp: sockets.iter().map(Arc::downgrade).collect(),
        };
        Ok(Binding {
            range,
            ports,
            sockets,
        })
    }
}

impl Drop for VacatedPorts {
    fn drop(&mut self) {
        let _entered = self.runtime.enter();
        self.tcp.reopen(&self.context);
        self.udp.reopen(&self.context);
    }
}

/// The vacated sockets of one protocol.
struct Vacated<S> {
    bind: Bind<S>,
    /// By port number, without those that a new ingress has taken over.
    open: BTreeMap<u16, Vec<Arc<Port<S>>>>,
    closed: Vec<Arc<Port<S>>>,
}

impl<S> Vacated<S> {
    fn new(bind: Bind<S>) -> Self {
        Self {
            bind,
            open: BTreeMap::new(),
            closed: Vec::new(),
        }
    }

    fn add(&mut self, ports: &[Weak<Port<S>>]) {
        let ports = ports.iter().filter_map(Weak::upgrade);
        for port in ports.filter(|port| port.socket.read().is_some()) {
            self.open.entry(port.address.port()).or_default().push(port);
        }
    }

    fn bind_all(
        &mut self,
        context: &IngressContext,
        listen: ListenRange,
    ) -> Result<(ListenRange, Ports<S>), BindError> {
        let mut range = listen;
        let mut ports = Vec::new();
        for address in listen.addresses() {
            let port = self
                .bind_one(context, address)
                .map_err(|error| (address, open_files::with_remedy(error)))?;
            if ports.is_empty() {
                range.first = port.address;
            }
            ports.push(port);
        }
        Ok((range, ports))
    }

    fn bind_one(
        &mut self,
        context: &IngressContext,
        address: SocketAddr,
    ) -> io::Result<Arc<Port<S>>> {
        let same_number = self.open.entry(address.port()).or_default();
        if let Some(index) = same_number.iter().position(|port| port.address == address) {
            return Ok(same_number.swap_remove(index));
        }
        let (address, socket) = match (self.bind)(context, address) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
                for port in same_number.extract_if(.., |port| may_conflict(port.address, address)) {
                    port.set(None);
                    self.closed.push(port);
                }
                (self.bind)(context, address)
            }
            result => result,
        }?;
        Ok(Arc::new(Port {
            address,
            socket: RwLock::new(Some(socket)),
            reader: Semaphore::new(1),
            replaced: AtomicWaker::new(),
        }))
    }

    fn reopen(&mut self, context: &IngressContext) {
        for port in self.closed.drain(..) {
            match (self.bind)(context, port.address) {
                Ok((_, socket)) => port.set(Some(socket)),
                Err(error) => {
                    tracing::error!(target: log_target::INGRESS, listen = %port.address, %error, "cannot listen again after a rejected reload; free the address and restart the proxy");
                }
            }
        }
    }
}

/// The sockets of a new ingress.
pub(super) struct Binding<S> {
    /// With the port that the system has chosen for the port 0.
    pub(super) range: ListenRange,
    pub(super) ports: BoundPorts,
    pub(super) sockets: S,
}

/// The TCP listeners of an ingress.
pub(super) enum Listeners {
    /// Separate, because a range allocates more for each connection.
    One(Arc<TcpPort>),
    Range(SelectAll<BoxStream<'static, Accepted>>),
}

impl Listeners {
    fn new(mut all: Vec<Arc<TcpPort>>) -> Self {
        if all.len() == 1 {
            return Self::One(all.remove(0));
        }
        let streams = (0..).zip(all).map(|(offset, listener)| {
            let accept = move |listener: Arc<TcpPort>| async move {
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

fn listen_tcp(
    context: &IngressContext,
    address: SocketAddr,
) -> io::Result<(SocketAddr, TcpSocket)> {
    let listener = context.websocket.port.bind_ingress(address)?;
    let address = listener.local_addr()?;
    let accepted = stream::unfold(listener, |listener| async move {
        Some((listener.accept().await, listener))
    });
    Ok((address, Mutex::new(accepted.boxed())))
}

fn listen_udp(
    context: &IngressContext,
    address: SocketAddr,
) -> io::Result<(SocketAddr, UdpSocket)> {
    let socket = context.env.network.listen_flows(address)?;
    Ok((socket.local_addr(), socket))
}
