//! The UDP sockets of flows. They report no ICMP errors, and do not fragment packets.

use std::io::{self, IoSliceMut};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use node::net::{FlowSocket, UdpPath};
use quinn::AsyncUdpSocket as _;
use quinn::udp::RecvMeta;

use super::{HostNetwork, UdpSocket};

#[derive(Debug)]
pub(super) struct SimFlowSocket {
    socket: UdpSocket,
    /// The remote address of a connected socket.
    peer: Option<SocketAddr>,
}

impl SimFlowSocket {
    pub(super) fn listen(network: &HostNetwork, address: SocketAddr) -> io::Result<Self> {
        let socket = network.bind(address, false)?;
        Ok(Self { socket, peer: None })
    }

    pub(super) fn connect(network: &HostNetwork, peer: SocketAddr) -> io::Result<Self> {
        let any = match peer {
            SocketAddr::V4(_) => SocketAddr::from((Ipv4Addr::UNSPECIFIED, 0)),
            SocketAddr::V6(_) => SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0)),
        };
        Ok(Self {
            socket: network.bind(any, false)?,
            peer: Some(peer),
        })
    }
}

impl FlowSocket for SimFlowSocket {
    fn poll_recv(&self, cx: &mut Context<'_>) -> Poll<io::Result<(Bytes, UdpPath)>> {
        let (mut buffer, mut meta) = (vec![0; 65_536], [RecvMeta::default()]);
        loop {
            let mut slices = [IoSliceMut::new(&mut buffer)];
            ready!(self.socket.poll_recv(cx, &mut slices, &mut meta))?;
            let (remote, bound) = (meta[0].addr, self.socket.local);
            if self.peer.is_none_or(|peer| peer == remote) {
                let local = SocketAddr::new(meta[0].dst_ip.unwrap_or(bound.ip()), bound.port());
                let packet = Bytes::copy_from_slice(&buffer[..meta[0].len]);
                return Poll::Ready(Ok((packet, UdpPath { remote, local })));
            }
        }
    }

    fn send(&self, packet: &[u8], path: Option<&UdpPath>) -> io::Result<()> {
        let remote = path.map(|path| path.remote).or(self.peer);
        let remote = remote.ok_or(io::ErrorKind::NotConnected)?;
        let source = path.map(|path| path.local.ip());
        self.socket.net.with(|state| {
            state.send_datagram(self.socket.id, remote, source, None, packet);
        });
        Ok(())
    }

    fn local_addr(&self) -> SocketAddr {
        self.socket.local
    }
}
