//! The operating system's sockets and resolver.

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use super::flow::SystemFlowSocket;
use super::socket::{SystemListener, SystemSocket, SystemUnixListener};
use super::{BoxFuture, FlowSocket, Listener, Network, Socket, UdpBinding};

/// The operating system's sockets and resolver, on tokio.
///
/// Its connections count as those of a node, so an admin listener accepts no changes over them without a token.
#[derive(Debug, Clone, Copy, Default)]
pub struct SystemNetwork;

impl Network for SystemNetwork {
    fn bind_udp(&self, address: SocketAddr, shards: u16) -> io::Result<UdpBinding> {
        mesh_quic::udp::bind(address, shards)
    }

    fn datagram_bytes_max(&self, remote: SocketAddr) -> Option<u16> {
        mesh_quic::udp::datagram_bytes_max(remote)
    }

    fn quic_runtime(&self) -> Arc<dyn mesh_quic::Runtime> {
        Arc::new(mesh_quic::TokioRuntime)
    }

    fn listen(&self, address: SocketAddr) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(SystemListener::bind(address)?))
    }

    fn listen_unix(&self, path: &Path) -> io::Result<Box<dyn Listener>> {
        Ok(Box::new(SystemUnixListener::bind(path)?))
    }

    fn connect(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            let socket = SystemSocket::connect(address).await?;
            Ok(Box::new(socket) as Box<dyn Socket>)
        })
    }

    fn probe(&self, address: SocketAddr) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(mesh_os::net::TcpStream::probe(address))
    }

    fn connect_unix<'a>(&'a self, path: &'a Path) -> BoxFuture<'a, io::Result<Box<dyn Socket>>> {
        Box::pin(async move {
            let socket = SystemSocket::connect_unix(path).await?;
            Ok(Box::new(socket) as Box<dyn Socket>)
        })
    }

    fn listen_flows(&self, address: SocketAddr) -> io::Result<Arc<dyn FlowSocket>> {
        Ok(Arc::new(SystemFlowSocket::listen(address)?))
    }

    fn connect_flow(&self, address: SocketAddr) -> io::Result<Box<dyn FlowSocket>> {
        Ok(Box::new(SystemFlowSocket::connect(address)?))
    }

    fn resolve<'a>(
        &'a self,
        host: &'a str,
        port: u16,
    ) -> BoxFuture<'a, io::Result<Vec<SocketAddr>>> {
        Box::pin(async move {
            let mut addresses: Vec<SocketAddr> = Vec::new();
            for mut address in mesh_os::net::lookup_host(host, port).await? {
                address.set_ip(address.ip().to_canonical());
                // On some systems, the resolver returns an address once for each socket type.
                if !addresses.contains(&address) {
                    addresses.push(address);
                }
            }
            if addresses.is_empty() {
                return Err(io::Error::new(
                    io::ErrorKind::NotFound,
                    format!("the name {host} has no address"),
                ));
            }
            // `localhost` is ::1 first, but more services listen only on 127.0.0.1 than only on ::1.
            if mesh_os::net::REFUSES_SLOWLY
                && addresses.iter().all(|address| address.ip().is_loopback())
                && let Some(ipv4) = addresses.iter().position(SocketAddr::is_ipv4)
            {
                addresses.swap(0, ipv4);
            }
            Ok(addresses)
        })
    }
}
