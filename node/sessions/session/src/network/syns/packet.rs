//! The messages of nfnetlink_log (see `linux/netfilter/nfnetlink_log.h`), and the SYN packets in them.

use std::io;
use std::net::{IpAddr, SocketAddr};

use super::LOG_GROUP;

const NLMSG_ERROR: u16 = 2;
const NLM_F_REQUEST_AND_ACK: u16 = 5;
const NFULNL_MSG_PACKET: u16 = 0x400;
const NFULNL_MSG_CONFIG: u16 = 0x401;
const NFULA_CFG_CMD: u16 = 1;
const NFULNL_CFG_CMD_BIND: u8 = 1;
const NFULA_PAYLOAD: u16 = 9;
const IPPROTO_TCP: u8 = 6;

/// The size of `nlmsghdr` and `nfgenmsg`.
const HEADERS_BYTES: usize = 20;

/// The two ends of a connection, as its client sees them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Endpoints {
    pub(crate) source: SocketAddr,
    pub(crate) destination: SocketAddr,
}

/// An IP packet that opens a TCP connection.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Syn {
    pub(super) endpoints: Endpoints,
    pub(super) packet: Vec<u8>,
}

impl Syn {
    pub(super) fn from_message(message: &[u8]) -> Option<Self> {
        if u16::from_ne_bytes(field(message, 4)?) != NFULNL_MSG_PACKET {
            return None;
        }
        let mut attributes = message.get(HEADERS_BYTES..)?;
        loop {
            let length = usize::from(u16::from_ne_bytes(field(attributes, 0)?));
            let value = attributes.get(4..length)?;
            if u16::from_ne_bytes(field(attributes, 2)?) == NFULA_PAYLOAD {
                return Self::from_packet(value);
            }
            attributes = attributes.get(length.next_multiple_of(4)..)?;
        }
    }

    /// Fills in the TCP checksum, which the kernel has left to the device.
    fn from_packet(packet: &[u8]) -> Option<Self> {
        let first = *packet.first()?;
        let ipv4 = |at| field::<4>(packet, at).map(IpAddr::from);
        let ipv6 = |at| field::<16>(packet, at).map(IpAddr::from);
        let (source, destination, addresses, tcp) = match first >> 4 {
            4 => (ipv4(12)?, ipv4(16)?, 12..20, usize::from(first & 15) * 4),
            6 if packet.get(6) == Some(&IPPROTO_TCP) => (ipv6(8)?, ipv6(24)?, 8..40, 40),
            _ => return None,
        };
        if tcp < addresses.end {
            return None;
        }
        let port = |at| field(packet, at).map(u16::from_be_bytes);
        let endpoints = Endpoints {
            source: SocketAddr::new(source, port(tcp)?),
            destination: SocketAddr::new(destination, port(tcp + 2)?),
        };
        let mut packet = packet.to_vec();
        packet.get_mut(tcp + 16..tcp + 18)?.fill(0);
        let sum = checksum(&packet[addresses], &packet[tcp..]);
        packet[tcp + 16..tcp + 18].copy_from_slice(&sum.to_be_bytes());
        Some(Self { endpoints, packet })
    }
}

/// Returns the request to receive the packets of [`LOG_GROUP`].
pub(super) fn bind_request() -> Vec<u8> {
    let (message_bytes, attribute_bytes) = (28_u32, 5_u16);
    let mut request = message_bytes.to_ne_bytes().to_vec();
    request.extend(NFULNL_MSG_CONFIG.to_ne_bytes());
    request.extend(NLM_F_REQUEST_AND_ACK.to_ne_bytes());
    // Sequence number, port id, family and version.
    request.extend([0_u8; 10]);
    request.extend(LOG_GROUP.to_be_bytes());
    request.extend(attribute_bytes.to_ne_bytes());
    request.extend(NFULA_CFG_CMD.to_ne_bytes());
    request.extend([NFULNL_CFG_CMD_BIND, 0, 0, 0]);
    request
}

/// Returns the result in the kernel's response to a request.
pub(super) fn acknowledgement(message: &[u8]) -> io::Result<()> {
    let kind = field(message, 4).map(u16::from_ne_bytes);
    match kind.zip(field(message, 16).map(i32::from_ne_bytes)) {
        Some((NLMSG_ERROR, 0)) => Ok(()),
        Some((NLMSG_ERROR, code)) => Err(io::Error::from_raw_os_error(code.saturating_neg())),
        _ => Err(io::ErrorKind::InvalidData.into()),
    }
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk::<N>().copied()
}

/// RFC 9293, section 3.1.
fn checksum(addresses: &[u8], segment: &[u8]) -> u16 {
    let mut sum = u64::from(IPPROTO_TCP) + segment.len() as u64;
    for word in addresses.chunks(2).chain(segment.chunks(2)) {
        let low = word.get(1).copied().unwrap_or(0);
        sum += u64::from(u16::from_be_bytes([word[0], low]));
    }
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(held_syn, [[0x45_u8; 60]], |data: &[u8]| {
    let parsed = [Syn::from_message(data), Syn::from_packet(data)];
    for syn in parsed.into_iter().flatten() {
        assert_eq!(Syn::from_packet(&syn.packet).as_ref(), Some(&syn));
    }
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn captured_syns_get_their_checksums() {
        for (hex, source, destination, sum) in [
            (
                "4500003ceac54000400683a2c00002020a4d0005\
                 a03e00018e143e1700000000a002ffc8cc8200000204ffc80402080a76e7a20f000000000103030a",
                "192.0.2.2:41022",
                "10.77.0.5:1",
                [0xfc_u8, 0x68],
            ),
            (
                "600ac91a0028064020010db8000000000000000000000002fd000000000000000000000000000005\
                 e7d800017545775200000000a002ffb42aef00000204ffb40402080acee4fd36000000000103030a",
                "[2001:db8::2]:59352",
                "[fd00::5]:1",
                [0x82, 0xf9],
            ),
        ] {
            let packet = data_encoding::HEXLOWER.decode(hex.as_bytes()).unwrap();
            let syn = Syn::from_packet(&packet).unwrap();
            assert_eq!(syn.endpoints.source.to_string(), source);
            assert_eq!(syn.endpoints.destination.to_string(), destination);
            assert_eq!(field::<2>(&syn.packet, packet.len() - 24), Some(sum));
        }
    }
}
