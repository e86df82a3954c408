//! Holds the SYN of a remote connection during its dial, so that `connect` returns the result of the dial.
//!
//! nftables copies the SYN to a netlink socket, and drops it. After the dial, the session sends it again on a raw
//! socket, whose mark selects the redirect or a reset. TCP repeats a SYN that is lost at any step.

mod packet;

use std::collections::HashMap;
use std::io::{self, Read as _};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use mesh_io::net::Socket;
use parking_lot::Mutex;
use socket2::{Domain, Type};
use tokio::net::UdpSocket;
use tokio::sync::oneshot;

pub(super) use self::packet::Endpoints;
use self::packet::Syn;
use crate::namespace::sockets;
use crate::redirects::{ACCEPT_MARK, LOG_GROUP, REFUSE_MARK};

/// The longest wait for the connection after its SYN was released. A client that has given up sends no notice.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(2);

/// The buffer for a burst of SYNs. The kernel limits it to `net.core.rmem_max`.
const RECEIVE_BUFFER_BYTES: usize = 4 << 20;

/// The largest IP packet, with the other attributes of its message.
const MESSAGE_BYTES_MAX: usize = 68 << 10;

/// The pause after a failed read, whose usual cause is that the buffer has overflowed.
const READ_PAUSE: Duration = Duration::from_millis(1);

pub(super) struct HeldSyns {
    /// A netlink socket. `recv` works on any datagram socket, whereas `AsyncFd` needs unsafe code.
    log: UdpSocket,
    /// Raw sockets, each with its family and mark.
    senders: Vec<((Domain, u32), socket2::Socket)>,
    /// The limit on connections also bounds this map, because a SYN beyond it is refused at once.
    handshakes: Mutex<HashMap<Endpoints, HandshakeState>>,
}

enum HandshakeState {
    /// With the latest SYN, because another socket may have taken the port of a client that gave up.
    Held(Syn),
    Released(oneshot::Sender<Box<dyn Socket>>),
}

impl HeldSyns {
    /// This process may configure the sockets because its user owns the user namespace. `directory` is the session's.
    pub(super) async fn open(directory: &Path, has_ipv6: bool) -> io::Result<Self> {
        let mut log = sockets::netfilter(directory).await?;
        log.set_nonblocking(true)?;
        log.set_recv_buffer_size(RECEIVE_BUFFER_BYTES)?;
        // The kernel responds before `send` returns.
        log.send(&packet::bind_request())?;
        let mut response = [0; 128];
        let length = log.read(&mut response)?;
        packet::acknowledgement(&response[..length])?;
        let mut senders = Vec::new();
        for domain in [Domain::IPV4]
            .into_iter()
            .chain(has_ipv6.then_some(Domain::IPV6))
        {
            for mark in [ACCEPT_MARK, REFUSE_MARK] {
                let socket = sockets::create(directory, domain, Type::RAW).await?;
                socket.set_nonblocking(true)?;
                socket.set_mark(mark)?;
                senders.push(((domain, mark), socket));
            }
        }
        Ok(Self {
            log: UdpSocket::from_std(log.into())?,
            senders,
            handshakes: Mutex::default(),
        })
    }

    /// Calls `dial` once for each new connection. [`Self::accept`] or [`Self::refuse`] must follow.
    pub(super) async fn serve(&self, dial: impl Fn(Endpoints)) {
        let mut buffer = vec![0; MESSAGE_BYTES_MAX];
        loop {
            let Ok(length) = self.log.recv(&mut buffer).await else {
                tokio::time::sleep(READ_PAUSE).await;
                continue;
            };
            if let Some(new) = Syn::from_message(&buffer[..length]).and_then(|syn| self.hold(syn)) {
                dial(new);
            }
        }
    }

    /// Lets `connect` succeed, and returns the connection unless the client has given up.
    pub(super) async fn accept(&self, endpoints: Endpoints) -> Option<Box<dyn Socket>> {
        let (sender, mut receiver) = oneshot::channel();
        let previous = self
            .handshakes
            .lock()
            .insert(endpoints, HandshakeState::Released(sender));
        if let Some(HandshakeState::Held(syn)) = previous {
            self.send(&syn, ACCEPT_MARK);
        }
        if let Ok(client) = tokio::time::timeout(ACCEPT_TIMEOUT, &mut receiver).await {
            return client.ok();
        }
        // With the lock, because the connection may arrive just now.
        let mut handshakes = self.handshakes.lock();
        let client = receiver.try_recv().ok();
        if client.is_none() {
            handshakes.remove(&endpoints);
        }
        client
    }

    /// Lets `connect` fail with ECONNREFUSED.
    pub(super) fn refuse(&self, endpoints: Endpoints) {
        let previous = self.handshakes.lock().remove(&endpoints);
        if let Some(HandshakeState::Held(syn)) = previous {
            self.send(&syn, REFUSE_MARK);
        }
    }

    /// Passes a connection to the [`Self::accept`] that waits for it. Returns it if there is none.
    pub(super) fn deliver(
        &self,
        mut endpoints: Endpoints,
        client: Box<dyn Socket>,
    ) -> Option<Box<dyn Socket>> {
        let is_released = |state: &HandshakeState| matches!(state, HandshakeState::Released(_));
        let mut handshakes = self.handshakes.lock();
        if !handshakes.get(&endpoints).is_some_and(is_released) {
            // The redirect changes the source port if a connection to another destination has the same one.
            let found = handshakes.iter().find(|&(other, state)| {
                other.destination == endpoints.destination && is_released(state)
            });
            let Some((other, _)) = found else {
                return Some(client);
            };
            endpoints = *other;
        }
        match handshakes.remove(&endpoints) {
            Some(HandshakeState::Released(sender)) => sender.send(client).err(),
            Some(HandshakeState::Held(_)) | None => Some(client),
        }
    }

    /// Returns the endpoints, unless the SYN is a repetition.
    fn hold(&self, syn: Syn) -> Option<Endpoints> {
        let endpoints = syn.endpoints;
        let mut handshakes = self.handshakes.lock();
        if let Some(HandshakeState::Released(_)) = handshakes.get(&endpoints) {
            drop(handshakes);
            self.send(&syn, ACCEPT_MARK);
            return None;
        }
        let previous = handshakes.insert(endpoints, HandshakeState::Held(syn));
        previous.is_none().then_some(endpoints)
    }

    fn send(&self, syn: &Syn, mark: u32) {
        // A raw IPv6 socket would take a port for a protocol number.
        let address = SocketAddr::new(syn.endpoints.destination.ip(), 0);
        let wanted = (Domain::for_address(address), mark);
        if let Some((_, socket)) = self.senders.iter().find(|(kind, _)| *kind == wanted) {
            // Always fails for a refusal, because the rule that sends the reset drops the SYN.
            let _ = socket.send_to(&syn.packet, &address.into());
        }
    }
}
