//! Adds the brackets that proxychains, corkscrew, proxytunnel and older versions of Python omit in
//! `CONNECT 2001:db8::7:22`. hyper rejects such a line. It has only one meaning, because `CONNECT` requires a port.

use std::net::Ipv6Addr;

use tokio::io::{AsyncRead, AsyncReadExt as _};
use tokio::time::{Instant, timeout_at};

const METHOD: &[u8] = b"CONNECT ";

/// The length of the method, the longest IPv6 address, a port and the space after it.
const BYTES_MAX: usize = METHOD.len() + 45 + ":65535 ".len();

/// Returns `first` and the bytes that were read after it. It leaves errors and the expired `deadline` to the next reader.
pub(super) async fn read(
    socket: &mut (impl AsyncRead + Unpin),
    first: u8,
    deadline: Instant,
) -> Vec<u8> {
    let (mut bytes, mut buffer) = (vec![first], [0; BYTES_MAX]);
    while needs_more(&bytes)
        && let Ok(Ok(count @ 1..)) = timeout_at(deadline, socket.read(&mut buffer)).await
    {
        bytes.extend_from_slice(&buffer[..count]);
    }
    if let Some(length) = bare_address_length(&bytes) {
        bytes.insert(METHOD.len() + length, b']');
        bytes.insert(METHOD.len(), b'[');
    }
    bytes
}

/// Whether `bytes` can be the start of a `CONNECT` whose target is incomplete.
fn needs_more(bytes: &[u8]) -> bool {
    match bytes.strip_prefix(METHOD) {
        Some(rest) => bytes.len() < BYTES_MAX && rest.iter().all(u8::is_ascii_graphic),
        None => METHOD.starts_with(bytes),
    }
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
        "CONNECT [::1]:22 HTTP/1.0"
    ],
    |data: &[u8]| {
        if let Some(length) = bare_address_length(data) {
            assert_eq!(data[METHOD.len() + length], b':');
            assert!(!needs_more(data));
        }
    }
);

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_bare_ipv6_addresses_change() {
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
