//! The PROXY protocol, versions 1 and 2: a header with the client's address precedes the client's bytes.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use mesh_config::ProxyVersion;
use mesh_io::net::Socket;
use mesh_io::net::rewound::Rewound;
use ppp::{v1, v2};
use tokio::io::{AsyncRead, AsyncReadExt as _};

use super::Ingress;
use crate::context::metrics::ProxyHeaderResult;
use crate::log_target;

/// The least time between two warnings of an ingress about headers.
pub(super) const WARNING_INTERVAL: Duration = Duration::from_secs(60);

/// The time in which a header must be complete.
const HEADER_TIMEOUT: Duration = Duration::from_secs(5);

/// The maximum size of a header, in bytes.
const HEADER_BYTES_MAX: usize = 536;

/// The most bytes that a warning shows. More could reveal a secret of the client.
const LOGGED_BYTES_MAX: usize = 8;

const V1_PREFIX: &[u8] = b"PROXY ";

/// The size of the fixed part in version 2, in bytes. It ends with the length of the rest.
const V2_FIXED_BYTES: usize = 16;

/// The byte after the prefix, for version 2 with the command `LOCAL`.
const V2_LOCAL: u8 = 0x20;

/// The address of a client, and the address to which it connected. `None` for `LOCAL` and `UNKNOWN`.
type Addresses = Option<(SocketAddr, SocketAddr)>;

impl Ingress {
    /// Reads the header if the peer is in `accept_proxy`. The returned socket has the addresses of the header.
    /// Returns `None` if the connection has ended, or was reset because it has no valid header.
    pub(super) async fn accept_proxy_header(
        &self,
        mut socket: Box<dyn Socket>,
    ) -> Option<Box<dyn Socket>> {
        let is_listed = |peer: &IpAddr| {
            self.settings()
                .config
                .kind_keys
                .accept_proxy
                .iter()
                .any(|network| network.contains(peer))
        };
        let Some(peer) = socket
            .peer_addr()
            .map(|peer| peer.ip().to_canonical())
            .filter(is_listed)
        else {
            return Some(socket);
        };
        let metrics = &self.context.env.metrics;
        match read(&mut socket).await.transpose()? {
            Ok((addresses, rest)) => {
                metrics.proxy_header(ProxyHeaderResult::Ok);
                Some(Box::new(
                    Rewound::new(rest, socket).with_addresses(addresses),
                ))
            }
            Err(error) => {
                socket.set_reset_on_close(true);
                metrics.proxy_header(match error {
                    HeaderError::Missing(_) => ProxyHeaderResult::Missing,
                    HeaderError::Malformed(_) => ProxyHeaderResult::Malformed,
                    HeaderError::Timeout => ProxyHeaderResult::Timeout,
                });
                if self.header_warnings.lock().should_report(()) {
                    tracing::warn!(
                        target: log_target::INGRESS,
                        listen = %self.name,
                        "connection from {peer} {error}: enable the PROXY protocol in the load balancer, or remove its address from accept_proxy"
                    );
                }
                None
            }
        }
    }
}

/// Returns the header for a target.
pub(super) fn encode(version: ProxyVersion, addresses: Addresses) -> io::Result<Vec<u8>> {
    match (version, addresses.map(same_family)) {
        (ProxyVersion::V1, addresses) => Ok(addresses
            .map_or(v1::Addresses::Unknown, v1::Addresses::from)
            .to_string()
            .into_bytes()),
        (ProxyVersion::V2, Some(addresses)) => v2::Builder::with_addresses(
            v2::Version::Two | v2::Command::Proxy,
            v2::Protocol::Stream,
            addresses,
        )
        .build(),
        (ProxyVersion::V2, None) => v2::Builder::with_addresses(
            v2::Version::Two | v2::Command::Local,
            v2::Protocol::Unspecified,
            v2::Addresses::Unspecified,
        )
        .build(),
    }
}

/// Converts both addresses to IPv4 if possible, otherwise to IPv6, because a header has one address family.
fn same_family((source, destination): (SocketAddr, SocketAddr)) -> (SocketAddr, SocketAddr) {
    let needs_ipv6 =
        source.ip().to_canonical().is_ipv6() || destination.ip().to_canonical().is_ipv6();
    let convert = |address: SocketAddr| match address.ip().to_canonical() {
        IpAddr::V4(ip) if needs_ipv6 => (ip.to_ipv6_mapped(), address.port()).into(),
        ip @ (IpAddr::V4(_) | IpAddr::V6(_)) => SocketAddr::new(ip, address.port()),
    };
    (convert(source), convert(destination))
}

#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum HeaderError {
    #[error("has no PROXY header, it begins with \"{}\"", .0.escape_ascii())]
    Missing(Vec<u8>),
    #[error("has a malformed PROXY header ({0})")]
    Malformed(String),
    #[error("sent no complete PROXY header within {HEADER_TIMEOUT:?}")]
    Timeout,
}

fn malformed(why: impl std::fmt::Display) -> HeaderError {
    HeaderError::Malformed(why.to_string())
}

/// Returns the addresses of the header, and the bytes that were read after it. Returns `None` if the connection ends
/// before its first byte, as health checks do.
async fn read(socket: impl AsyncRead + Unpin) -> Result<Option<(Addresses, Vec<u8>)>, HeaderError> {
    let mut socket = socket.take(HEADER_BYTES_MAX as u64);
    let mut read = Vec::with_capacity(HEADER_BYTES_MAX);
    let header = async {
        while let Ok(1..) = socket.read_buf(&mut read).await {
            if let Some(header) = complete_header(&read)? {
                return Ok(Some((decode(header)?, read[header.len()..].to_vec())));
            }
        }
        match read.len() {
            0 => Ok(None),
            HEADER_BYTES_MAX => Err(malformed(format!(
                "it has more than {HEADER_BYTES_MAX} bytes"
            ))),
            _ => Err(malformed("it is incomplete")),
        }
    };
    tokio::time::timeout(HEADER_TIMEOUT, header)
        .await
        .unwrap_or(Err(HeaderError::Timeout))
}

/// Returns the bytes of the header; `None` if more are needed.
fn complete_header(read: &[u8]) -> Result<Option<&[u8]>, HeaderError> {
    let may_begin_with = |prefix: &[u8]| read.starts_with(prefix) || prefix.starts_with(read);
    if may_begin_with(V1_PREFIX) {
        Ok(read
            .iter()
            .position(|byte| *byte == b'\n')
            .map(|end| &read[..=end]))
    } else if may_begin_with(v2::PROTOCOL_PREFIX) {
        let length = read
            .get(..V2_FIXED_BYTES)
            .and_then(<[u8]>::last_chunk)
            .copied()
            .map(u16::from_be_bytes);
        Ok(length.and_then(|length| read.get(..V2_FIXED_BYTES + usize::from(length))))
    } else {
        Err(HeaderError::Missing(
            read[..read.len().min(LOGGED_BYTES_MAX)].to_vec(),
        ))
    }
}

fn decode(header: &[u8]) -> Result<Addresses, HeaderError> {
    let ipv4 = |pair: v1::IPv4| {
        (
            SocketAddr::from((pair.source_address, pair.source_port)),
            SocketAddr::from((pair.destination_address, pair.destination_port)),
        )
    };
    let ipv6 = |pair: v1::IPv6| {
        (
            SocketAddr::new(pair.source_address.to_canonical(), pair.source_port),
            SocketAddr::new(
                pair.destination_address.to_canonical(),
                pair.destination_port,
            ),
        )
    };
    if header.starts_with(V1_PREFIX) {
        return Ok(
            match v1::Header::try_from(header).map_err(malformed)?.addresses {
                v1::Addresses::Tcp4(pair) => Some(ipv4(pair)),
                v1::Addresses::Tcp6(pair) => Some(ipv6(pair)),
                v1::Addresses::Unknown => None,
            },
        );
    }
    // The receiver must ignore the family of `LOCAL` (proxy-protocol.txt, 2.2), but `ppp` requires its addresses.
    if header.get(v2::PROTOCOL_PREFIX.len()) == Some(&V2_LOCAL) {
        return Ok(None);
    }
    Ok(
        match v2::Header::try_from(header).map_err(malformed)?.addresses {
            v2::Addresses::IPv4(pair) => Some(ipv4(pair)),
            v2::Addresses::IPv6(pair) => Some(ipv6(pair)),
            v2::Addresses::Unspecified | v2::Addresses::Unix(_) => None,
        },
    )
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    proxy_header,
    [
        b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\r\nrest",
        b"PROXY TCP6 2001:db8::1 2001:db8::2 1 2\r\n",
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x01\xc0\0\x02\x02\0\x01\0\x02"
    ],
    |data: &[u8]| {
        let Ok(Some(header)) = complete_header(data) else {
            return;
        };
        let Ok(addresses) = decode(header) else {
            return;
        };
        for version in [ProxyVersion::V1, ProxyVersion::V2] {
            let encoded = encode(version, addresses).unwrap_or_default();
            assert_eq!(decode(&encoded), Ok(addresses));
        }
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    const V1: &[u8] = b"PROXY TCP4 192.0.2.1 192.0.2.2 258 443\r\n";
    const V2: &[u8] =
        b"\r\n\r\n\0\r\nQUIT\n\x21\x11\0\x0c\xc0\0\x02\x01\xc0\0\x02\x02\x01\x02\x01\xbb";
    const MIXED: &[u8] = b"PROXY TCP6 2001:db8::1 ::ffff:192.0.2.2 258 443\r\n";
    const UNKNOWN: &[u8] = b"PROXY UNKNOWN\r\n";
    const LOCAL: &[u8] = b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0";

    fn from(client: &str) -> (SocketAddr, SocketAddr) {
        (
            SocketAddr::new(client.parse().unwrap(), 258),
            ([192, 0, 2, 2], 443).into(),
        )
    }

    /// Returns [`V2`], padded with a NOOP field.
    fn padded(bytes: u16) -> Vec<u8> {
        let mut header = [
            &V2[..14],
            &(bytes - 16).to_be_bytes(),
            &V2[16..],
            &[4],
            &(bytes - 31).to_be_bytes(),
        ]
        .concat();
        header.resize(bytes.into(), 0);
        header
    }

    #[test]
    fn written_headers_have_the_specified_bytes() {
        for (version, client, expected) in [
            (ProxyVersion::V1, Some("192.0.2.1"), V1),
            (ProxyVersion::V1, Some("2001:db8::1"), MIXED),
            (ProxyVersion::V1, None, UNKNOWN),
            (ProxyVersion::V2, Some("::ffff:192.0.2.1"), V2),
            (ProxyVersion::V2, None, LOCAL),
        ] {
            assert_eq!(encode(version, client.map(from)).unwrap(), expected);
        }
    }

    #[tokio::test]
    async fn headers_are_read_from_any_segments() {
        const DATA: &[u8] = b"\xff\r\nPROXY UNKNOWN\r\n";
        for (header, client) in [
            (V1, Some("192.0.2.1")),
            (V2, Some("192.0.2.1")),
            (&padded(536), Some("192.0.2.1")),
            (MIXED, Some("2001:db8::1")),
            (
                &encode(ProxyVersion::V2, Some(from("2001:db8::1"))).unwrap(),
                Some("2001:db8::1"),
            ),
            (UNKNOWN, None),
            (b"PROXY UNKNOWN ::1 ::2 1 2\r\n", None),
            (LOCAL, None),
            (&[&LOCAL[..13], &V2[13..]].concat(), None),
            (&[&LOCAL[..13], b"\x11\0\0"].concat(), None),
            (&[&LOCAL[..13], b"\xff\0\x02ab"].concat(), None),
        ] {
            let bytes = [header, DATA].concat();
            for at in 0..bytes.len() {
                let mut socket = bytes[..at].chain(&bytes[at..]);
                let (addresses, mut rest) = read(&mut socket).await.unwrap().unwrap();
                socket.read_to_end(&mut rest).await.unwrap();
                assert_eq!((addresses, &rest[..]), (client.map(from), DATA));
            }
        }
    }

    #[tokio::test]
    async fn malformed_headers_are_rejected() {
        for header in [
            &V1[..20],
            &V2[..20],
            &padded(537),
            &[V1_PREFIX, &[b'x'; 600]].concat(),
            &[&V2[..12], b"\x31", &V2[13..]].concat(),
            &[&V2[..15], b"\x04", &V2[16..]].concat(),
            b"PROXY TCP4 ::1 ::2 1 2\r\n",
            b"PROXY TCP4 192.0.2.1 192.0.2.2 65536 2\r\n",
            b"PROXY TCP4 192.0.2.1 192.0.2.2 1 2\n",
            b"PROXY \r\xc3\xa4\n",
        ] {
            let result = read(header).await;
            assert!(
                matches!(result, Err(HeaderError::Malformed(_))),
                "{header:?}: {result:?}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_header_times_out() {
        let (_client, stalled) = tokio::io::duplex(1);
        let started = tokio::time::Instant::now();
        assert_eq!(
            read(V1_PREFIX.chain(stalled)).await,
            Err(HeaderError::Timeout)
        );
        assert_eq!(started.elapsed().as_secs(), 5);
    }
}
