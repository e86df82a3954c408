//! Connections to ports that declare no protocol.
//!
//! The HTTP relay passes other protocols too, but it waits for the rest of anything that could become a request. Here
//! most connections are not HTTP, so the first read decides.

use std::io;
use std::time::Duration;

use mesh_io::http::transparent::may_be_http;
use mesh_io::net::Socket;
use mesh_io::net::rewound::Rewound;
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use super::{Recorder, Route};

/// The longest request line that is recognized.
const LINE_BYTES_MAX: usize = 16 << 10;

/// The size of the header of an HTTP/2 frame (RFC 9113, section 4.1).
const FRAME_HEADER_BYTES: usize = 9;

/// How long the settings of an HTTP/2 server wait for the client's first bytes.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(1);

impl Recorder {
    /// Like [`Self::serve_http`] if the client begins with a request line. Otherwise the bytes pass unchanged.
    pub(super) async fn serve_undeclared(
        &self,
        route: &Route,
        address: String,
        mut client: Box<dyn Socket>,
        mut target: Box<dyn Socket>,
    ) {
        client.set_reset_on_close(true);
        target.set_reset_on_close(true);
        let (request, greeting) = match first_bytes(&mut client, &mut target).await {
            Ok(read) => read,
            Err(error) => return self.failed(route, &error.to_string()),
        };
        let route = Route {
            is_http: has_request_line(&request),
            ..route.clone()
        };
        let client: Box<dyn Socket> = Box::new(Rewound::new(request, client));
        let target: Box<dyn Socket> = Box::new(Rewound::new(greeting, target));
        if route.is_http {
            self.serve_http(&route, address, client, target).await;
        } else {
            self.serve(&route, client, target).await;
        }
    }
}

/// Waits until one side sends or closes. Returns the bytes that were read from the client and from the target.
async fn first_bytes(
    client: &mut Box<dyn Socket>,
    target: &mut Box<dyn Socket>,
) -> io::Result<(Vec<u8>, Vec<u8>)> {
    let mut request = Vec::<u8>::with_capacity(LINE_BYTES_MAX);
    let mut greeting = Vec::<u8>::with_capacity(FRAME_HEADER_BYTES);
    tokio::select! {
        biased;
        read = client.read_buf(&mut request) => read?,
        read = target.read_buf(&mut greeting) => read?,
    };
    // An HTTP/2 server may send its SETTINGS frame first.
    if matches!(greeting.as_slice(), [0, _, _, 4, 0, 0, 0, 0, 0, ..])
        && let Ok(read) = timeout(PREFACE_TIMEOUT, client.read_buf(&mut request)).await
    {
        read?;
    }
    request.shrink_to_fit();
    Ok((request, greeting))
}

/// The preface of HTTP/2 has the form of a request line too. Requests to an HTTP proxy pass unchanged.
fn has_request_line(first: &[u8]) -> bool {
    let target = first.split(|byte| *byte == b' ').nth(1);
    may_be_http(first)
        && matches!(target, Some([b'/' | b'*', ..]))
        && first.windows(6).any(|part| part == b" HTTP/")
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    request_line,
    [
        "\r\nGET /<a> HTTP/1.1\r\nHost: b\r\n\r\n",
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
        "CONNECT a.test:443 HTTP/1.1\r\nContent-Length: 1\r\n\r\nb",
        "GET /key\r\nSET a HTTP/b\r\n"
    ],
    |data: &[u8]| {
        // More bytes never reverse a rejection.
        assert!(may_be_http(&data[..data.len() / 2]) || !may_be_http(data));
        if has_request_line(data) {
            let mut lines = data.trim_ascii_start().split(|byte| *byte == b'\n');
            let first = lines.next().unwrap_or_default();
            assert!(first.windows(6).any(|part| part == b" HTTP/"));
        }
    }
);

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use mesh_io::net::pipe;
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    const PREFACE: &str = "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

    #[test]
    fn only_a_request_line_selects_http() {
        for first in ["GET / HTTP/1.1\r\n", "PUT /a HTTP/1.0\r\n\r\n", PREFACE] {
            assert!(has_request_line(first.as_bytes()), "{first:?}");
        }
        for first in [
            "",
            "ruok",
            "GET http://example.com/ HTTP/1.1\r\n",
            "CONNECT example.com:443 HTTP/1.1\r\n",
            "GET /key",
            "OPTIONS * RTSP/1.0\r\n",
            "SET a HTTP/b\r\n",
        ] {
            assert!(!has_request_line(first.as_bytes()), "{first:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_http2_settings_wait_for_the_client() {
        for (greeting, waits) in [
            ("220 a\r\n", false),
            ("\0\0\0\x02hi", false),
            ("\0\0\0\x04\0\0\0\0\0", true),
        ] {
            let (mut program, mut client) = pipe::pair();
            let (mut server, mut target) = pipe::pair();
            server.write_all(greeting.as_bytes()).await.unwrap();
            let mut reading = Box::pin(first_bytes(&mut client, &mut target));
            assert_eq!(reading.as_mut().now_or_never().is_none(), waits);
            if waits {
                program.write_all(PREFACE.as_bytes()).await.unwrap();
                let (request, settings) = reading.await.unwrap();
                assert_eq!(request, PREFACE.as_bytes());
                assert_eq!(settings, greeting.as_bytes());
            }
        }
    }
}
