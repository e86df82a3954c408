//! Reads the server name of a TLS connection without answering it.

use std::io;
use std::time::Duration;

use mesh_io::net::tls::HANDSHAKE_RECORD;
use mesh_proxy::edge::server_name;
use rustls::server::Acceptor;
use tokio::io::{AsyncRead, AsyncReadExt as _};

use crate::acme;

/// The time in which a `ClientHello` must be complete.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum size of a `ClientHello` with its record headers, in bytes.
const HELLO_BYTES_MAX: u64 = 16 << 10;

/// How a connection begins.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Opening {
    /// The client sent nothing, as health checks do.
    Silent,
    /// Not TLS.
    Plain,
    /// A `ClientHello` with this server name. It has none if it is malformed; a handshake then reports the cause.
    Tls(Option<String>),
    /// A `ClientHello` that requests the ACME challenge of this server name.
    AcmeChallenge(String),
}

/// Reads until the opening is known. Also returns all bytes that were read.
///
/// # Errors
/// If a `ClientHello` is incomplete, too large or too slow.
pub(super) async fn read(socket: impl AsyncRead + Unpin) -> io::Result<(Opening, Vec<u8>)> {
    let mut read = Vec::with_capacity(2 << 10);
    let opening = match tokio::time::timeout(HELLO_TIMEOUT, read_into(socket, &mut read)).await {
        _ if read.is_empty() => Opening::Silent,
        Ok(opening) => opening?,
        Err(_) => {
            let why = format!("the ClientHello was not complete within {HELLO_TIMEOUT:?}");
            return Err(io::Error::new(io::ErrorKind::TimedOut, why));
        }
    };
    Ok((opening, read))
}

async fn read_into(socket: impl AsyncRead + Unpin, read: &mut Vec<u8>) -> io::Result<Opening> {
    let mut socket = socket.take(HELLO_BYTES_MAX);
    let mut parser = Acceptor::default();
    while socket.limit() > 0 {
        let start = read.len();
        if socket.read_buf(read).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if read.first() != Some(&HANDSHAKE_RECORD) {
            return Ok(Opening::Plain);
        }
        let mut rest = &read[start..];
        while !rest.is_empty() && parser.read_tls(&mut rest)? > 0 {
            match parser.accept() {
                Ok(None) => {}
                Ok(Some(accepted)) => {
                    let hello = accepted.client_hello();
                    let is_challenge = hello.alpn().is_some_and(|offered| offered.eq([acme::ALPN]));
                    return Ok(match server_name(&hello).map(str::to_owned) {
                        Some(name) if is_challenge => Opening::AcmeChallenge(name),
                        name => Opening::Tls(name),
                    });
                }
                Err(_) => return Ok(Opening::Tls(None)),
            }
        }
    }
    let why = format!("the ClientHello has more than {HELLO_BYTES_MAX} bytes");
    Err(io::Error::new(io::ErrorKind::InvalidData, why))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    /// Each of `protocols` adds 256 bytes.
    fn hello(name: &'static str, protocols: u8, record_bytes: Option<usize>) -> Vec<u8> {
        let mut config = certs::unauthenticated_client_config().unwrap();
        config.alpn_protocols = (0..protocols).map(|byte| vec![byte; 255]).collect();
        config.max_fragment_size = record_bytes;
        let mut client =
            rustls::ClientConnection::new(Arc::new(config), name.try_into().unwrap()).unwrap();
        let mut bytes = Vec::new();
        while client.wants_write() {
            client.write_tls(&mut bytes).unwrap();
        }
        bytes
    }

    #[tokio::test]
    async fn the_name_is_found_in_any_segments_and_records() {
        for (protocols, record_bytes) in [(0, None), (0, Some(64)), (56, None)] {
            let hello = hello("Shop.Example.com", protocols, record_bytes);
            for at in (1..hello.len()).step_by(hello.len() / 50) {
                let (first, second) = hello.split_at(at);
                let expected = Opening::Tls(Some("shop.example.com".into()));
                assert_eq!(
                    read(first.chain(second)).await.unwrap(),
                    (expected, hello.clone())
                );
            }
        }
    }

    #[tokio::test]
    async fn other_openings_keep_their_bytes() {
        for (bytes, expected) in [
            (Vec::new(), Opening::Silent),
            (b"G".to_vec(), Opening::Plain),
            (hello("192.0.2.1", 0, None), Opening::Tls(None)),
            (b"\x16\x03\x01\0\x04\x01\0\0\0".to_vec(), Opening::Tls(None)),
        ] {
            assert_eq!(read(&bytes[..]).await.unwrap(), (expected, bytes.clone()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn size_and_time_are_limited() {
        let large = hello("a.test", 64, None);
        let (part, (_client, stalled)) = (&large[..100], tokio::io::duplex(1));
        assert_eq!(
            read(&large[..]).await.unwrap_err().kind(),
            io::ErrorKind::InvalidData
        );
        assert_eq!(
            read(part).await.unwrap_err().kind(),
            io::ErrorKind::UnexpectedEof
        );
        let started = tokio::time::Instant::now();
        assert_eq!(
            read(part.chain(stalled)).await.unwrap_err().kind(),
            io::ErrorKind::TimedOut
        );
        assert_eq!(started.elapsed().as_secs(), 10);
    }
}
