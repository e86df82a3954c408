//! Follows the framing of a connection whose bytes are copied, to know whether a request is open. Silence does not show
//! that: a response may be slow, and a WebSocket quiet.

use std::collections::BTreeSet;

use bytes::Buf as _;
use mesh_io::http::exchanges::ExchangeObserver;
use mesh_io::http::server::HTTP2_PREFACE;

/// The most open requests that are followed.
const REQUESTS_MAX: usize = 1024;

// RFC 9113, sections 4.1 and 6.
const FRAME_HEADER_BYTES: usize = 9;
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const GOAWAY: u8 = 7;
const END_STREAM: u8 = 1;

#[derive(Debug)]
pub(super) enum Activity {
    /// An HTTP connection before its first byte.
    Unused,
    Http1(ExchangeObserver<()>),
    Http2(Http2Activity),
    /// A service of another protocol.
    Tcp {
        awaits_answer: bool,
    },
    /// Never idle.
    Unknown,
}

impl Activity {
    pub(super) fn client_sent(&mut self, bytes: &[u8]) {
        self.begin(bytes.starts_with(b"PRI "));
        match self {
            Self::Http1(http1) => http1.client_sent(bytes, |_| ()),
            Self::Http2(http2) => {
                if http2.client_sent(bytes).is_none() {
                    *self = Self::Unknown;
                }
            }
            Self::Tcp { awaits_answer } => *awaits_answer = true,
            Self::Unused | Self::Unknown => {}
        }
    }

    pub(super) fn target_sent(&mut self, bytes: &[u8]) {
        self.begin(bytes.starts_with(&[0]));
        match self {
            Self::Http1(http1) => http1.target_sent(bytes, |(), _| ()),
            Self::Http2(http2) => http2.target_sent(bytes),
            Self::Tcp { awaits_answer } => *awaits_answer = false,
            Self::Unused | Self::Unknown => {}
        }
    }

    /// Whether no request is open.
    pub(super) fn is_idle(&self) -> bool {
        match self {
            Self::Unused => true,
            Self::Http1(http1) => http1.is_idle(),
            Self::Http2(http2) => {
                http2.open.is_empty()
                    && http2.client.is_between_frames()
                    && http2.target.is_between_frames()
            }
            Self::Tcp { awaits_answer } => !awaits_answer,
            Self::Unknown => false,
        }
    }

    /// Whether a relay can continue the connection from here. HTTP/2 has state that it would lack.
    pub(super) fn permits_handover(&self) -> bool {
        matches!(self, Self::Unused | Self::Http1(_)) && self.is_idle()
    }

    /// Returns the last bytes for the client of an idle connection. After GOAWAY, it repeats a request that is on its way.
    pub(super) fn closing_bytes(&self) -> Vec<u8> {
        let Self::Http2(http2) = self else {
            return Vec::new();
        };
        [
            &[0, 0, 8, GOAWAY, 0, 0, 0, 0, 0][..],
            &http2.last_stream.to_be_bytes(),
            &[0; 4],
        ]
        .concat()
    }

    fn begin(&mut self, is_http2: bool) {
        if matches!(self, Self::Unused) {
            *self = if is_http2 {
                Self::Http2(Http2Activity::default())
            } else {
                Self::Http1(ExchangeObserver::new(REQUESTS_MAX))
            };
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Http2Activity {
    preface_bytes: usize,
    client: FrameScanner,
    target: FrameScanner,
    /// The streams without a complete response.
    open: BTreeSet<u32>,
    last_stream: u32,
}

impl Http2Activity {
    fn client_sent(&mut self, bytes: &[u8]) -> Option<()> {
        let preface = &HTTP2_PREFACE[self.preface_bytes..];
        let preface = &preface[..preface.len().min(bytes.len())];
        let mut bytes = bytes.strip_prefix(preface)?;
        self.preface_bytes += preface.len();
        while let Some((kind, _, stream)) = self.client.next_frame(&mut bytes) {
            if kind == HEADERS && stream > self.last_stream {
                self.last_stream = stream;
                self.open.insert(stream);
            } else if kind == RST_STREAM {
                self.open.remove(&stream);
            }
        }
        (self.open.len() <= REQUESTS_MAX).then_some(())
    }

    fn target_sent(&mut self, mut bytes: &[u8]) {
        while let Some((kind, flags, stream)) = self.target.next_frame(&mut bytes) {
            if kind == RST_STREAM || (matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0) {
                self.open.remove(&stream);
            }
        }
    }
}

#[derive(Debug, Default)]
struct FrameScanner {
    header: Vec<u8>,
    payload_left: usize,
}

impl FrameScanner {
    /// Consumes `bytes` up to the end of a frame's header. Returns its type, flags and stream.
    fn next_frame(&mut self, bytes: &mut &[u8]) -> Option<(u8, u8, u32)> {
        self.payload_left -= bytes.split_off(..self.payload_left.min(bytes.len()))?.len();
        let missing = FRAME_HEADER_BYTES - self.header.len();
        self.header
            .extend_from_slice(bytes.split_off(..missing.min(bytes.len()))?);
        let mut header = self.header.get(..FRAME_HEADER_BYTES)?;
        self.payload_left = header.get_uint(3) as usize;
        let frame = (
            header.get_u8(),
            header.get_u8(),
            header.get_u32() & (u32::MAX >> 1),
        );
        self.header.clear();
        Some(frame)
    }

    fn is_between_frames(&self) -> bool {
        self.header.is_empty() && self.payload_left == 0
    }
}

#[cfg(any(test, mesh_fuzz))]
fuzz_target!(
    http_exchanges,
    [
        b"HEAD / HTTP/1.1\r\n\r\n\xffHTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n",
        b"GET / HTTP/1.1\n\n\xffHTTP/1.1 200 OK\nTransfer-Encoding: chunked\n\n0\r\n\r\n",
        b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x01\x05\0\0\0\x01\xff\0\0\0\0\x01\0\0\0\x01"
    ],
    |data: &[u8]| {
        let mut sides = data.splitn(2, |byte| *byte == 0xff);
        let [client, target] = [sides.next(), sides.next()].map(Option::unwrap_or_default);
        let [whole, bytewise] = [usize::MAX, 1].map(|size| {
            let mut activity = Activity::Unused;
            activity.begin(client.starts_with(b"PRI "));
            for piece in client.chunks(size) {
                activity.client_sent(piece);
            }
            for piece in target.chunks(size) {
                activity.target_sent(piece);
            }
            (activity.is_idle(), activity.closing_bytes())
        });
        assert_eq!(whole, bytewise);
    }
);

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step has bytes of the client, bytes of the target, and whether the connection is idle after them.
    fn check(steps: &[(&[u8], &[u8], bool)]) -> Activity {
        let mut activity = Activity::Unused;
        for size in [1, 7, 1000] {
            activity = Activity::Unused;
            for (step, (client, target, is_idle)) in steps.iter().enumerate() {
                client
                    .chunks(size)
                    .for_each(|bytes| activity.client_sent(bytes));
                target
                    .chunks(size)
                    .for_each(|bytes| activity.target_sent(bytes));
                assert_eq!(
                    activity.is_idle(),
                    *is_idle,
                    "step {step}, pieces of {size}"
                );
            }
        }
        activity
    }

    #[test]
    fn http1_is_idle_only_between_exchanges() {
        check(&[
            (b"HEAD / HT", b"", false),
            (b"TP/1.1\r\n\r\n", b"HTTP/1.1 103 Hints\r\n\r\n", false),
            (b"", b"HTTP/1.1 200 OK\r\nContent-Length: 5\r\n\r\n", true),
            (
                b"PUT / HTTP/1.1\r\nContent-Length: 2\r\n\r\na",
                b"HTTP/1.1 204 OK\r\n\r\n",
                false,
            ),
            (b"b", b"", true),
            // Some clients send an empty line after a body.
            (b"\r\n", b"", true),
            (
                b"GET / HTTP/1.1\r\n\r\n",
                b"HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n1\r\na\r\n",
                false,
            ),
            (b"", b"0\r\n\r\n", true),
            (b"GET / HTTP/1.1\r\n\r\n", b"HTTP/1.1 101 OK\r\n\r\n", false),
        ]);
    }

    #[test]
    fn http2_is_idle_without_open_streams() {
        let frame = |kind, flags, stream| [0, 0, 2, kind, flags, 0, 0, 0, stream, 1, 1];
        let activity = check(&[
            (b"", &frame(4, 0, 0), true),
            (HTTP2_PREFACE, b"", true),
            (&frame(HEADERS, END_STREAM, 1), &frame(HEADERS, 0, 1), false),
            (&frame(HEADERS, 0, 3), &frame(DATA, END_STREAM, 1), false),
            (&frame(RST_STREAM, 0, 3), b"", true),
        ]);
        assert!(!activity.permits_handover());
        assert_eq!(
            activity.closing_bytes(),
            [0, 0, 8, 7, 0, 0, 0, 0, 0, 0, 0, 0, 3, 0, 0, 0, 0]
        );
    }
}
