//! What the kernel shows of the pod's network.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};

use procfs::net::TcpState;

use super::diagnostics::AddressPair;
use super::redirect::translated_port;

/// A TCP socket: its own address, that of its peer, and its state.
type Entry = (SocketAddr, SocketAddr, TcpState);

#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct PodSockets {
    /// The ports on which the application accepts clients from outside the pod.
    pub(super) listening: BTreeSet<u16>,
    /// The ports on which it listens, or has a connection that it has not closed.
    pub(super) open: BTreeSet<u16>,
    /// By port, the sockets inside the pod that connect to it, with those that have recently closed.
    pub(super) inside: BTreeMap<u16, usize>,
    /// By port, the connections from outside the pod that have not passed the tap.
    pub(super) direct: BTreeMap<u16, BTreeSet<AddressPair>>,
    /// Whether a client of the tap still needs the kernel's rules, also after the tap has closed its socket.
    pub(super) has_clients: bool,
    /// Whether one of them has not received all bytes.
    pub(super) is_sending: bool,
}

impl PodSockets {
    pub(super) async fn read(tap_port: u16) -> io::Result<Self> {
        #[expect(clippy::disallowed_methods, reason = "the list of a busy pod is long")]
        mesh_io::tasks::spawn_blocking(move || Self::read_blocking(tap_port)).await?
    }

    fn read_blocking(tap_port: u16) -> io::Result<Self> {
        let ipv4 = procfs::net::tcp().map_err(io::Error::other)?;
        // The kernel may lack IPv6.
        let all = Vec::from_iter(
            ipv4.into_iter()
                .chain(procfs::net::tcp6().unwrap_or_default()),
        );
        let is_sending = all.iter().any(|entry| {
            entry.local_address.port() == tap_port
                && entry.tx_queue > 0
                && entry.state != TcpState::Listen
        });
        let entries = all
            .into_iter()
            .map(|entry| (entry.local_address, entry.remote_address, entry.state));
        Ok(Self {
            is_sending,
            ..Self::new(&Vec::from_iter(entries), tap_port)
        })
    }

    fn new(entries: &[Entry], tap_port: u16) -> Self {
        let ip = |address: &SocketAddr| address.ip().to_canonical();
        let from_inside: BTreeSet<_> = entries
            .iter()
            .filter(|(local, peer, _)| ip(local) == ip(peer))
            .map(|(local, peer, _)| (peer.port(), translated_port(local)))
            .collect();
        let mut sockets = Self::default();
        for (local, peer, state) in entries.iter().filter(|entry| !ip(&entry.0).is_loopback()) {
            let port = local.port();
            if [TcpState::Listen, TcpState::Established, TcpState::CloseWait].contains(state) {
                sockets.open.insert(port);
            }
            if ip(local) == ip(peer) {
                *sockets.inside.entry(peer.port()).or_default() += 1;
            }
            if port == tap_port {
                let ended = [TcpState::Listen, TcpState::TimeWait, TcpState::FinWait2];
                sockets.has_clients |= !ended.contains(state);
            } else if *state == TcpState::Listen {
                sockets.listening.insert(port);
            } else if *state == TcpState::Established
                && ip(local) != ip(peer)
                && !from_inside.contains(&(port, peer.port()))
            {
                sockets
                    .direct
                    .entry(port)
                    .or_default()
                    .insert((*local, *peer));
            }
        }
        sockets
    }
}

/// Returns the pod's IPv4 gateways. With most network plugins, the kubelet connects from one of them.
pub(super) fn gateways() -> Vec<IpAddr> {
    let routes = procfs::net::route().unwrap_or_default();
    let gateways = routes.into_iter().map(|route| route.gateway);
    gateways.map(IpAddr::from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_connections_from_outside_that_miss_the_tap_are_direct() {
        let read = |last_state| {
            let entries = [
                ("[::]:80", "[::]:0", TcpState::Listen),
                ("127.0.0.1:81", "0.0.0.0:0", TcpState::Listen),
                ("[::]:4000", "[::]:0", TcpState::Listen),
                (
                    "[::ffff:10.0.0.2]:80",
                    "[::ffff:10.0.0.9]:5001",
                    TcpState::Established,
                ),
                (
                    "[::ffff:10.0.0.2]:80",
                    "[::ffff:10.0.0.9]:5002",
                    TcpState::TimeWait,
                ),
                (
                    "[::ffff:127.0.0.1]:80",
                    "[::ffff:127.0.0.1]:5003",
                    TcpState::Established,
                ),
                // Both ends of a connection from the tap, which has the address of its client.
                ("10.0.0.2:5004", "10.0.0.2:80", TcpState::Established),
                (
                    "[::ffff:10.0.0.2]:80",
                    "[::ffff:10.0.0.9]:60531",
                    TcpState::Established,
                ),
                ("10.0.0.2:4000", "10.0.0.9:5005", last_state),
            ];
            let parsed = entries
                .map(|(local, peer, state)| (local.parse().unwrap(), peer.parse().unwrap(), state));
            PodSockets::new(&parsed, 4000)
        };
        let sockets = read(TcpState::FinWait1);
        assert_eq!(sockets.listening, [80].into());
        assert_eq!((sockets.direct[&80].len(), sockets.inside[&80]), (1, 1));
        assert!(sockets.has_clients);
        assert!(!read(TcpState::TimeWait).has_clients);
    }
}
