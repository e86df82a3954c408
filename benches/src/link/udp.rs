//! A link in front of one UDP address, for QUIC on systems without network namespaces.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::thread;
use std::time::Instant;

use mesh_harness::sim::Link;
use tokio::net::UdpSocket;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;

use super::Wire;

/// The maximum UDP payload, for IP packets of 1500 bytes. Larger datagrams are dropped.
const PAYLOAD_BYTES_MAX: usize = 1500 - 28;

/// The maximum number of queued packets per client.
const WAITING_MAX: usize = 4096;

/// A link that exists until it is dropped.
#[derive(Debug)]
pub(crate) struct UdpLink {
    addr: SocketAddr,
    runtime: Option<Runtime>,
}

impl UdpLink {
    /// Creates a link on loopback that forwards to `to`.
    pub(crate) fn new(link: Link, to: SocketAddr) -> anyhow::Result<Self> {
        let socket = std::net::UdpSocket::bind((to.ip(), 0))?;
        socket.set_nonblocking(true)?;
        let addr = socket.local_addr()?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()?;
        runtime.spawn(async move {
            if let Err(error) = forward(socket, link, to).await {
                eprintln!("the link has failed: {error}");
            }
        });
        Ok(Self {
            addr,
            runtime: Some(runtime),
        })
    }

    /// The address at which the link receives datagrams.
    pub(crate) fn addr(&self) -> SocketAddr {
        self.addr
    }
}

impl Drop for UdpLink {
    fn drop(&mut self) {
        // A runtime must not be dropped inside another one.
        if let Some(runtime) = self.runtime.take() {
            let _ = thread::spawn(move || drop(runtime)).join();
        }
    }
}

async fn forward(socket: std::net::UdpSocket, link: Link, to: SocketAddr) -> std::io::Result<()> {
    let socket = Arc::new(UdpSocket::from_std(socket)?);
    let mut clients = HashMap::new();
    let mut packet = vec![0; 1 << 16];
    loop {
        let (bytes, from) = socket.recv_from(&mut packet).await?;
        if bytes > PAYLOAD_BYTES_MAX {
            continue;
        }
        let client = match clients.get(&from) {
            Some(client) => client,
            None => {
                let onward = UdpSocket::bind((to.ip(), 0)).await?;
                onward.connect(to).await?;
                let (client, packets) = mpsc::channel(WAITING_MAX);
                let seed = 2 * clients.len() as u64;
                let wires = (link.clone(), [Wire::new(seed), Wire::new(seed + 1)]);
                tokio::spawn(forward_client(packets, wires, onward, socket.clone(), from));
                clients.entry(from).or_insert(client)
            }
        };
        // If the queue is full, the packet is lost, as in a real one.
        let _ = client.try_send(packet[..bytes].to_vec());
    }
}

async fn forward_client(
    mut packets: mpsc::Receiver<Vec<u8>>,
    (link, [mut there, mut back]): (Link, [Wire; 2]),
    onward: UdpSocket,
    socket: Arc<UdpSocket>,
    client: SocketAddr,
) {
    let mut packet = vec![0; 1 << 16];
    loop {
        let next_at = there.next_at().into_iter().chain(back.next_at()).min();
        let arrival = async {
            match next_at {
                Some(at) => tokio::time::sleep_until(at.into()).await,
                None => std::future::pending().await,
            }
        };
        // If a socket accepts no datagram, it is lost, as on a real link.
        tokio::select! {
            biased;
            () = arrival => {
                let now = Instant::now();
                while let Some(packet) = there.pop(now) {
                    let _ = onward.try_send(&packet);
                }
                while let Some(packet) = back.pop(now) {
                    let _ = socket.try_send_to(&packet, client);
                }
            }
            received = packets.recv() => match received {
                Some(packet) => there.push(&link, Instant::now(), &packet),
                None => return,
            },
            received = onward.recv(&mut packet) => {
                if let Ok(bytes) = received && bytes <= PAYLOAD_BYTES_MAX {
                    back.push(&link, Instant::now(), &packet[..bytes]);
                }
            }
        }
    }
}
