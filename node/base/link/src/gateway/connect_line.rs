//! Corrects a `CONNECT` at the start of a connection before hyper reads it.
//!
//! - It adds the brackets that proxychains, corkscrew, proxytunnel and older versions of Python omit in
//!   `CONNECT 2001:db8::7:22`. hyper rejects such a line. It has only one meaning, because `CONNECT` requires a port.
//! - It removes headers that announce a body. `CONNECT` has none (RFC 9110, section 9.3.6), but hyper would consume the
//!   first bytes of the tunnel as one.

use std::net::Ipv6Addr;

use mesh_io::http::server::HEAD_BYTES_MAX;
use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::time::{Instant, timeout_at};

const METHOD: &[u8] = b"CONNECT ";

/// The first capacity of the buffer. Most heads fit.
const HEAD_BYTES_USUAL: usize = 512;

/// Returns `first` and the bytes that were read after it. It leaves errors and the expired `deadline` to the next reader.
pub(super) async fn read(
    socket: &mut (impl AsyncRead + Unpin),
    first: u8,
    deadline: Instant,
) -> Vec<u8> {
    let (mut bytes, mut searched) = (Vec::with_capacity(HEAD_BYTES_USUAL), 0);
    bytes.push(first);
    while bytes.len() < HEAD_BYTES_MAX && (bytes.starts_with(METHOD) || METHOD.starts_with(&bytes))
    {
        if let Some(end) = end_of_headers(&bytes[searched..]) {
            bytes = without_framing(&bytes, searched + end);
            break;
        }
        searched = bytes.len().saturating_sub("\n\r".len());
        let Ok(Ok(1..)) = timeout_at(deadline, socket.read_buf(&mut bytes)).await else {
            break;
        };
    }
    if let Some(length) = bare_address_length(&bytes) {
        bytes.insert(METHOD.len() + length, b']');
        bytes.insert(METHOD.len(), b'[');
    }
    bytes
}

/// Returns the position of the empty line that ends a head.
fn end_of_headers(bytes: &[u8]) -> Option<usize> {
    (1..bytes.len()).find(|at| {
        matches!(
            bytes[at - 1..],
            [b'\n', b'\n', ..] | [b'\n', b'\r', b'\n', ..]
        )
    })
}

/// Removes the headers before `end` that announce a body.
fn without_framing(bytes: &[u8], end: usize) -> Vec<u8> {
    let (head, rest) = bytes.split_at(end);
    let kept = head.split_inclusive(|byte| *byte == b'\n').filter(|line| {
        let name = line.split(|byte| *byte == b':').next().unwrap_or_default();
        !name.eq_ignore_ascii_case(b"content-length")
            && !name.eq_ignore_ascii_case(b"transfer-encoding")
    });
    kept.flatten().chain(rest).copied().collect()
}

fn bare_address_length(bytes: &[u8]) -> Option<usize> {
    let rest = bytes.strip_prefix(METHOD)?;
    let end = rest.iter().position(|byte| *byte == b' ')?;
    let (host, _) = std::str::from_utf8(&rest[..end]).ok()?.rsplit_once(':')?;
    host.parse::<Ipv6Addr>().is_ok().then_some(host.len())
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    connect_request,
    [
        "CONNECT 2001:db8::1:443 HTTP/1.1",
        "CONNECT [::1]:22 HTTP/1.0\r\nContent-Length: 1\r\n\r\nx"
    ],
    |data: &[u8]| {
        if let Some(length) = bare_address_length(data) {
            assert_eq!(data[METHOD.len() + length], b':');
        }
        if let Some(end) = end_of_headers(data) {
            assert!(without_framing(data, end).ends_with(&data[end..]));
        }
    }
);

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_bare_ipv6_addresses_and_framing_change() {
        let longest = "ffff:ffff:ffff:ffff:ffff:ffff:255.255.255.255";
        let long = [
            format!("CONNECT {longest}:65535 HTTP/1.0\r\n\r\n"),
            format!("CONNECT [{longest}]:65535 HTTP/1.0\r\n\r\n"),
        ];
        for (sent, changed) in [
            (
                "CONNECT fd00::7:22 HTTP/1.0\r\n\r\nearly",
                Some("CONNECT [fd00::7]:22 HTTP/1.0\r\n\r\nearly"),
            ),
            (long[0].as_str(), Some(long[1].as_str())),
            ("CONNECT [::1]:22 HTTP/1.1\r\n\r\n", None),
            ("CONNECT ::1 HTTP/1.1\r\n\r\n", None),
            ("CONNECT db:22 HTTP/1.1\r\n\r\n", None),
            ("CONNECT ::1:22", None),
            (
                "CONNECT db:22 HTTP/1.1\r\ncontent-LENGTH: 4\r\nA: b\r\n\r\nContent-Length: 1\n\n",
                Some("CONNECT db:22 HTTP/1.1\r\nA: b\r\n\r\nContent-Length: 1\n\n"),
            ),
            ("PUT / HTTP/1.1\r\nContent-Length: 1\r\n\r\nx", None),
            ("COPY ::1:22 HTTP/1.1\r\n\r\n", None),
        ] {
            for split in 1..sent.len() {
                let (early, late) = sent.as_bytes().split_at(split);
                let mut socket = (&early[1..]).chain(late);
                let deadline = Instant::now() + Duration::from_secs(1);
                let mut bytes = read(&mut socket, early[0], deadline).await;
                socket.read_to_end(&mut bytes).await.unwrap();
                assert_eq!(bytes, changed.unwrap_or(sent).as_bytes(), "{sent}");
            }
        }
    }
}
