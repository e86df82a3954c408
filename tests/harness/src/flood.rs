//! Starts QUIC handshakes from addresses that never answer.
//!
//! This simulates forged source addresses, whose sender never receives a response. On loopback, nothing is forged:
//! the sockets have their own addresses in 127.0.0.0/8, and their packets are never read.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::sync::Arc;

use anyhow::ensure;
use certs::Credentials;
use mesh_proto::wire::ALPN_AGENT;

use crate::Result;

/// The number of sockets, each with its own address.
const ADDRESSES: u16 = 256;

/// The first packets of handshakes, ready to be sent.
pub struct Flood {
    remote: SocketAddr,
    sockets: Vec<UdpSocket>,
    packets: Vec<Vec<u8>>,
    sent: usize,
}

impl Flood {
    /// Prepares the first packets of this number of handshakes with the proxy at `remote`, as an agent with
    /// `credentials` sends them. These packets do not contain the certificate.
    ///
    /// # Errors
    /// If a packet cannot be created, or a socket cannot be bound.
    pub fn new(remote: SocketAddr, credentials: &Credentials, handshakes: usize) -> Result<Self> {
        let tls = certs::client_config(credentials, ALPN_AGENT, None, certs::system_time())?;
        let client = crate::quic::client_config(tls)?;
        let name = credentials.identity().cluster.proxy_dns_name();
        let config = Arc::new(quinn_proto::EndpointConfig::default());
        let now = tokio::time::Instant::now().into_std();
        let packets = (0..handshakes)
            .map(|_| {
                let mut endpoint = quinn_proto::Endpoint::new(config.clone(), None, true, None);
                let (_, mut connection) = endpoint.connect(now, client.clone(), remote, &name)?;
                let mut packet = Vec::new();
                let sent = connection.poll_transmit(now, 1, &mut packet);
                ensure!(sent.is_some(), "a client sends first");
                Ok(packet)
            })
            .collect::<Result<_>>()?;
        let sockets = (0..ADDRESSES)
            .map(|number| {
                let [high, low] = number.to_be_bytes();
                UdpSocket::bind((Ipv4Addr::new(127, 66, high, low.max(1)), 0))
            })
            .collect::<std::io::Result<_>>()?;
        Ok(Self {
            remote,
            sockets,
            packets,
            sent: 0,
        })
    }

    /// Sends the next `count` packets. After the last one, it starts again with the first one.
    ///
    /// # Errors
    /// If a packet cannot be sent.
    pub fn send(&mut self, count: usize) -> Result {
        for _ in 0..count {
            let packet = &self.packets[self.sent % self.packets.len()];
            let socket = &self.sockets[self.sent % self.sockets.len()];
            socket.send_to(packet, self.remote)?;
            self.sent += 1;
        }
        Ok(())
    }
}
