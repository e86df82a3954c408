//! Forwards the connections and datagrams of a mirror to its program.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use hyper::rt::Executor as _;
use mesh_io::forward;
use mesh_io::http::executor::TrackedExecutor;
use mesh_io::net::{self, Socket};
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::{Semaphore, mpsc};

use super::ports::Binding;
use crate::network::{ACCEPT_PAUSE, Side, Sides};

/// The most UDP clients of one socket that get responses. A further one replaces another.
const UDP_CLIENTS_MAX: usize = 256;

/// The most datagrams of one client that wait. Further ones are dropped.
const UDP_QUEUE_MAX: usize = 256;

/// The silence after which a UDP client is forgotten.
const UDP_IDLE_MAX: Duration = Duration::from_secs(60);

const DATAGRAM_BYTES_MAX: usize = u16::MAX as usize;

/// The program behind a mirror.
#[derive(Clone)]
pub(super) struct Program {
    pub(super) sides: Sides,
    pub(super) side: Side,
    pub(super) port: u16,
    pub(super) binding: Binding,
}

impl Program {
    /// The connections outlast the listener.
    pub(super) async fn serve_tcp(
        self,
        listener: TcpListener,
        connections: TrackedExecutor,
        permits: Arc<Semaphore>,
    ) {
        loop {
            let Ok((stream, peer)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let (client, program) = (net::adopt(stream, peer), self.clone());
            client.set_reset_on_close(true);
            if let Ok(permit) = permits.clone().try_acquire_owned() {
                connections.execute(async move {
                    if let Ok(server) = program.connect(peer).await {
                        // After a failure, both ends get a reset.
                        let _ = forward::sockets(client, server).await;
                    }
                    drop(permit);
                });
            }
        }
    }

    pub(super) async fn serve_udp(self, mirror: UdpSocket) {
        let mut queues: HashMap<SocketAddr, mpsc::Sender<Vec<u8>>> = HashMap::new();
        let mut clients = FuturesUnordered::new();
        loop {
            let (datagram, client) = tokio::select! {
                // First, so that the queues are emptied.
                biased;
                Some(_) = clients.next() => {
                    queues.retain(|_, queue| !queue.is_closed());
                    continue;
                }
                Ok(received) = receive(&mirror) => received,
                else => continue,
            };
            if queues.len() == UDP_CLIENTS_MAX && !queues.contains_key(&client) {
                queues.extract_if(|_, _| true).next();
            }
            let queue = queues.entry(client).or_insert_with(|| {
                let (queue, datagrams) = mpsc::channel(UDP_QUEUE_MAX);
                clients.push(self.relay_datagrams(&mirror, client, datagrams));
                queue
            });
            let _ = queue.try_send(datagram);
        }
    }

    async fn relay_datagrams(
        &self,
        mirror: &UdpSocket,
        client: SocketAddr,
        mut datagrams: mpsc::Receiver<Vec<u8>>,
    ) -> io::Result<()> {
        let [address, _] = self.addresses(client).await?;
        let server = self.sides.connect_udp(self.side, address).await?;
        loop {
            tokio::select! {
                datagram = datagrams.recv() => match datagram {
                    Some(datagram) => server.send(&datagram).await?,
                    None => return Ok(()),
                },
                received = receive(&server) => mirror.send_to(&received?.0, client).await?,
                () = tokio::time::sleep(UDP_IDLE_MAX) => return Ok(()),
            };
        }
    }

    async fn connect(&self, client: SocketAddr) -> io::Result<Box<dyn Socket>> {
        let [first, second] = self.addresses(client).await?;
        match self.sides.connect(self.side, first).await {
            Err(_) if second != first => self.sides.connect(self.side, second).await,
            result => result,
        }
    }

    /// Returns the addresses of the program for a client, the more likely one first.
    async fn addresses(&self, client: SocketAddr) -> io::Result<[SocketAddr; 2]> {
        if self.side == Side::Namespace && !client.ip().is_loopback() {
            // Programs trust their localhost, so another host must not seem to come from there.
            return Ok([(self.sides.outer_address(client.ip()).await?, self.port).into(); 2]);
        }
        let Binding {
            ipv4,
            any_ipv4,
            ipv6,
            any_ipv6,
        } = self.binding;
        let mut addresses: [IpAddr; 2] = [Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()];
        if (ipv6 || any_ipv6) && (client.is_ipv6() || !(ipv4 || any_ipv4)) {
            addresses.reverse();
        }
        Ok(addresses.map(|ip| (ip, self.port).into()))
    }
}

/// Has no buffer while it waits.
async fn receive(socket: &UdpSocket) -> io::Result<(Vec<u8>, SocketAddr)> {
    loop {
        socket.readable().await?;
        let mut datagram = Vec::with_capacity(DATAGRAM_BYTES_MAX);
        match socket.try_recv_buf_from(&mut datagram) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            received => {
                datagram.shrink_to_fit();
                return Ok((datagram, received?.1));
            }
        }
    }
}
