//! The sockets at which a session receives the packets for UDP services.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use mesh_api::workload::WorkloadService;
use mesh_io::net::flow::SystemFlowSocket;
use mesh_io::net::{FlowSocket, UdpPath};
use mesh_proto::flow::IDLE_TIMEOUT;
use mesh_proto::target::Target;
use mesh_user::Request;
use mesh_user::forward::Forwarder;
use nix::unistd::Uid;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::inspect::OutgoingContext;
use super::isolation::{Mode, sudo_user};
use super::network::{Side, Sides};

/// The most flows to one address of a service.
const FLOWS_MAX: usize = 4096;

/// The ports above those that Linux gives to clients: the first, and their number.
const FIRST_HIGH_PORT: u16 = 61_000;
const HIGH_PORTS: u16 = 4536;

/// How long the user of a client is cached. Another user may get its port.
const OWNER_LIFETIME: Duration = Duration::from_secs(1);

/// The most clients whose user is cached. Beyond that, all are forgotten.
const OWNERS_MAX: usize = 4096;

/// The open ports, by the address that programs use.
pub(super) struct UdpPorts {
    context: OutgoingContext,
    mode: Mode,
    sides: Sides,
    rejected: Arc<Notify>,
    open: BTreeMap<SocketAddr, UdpPort>,
}

struct UdpPort {
    service: WorkloadService,
    socket: Arc<dyn FlowSocket>,
    forwarder: Forwarder,
}

impl UdpPorts {
    /// `rejected` is notified of packets of other users.
    pub(super) fn new(
        context: OutgoingContext,
        mode: Mode,
        sides: Sides,
        rejected: Arc<Notify>,
    ) -> Self {
        Self {
            context,
            mode,
            sides,
            rejected,
            open: BTreeMap::new(),
        }
    }

    /// Leads the packets for `address` to a service. Returns the address of the socket.
    pub(super) async fn open(
        &mut self,
        address: SocketAddr,
        service: &WorkloadService,
    ) -> io::Result<SocketAddr> {
        let socket = match self.open.remove(&address) {
            Some(port)
                if port.service.name == service.name && port.service.address == service.address =>
            {
                return Ok(self.open.entry(address).or_insert(port).socket.local_addr());
            }
            // Its flows end, because a client that never pauses would stay with the previous target.
            Some(port) => port.socket,
            None => self.bind(address).await?,
        };
        let request = Request {
            agent: self.context.agent.clone(),
            target: Target::Service(service.name.clone()),
        };
        let dialer = self.context.dialer.clone();
        let flows = dialer.flow_ports(FLOWS_MAX, "a service in a session");
        let mut forwarder = Forwarder::with_listeners(dialer, Vec::new(), 0, None);
        forwarder.add_flows(&flows, [(address, socket.clone(), request)], IDLE_TIMEOUT);
        let local = socket.local_addr();
        let port = UdpPort {
            service: service.clone(),
            socket,
            forwarder,
        };
        self.open.insert(address, port);
        Ok(local)
    }

    /// Closes the ports of other addresses.
    pub(super) fn retain(&mut self, is_kept: impl Fn(&SocketAddr) -> bool) {
        self.open.retain(|address, _| is_kept(address));
    }

    pub(super) fn into_forwarders(self) -> impl Iterator<Item = Forwarder> {
        self.open.into_values().map(|port| port.forwarder)
    }

    async fn bind(&self, address: SocketAddr) -> io::Result<Arc<dyn FlowSocket>> {
        let bind = async |side, port| {
            let address = SocketAddr::new(address.ip(), port);
            let socket = self.sides.bind_udp(side, address).await?;
            SystemFlowSocket::adopt(socket.into_std()?.into())
        };
        let side = match self.mode {
            Mode::Namespace => Side::Namespace,
            Mode::Host => Side::Host,
            Mode::Container => {
                return Ok(Arc::new(OwnerSocket {
                    socket: bind(Side::Host, address.port()).await?,
                    checked: Mutex::default(),
                    rejected: self.rejected.clone(),
                }));
            }
        };
        // The kernel keeps a client's redirect while it sends, so a service that returns needs the same port.
        let socket = match bind(side, FIRST_HIGH_PORT + address.port() % HIGH_PORTS).await {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => bind(side, 0).await,
            bound => bound,
        };
        Ok(Arc::new(socket?))
    }
}

/// Drops the packets of other users' sockets, where no nftables table can.
///
/// The user of a closed socket is unknown. Its packets pass, because clients of statsd and syslog close theirs at once.
#[derive(Debug)]
struct OwnerSocket {
    socket: SystemFlowSocket,
    /// When each client was checked, and whether it belongs to another user.
    checked: Mutex<HashMap<SocketAddr, (Instant, bool)>>,
    rejected: Arc<Notify>,
}

impl OwnerSocket {
    fn is_rejected(&self, client: SocketAddr) -> bool {
        let mut checked = self.checked.lock();
        if let Some((at, is_rejected)) = checked.get(&client)
            && at.elapsed() < OWNER_LIFETIME
        {
            return *is_rejected;
        }
        if checked.len() == OWNERS_MAX {
            checked.clear();
        }
        let is_rejected = is_of_other_user(client);
        checked.insert(client, (Instant::now(), is_rejected));
        if is_rejected {
            self.rejected.notify_one();
        }
        is_rejected
    }
}

/// Unlike those of TCP, the tables of UDP list no closed sockets, and are quick to read.
fn is_of_other_user(client: SocketAddr) -> bool {
    let own = [Some(Uid::effective().as_raw()), sudo_user()];
    let tables = [procfs::net::udp(), procfs::net::udp6()];
    tables.into_iter().flatten().flatten().any(|entry| {
        let ip = entry.local_address.ip().to_canonical();
        entry.local_address.port() == client.port()
            && (ip.is_unspecified() || ip == client.ip())
            && !own.contains(&Some(entry.uid))
    })
}

impl FlowSocket for OwnerSocket {
    fn poll_recv(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Bytes, UdpPath)>> {
        let (packet, path) = ready!(self.socket.poll_recv(cx))?;
        if self.is_rejected(path.remote) {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(Ok((packet, path)))
    }

    fn send(&self, packet: &[u8], path: Option<&UdpPath>) -> io::Result<()> {
        if path.is_some_and(|path| self.is_rejected(path.remote)) {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        self.socket.send(packet, path)
    }

    fn local_addr(&self) -> SocketAddr {
        self.socket.local_addr()
    }
}
