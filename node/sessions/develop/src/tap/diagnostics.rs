//! Inspects and resets the application's TCP connections, with sock_diag(7).

use std::net::{IpAddr, SocketAddr};
use std::os::fd::OwnedFd;
use std::time::Duration;

use netlink_packet_core::{NLM_F_ACK, NLM_F_REQUEST, NLMSG_ERROR, NetlinkBuffer, NlasIterator};
use nix::libc;
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

// From linux/sock_diag.h and linux/inet_diag.h.
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const SOCK_DESTROY: u16 = 21;
const INET_DIAG_INFO: u16 = 2;
const ANY_COOKIE: [u8; 8] = [0xff; 8];
const TCP_ESTABLISHED: u8 = 1;

// Offsets in `inet_diag_msg`.
const STATE: usize = 1;
const COOKIE: usize = 44;
const QUEUES: usize = 56;
const ATTRIBUTES: usize = 72;

// Offsets in `tcp_info`.
const LAST_DATA_SENT: usize = 44;
const LAST_DATA_RECEIVED: usize = 52;

const HEADER_BYTES: usize = 16;
const REPLY_BYTES_MAX: usize = 4096;

/// `MAX_ERRNO` of Linux. `Errno::from_raw_os_error` panics above it.
const ERRNO_MAX: i32 = 4095;

/// The address of a socket, and that of its peer.
pub(super) type AddressPair = (SocketAddr, SocketAddr);

/// The recent traffic of an established connection.
pub(super) struct SocketActivity {
    /// Identifies the socket. With the addresses alone, the kernel takes the listener once the connection has closed.
    pub(super) cookie: [u8; 8],
    /// Whether bytes are unread or unacknowledged.
    pub(super) has_queued_bytes: bool,
    pub(super) since_sent: Duration,
    pub(super) since_received: Duration,
}

pub(super) struct SocketDiagnostics(OwnedFd);

impl SocketDiagnostics {
    pub(super) fn open() -> Result<Self, Errno> {
        rustix::net::socket_with(
            AddressFamily::NETLINK,
            SocketType::RAW,
            SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
            Some(netlink::SOCK_DIAG),
        )
        .map(Self)
    }

    /// Returns `None` if the connection has closed. The port must have a listener.
    pub(super) fn activity(&self, pair: AddressPair) -> Result<Option<SocketActivity>, Errno> {
        let reply = self.exchange(&request(SOCK_DIAG_BY_FAMILY, 0, pair, ANY_COOKIE))?;
        parse_activity(&reply)
    }

    /// The peer receives a reset, and the application `ECONNABORTED`. Succeeds also if the connection has closed.
    pub(super) fn reset(&self, pair: AddressPair, cookie: [u8; 8]) -> Result<(), Errno> {
        match self.exchange(&request(SOCK_DESTROY, NLM_F_ACK, pair, cookie)) {
            Ok(_) | Err(Errno::NOENT | Errno::STALE) => Ok(()),
            Err(error) => Err(error),
        }
    }

    /// Returns the payload of the reply, which the kernel writes within `send`.
    fn exchange(&self, request: &[u8]) -> Result<Vec<u8>, Errno> {
        rustix::net::send(&self.0, request, SendFlags::empty())?;
        let mut bytes = [0_u8; REPLY_BYTES_MAX];
        let (length, _) = rustix::net::recv(&self.0, &mut bytes[..], RecvFlags::empty())?;
        parse_reply(&bytes[..length])
    }
}

/// Returns a message with an `inet_diag_req_v2` for one socket.
fn request(kind: u16, flags: u16, (local, peer): AddressPair, cookie: [u8; 8]) -> Vec<u8> {
    let family = if local.is_ipv4() {
        libc::AF_INET
    } else {
        libc::AF_INET6
    };
    let (extensions, all_states, any_interface) =
        (1_u8 << (INET_DIAG_INFO - 1), [0xff_u8; 4], [0_u8; 4]);
    let mut bytes = vec![0_u8; HEADER_BYTES];
    bytes.extend([family as u8, libc::IPPROTO_TCP as u8, extensions, 0]);
    bytes.extend(all_states);
    bytes.extend(local.port().to_be_bytes());
    bytes.extend(peer.port().to_be_bytes());
    for ip in [local.ip(), peer.ip()] {
        match ip {
            IpAddr::V4(ip) => bytes.extend(ip.octets().into_iter().chain([0_u8; 12])),
            IpAddr::V6(ip) => bytes.extend(ip.octets()),
        }
    }
    bytes.extend(any_interface);
    bytes.extend(cookie);
    let length = bytes.len() as u32;
    let mut header = NetlinkBuffer::new(&mut bytes[..]);
    header.set_length(length);
    header.set_message_type(kind);
    header.set_flags(NLM_F_REQUEST | flags);
    bytes
}

/// Returns the payload of a message, or the error that it reports.
fn parse_reply(bytes: &[u8]) -> Result<Vec<u8>, Errno> {
    let reply = NetlinkBuffer::new_checked(bytes).map_err(|_| Errno::PROTO)?;
    let code = i32::from_ne_bytes(field(reply.payload(), 0)?);
    if reply.message_type() != NLMSG_ERROR || code >= 0 {
        Ok(reply.payload().to_vec())
    } else if code < -ERRNO_MAX {
        Err(Errno::PROTO)
    } else {
        Err(Errno::from_raw_os_error(-code))
    }
}

/// Parses an `inet_diag_msg` and its attributes. Returns `None` unless the connection is established.
fn parse_activity(reply: &[u8]) -> Result<Option<SocketActivity>, Errno> {
    if field::<1>(reply, STATE)? != [TCP_ESTABLISHED] {
        return Ok(None);
    }
    let info = NlasIterator::new(reply.get(ATTRIBUTES..).ok_or(Errno::PROTO)?)
        .map_while(Result::ok)
        .find(|attribute| attribute.kind() == INET_DIAG_INFO)
        .ok_or(Errno::PROTO)?;
    let since = |offset: usize| {
        field::<4>(info.value(), offset)
            .map(|bytes| Duration::from_millis(u32::from_ne_bytes(bytes).into()))
    };
    Ok(Some(SocketActivity {
        cookie: field(reply, COOKIE)?,
        has_queued_bytes: field::<8>(reply, QUEUES)? != [0_u8; 8],
        since_sent: since(LAST_DATA_SENT)?,
        since_received: since(LAST_DATA_RECEIVED)?,
    }))
}

fn field<const N: usize>(bytes: &[u8], offset: usize) -> Result<[u8; N], Errno> {
    let rest = bytes.get(offset..).unwrap_or_default();
    rest.first_chunk::<N>().copied().ok_or(Errno::PROTO)
}

#[cfg(any(test, mesh_fuzz))]
fn seed_reply(kind: u16, payload: &[u8]) -> Vec<u8> {
    let mut bytes = vec![0_u8; HEADER_BYTES];
    bytes.extend_from_slice(payload);
    let length = bytes.len() as u32;
    let mut header = NetlinkBuffer::new(&mut bytes[..]);
    header.set_length(length);
    header.set_message_type(kind);
    bytes
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    sock_diag_reply,
    [
        seed_reply(NLMSG_ERROR, &(-libc::ENOENT).to_ne_bytes()),
        seed_reply(NLMSG_ERROR, &(-ERRNO_MAX - 1).to_ne_bytes()),
        seed_reply(NLMSG_ERROR, &i32::MIN.to_ne_bytes()),
        {
            let mut payload = vec![TCP_ESTABLISHED; ATTRIBUTES];
            payload.extend(60_u16.to_ne_bytes());
            payload.extend(INET_DIAG_INFO.to_ne_bytes());
            payload.extend(0_u8..56);
            seed_reply(SOCK_DIAG_BY_FAMILY, &payload)
        }
    ],
    |data: &[u8]| {
        let Ok(payload) = parse_reply(data) else {
            return;
        };
        assert!(data[HEADER_BYTES..].starts_with(&payload));
        let fields = |bytes: &[u8]| {
            let activity = parse_activity(bytes).ok().flatten()?;
            let times = [activity.since_sent, activity.since_received];
            Some((activity.cookie, activity.has_queued_bytes, times))
        };
        if let Some(found) = fields(&payload) {
            assert_eq!(payload[STATE], TCP_ESTABLISHED);
            // Later kernels append attributes.
            assert_eq!(fields(&payload.repeat(2)), Some(found));
        }
    }
);
